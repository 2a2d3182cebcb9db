//! Whether all members hold the same. One that starts compares itself with the others first, and the leader compares all of them again and
//! again, when they are told to. As with etcd, the one ends in a refusal to start, and the other in the alarm `CORRUPT`.

use crate::error::{Error, Result};
use crate::host;
use crate::link::{Lane, LinkResult, Links};
use crate::node::Node;
use crate::position::AppliedAt;
use crate::state::{Room, State};
use crate::ticks::Ticks;
use crate::types::StoredMembers;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tricorn_mvcc::KvHash;
use tricorn_proto::etcdserverpb::AlarmType;
use tricorn_proto::peer;

/// How long another member may take for a checksum of everything,
const PATIENCE: Duration = Duration::from_secs(60);
/// and a second more for so many bytes of the state.
const BYTES_A_SECOND: u64 = 8 << 20;
/// How far a member may be behind the one that asks it.
pub(crate) const LAG: Duration = Duration::from_secs(1);

/// What the members hold at one revision, as far as they can be compared.
#[derive(Debug, Default)]
struct Comparison {
    /// How many members there are.
    members: usize,
    /// Those of them who vote. The others are compared, and have no say.
    voters: Vec<u64>,
    /// The checksum of each; none where a member has applied as much as the others and has not come to the revision.
    held: Vec<(u64, Option<u32>)>,
}

impl Comparison {
    /// The members that do not hold what a majority of the voters does. Where no majority agrees nobody can tell who is right, and it is member 0,
    /// which with etcd stands for the whole group.
    fn strays(&self) -> Vec<u64> {
        if self.held.first().is_none_or(|(_, first)| self.apart_from(*first).is_empty()) {
            return Vec::new();
        }
        let mut by_each = self.held.iter().map(|(_, held)| self.apart_from(*held));
        let agreeing = |strays: &[u64]| self.held.iter().filter(|(id, _)| self.voters.contains(id) && !strays.contains(id)).count();
        by_each.find(|strays| agreeing(strays) * 2 > self.voters.len()).unwrap_or_else(|| vec![0])
    }

    fn apart_from(&self, checksum: Option<u32>) -> Vec<u64> {
        self.held.iter().filter(|(_, held)| *held != checksum).map(|(member, _)| *member).collect()
    }

    /// Why the member `me` may not start, if it may not. Who is `named` by an alarm has been found wrong by a majority before.
    fn refusal(&self, me: u64, named: impl Fn(u64) -> bool) -> Option<String> {
        let strays = self.strays();
        let others = self.apart_from(self.held.iter().find(|(member, _)| *member == me)?.1);
        let advice = if strays.contains(&me) {
            "most members hold something else: move state-* and state.current away, and start again"
        } else if strays == [0] && !others.iter().copied().all(named) {
            // Who took the other's state now might make a majority of what is wrong.
            "no majority says who is right, so remove nothing: stop those and start the rest first, or start without --initial-corrupt-check"
        } else {
            return None;
        };
        Some(format!("{me:x} found data inconsistency with peers {others:x?}: {advice}"))
    }

    /// Whether no member had to be passed over.
    fn is_complete(&self) -> bool {
        self.held.len() == self.members
    }
}

/// Which revision is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    /// The newest one.
    Newest,
    /// That of the last compaction, once.
    Compacted,
}

impl Moment {
    /// The revision to compare now, if there is one. `checked` is the last one at which all members were found to hold the same.
    fn due(self, at: AppliedAt, compacted: i64, checked: i64) -> Option<i64> {
        match self {
            Self::Newest => Some(at.revision),
            // One that is newer than what has been applied is of a compaction under way: others may not have come so far.
            Self::Compacted => Some(compacted).filter(|due| *due > checked && *due <= at.revision),
        }
    }
}

/// The checksum up to a revision, as etcd's HashKV has it. It goes over everything, away from the runtime's threads; `turn` is kept until
/// that is done, even when nobody waits for it any more.
async fn hash(state: &Arc<State>, revision: i64, turn: impl Send + 'static) -> Result<KvHash> {
    let state = state.clone();
    let work = move || {
        let _turn = turn;
        state.read(|reader| reader.hash(revision))
    };
    host::blocking(work).await.map_err(|_| Error::Stopped)?
}

async fn ask(links: &Links, member: u64, request: peer::HashKvRequest, bytes: u64) -> LinkResult<peer::HashKvReply> {
    let link = links.get(member, Lane::Control)?;
    link.hash_kv(request, PATIENCE + Duration::from_secs(bytes / BYTES_A_SECOND)).await
}

/// What another member holds, for a [`Comparison`]; or why it cannot be compared with one that has compacted up to `compacted`.
fn held(compacted: i64, answer: LinkResult<peer::HashKvReply>) -> Result<Option<u32>, String> {
    let reply = answer.map_err(|error| error.to_string())?;
    match reply.failure.as_ref().map(Error::from_failure) {
        None if reply.compacted == compacted => Ok(Some(reply.hash)),
        None => Err(format!("it has compacted up to {}, and this one up to {compacted}", reply.compacted)),
        Some(Error::Refused(tricorn_mvcc::Error::FutureRevision)) => Ok(None),
        Some(error) => Err(error.to_string()),
    }
}

/// Compares `mine`, what the member `me` holds at a revision, with what the others do.
async fn compare(
    me: u64,
    members: &StoredMembers,
    links: &Links,
    state: &State,
    request: peer::HashKvRequest,
    mine: impl Future<Output = Result<KvHash>>,
) -> Result<Comparison> {
    let others: Vec<u64> = members.nodes().map(|(id, _)| *id).filter(|id| *id != me).collect();
    if others.is_empty() {
        return Ok(Comparison::default());
    }
    let answers = futures::future::join_all(others.iter().copied().map(|member| ask(links, member, request, state.engine().size())));
    let (mine, answers) = futures::future::join(mine, answers).await;
    let mine = mine?;
    let mut found = Comparison { members: others.len() + 1, voters: members.voter_ids().collect(), held: vec![(me, Some(mine.hash))] };
    for (member, answer) in others.into_iter().zip(answers) {
        match held(mine.compacted, answer) {
            Ok(theirs) => found.held.push((member, theirs)),
            Err(reason) => tracing::warn!(member, revision = request.revision, %reason, "a member is not compared with the others"),
        }
    }
    if found.strays().is_empty() {
        tracing::debug!(revision = request.revision, compared = found.held.len(), "members hold the same");
    } else {
        tracing::error!(revision = request.revision, checksums = ?found.held, "members hold different data");
    }
    Ok(found)
}

/// Refuses data that is not what the others hold, before the member takes part in anything. A new one has none.
pub(crate) async fn check_at_start(me: u64, state: &Arc<State>, links: &Links, location: String) -> Result<()> {
    let position = state.position().map_err(|error| Error::disk("read who is in the group", &error))?;
    for (id, member) in position.members.nodes() {
        links.learn(*id, &member.peer_urls);
    }
    let at = *state.applied.borrow();
    let request = peer::HashKvRequest { index: at.index, revision: at.revision };
    let found = compare(me, &position.members, links, state, request, hash(state, at.revision, ())).await?;
    let refusal = found.refusal(me, |member| state.room().is_stray(member));
    refusal.map_or(Ok(()), |reason| Err(Error::DataDir { path: location, reason }))
}

/// Compares all members again and again, on the leader. Those who do so take a `turn`: a follower hashes for one at a time, and may have compacted
/// before it comes to the second.
pub(crate) async fn drive(node: Arc<Node>, moment: Moment, period: Duration, turn: Arc<Mutex<()>>) {
    let mut ticks = Ticks::every(period, &node.stop);
    // The last revision at which all held the same, and who was not compared at a later one.
    let (mut checked, mut missing) = (0, (0, BTreeSet::new()));
    while ticks.next().await {
        let _turn = turn.lock().await;
        let at = *node.state.applied.borrow();
        let due = moment.due(at, node.state.compacted(), checked);
        let Some(revision) = due.filter(|_| node.leadership.borrow().is_leader) else { continue };
        // Those that are there have been compared, and have enough to do.
        if matches!(moment, Moment::Compacted) && missing.0 == revision && !node.does_any_answer(&missing.1).await {
            continue;
        }
        let compared = node.compare(at.index, revision).await;
        ticks.rest();
        match compared {
            Ok(found) => {
                let strays = found.strays();
                if strays.is_empty() && found.is_complete() {
                    checked = revision;
                } else if strays.is_empty() {
                    missing = (revision, &node.others() - &found.held.iter().map(|(member, _)| *member).collect());
                }
                for stray in strays {
                    node.raise(&node.state.room(), AlarmType::Corrupt, stray, "members hold different data: nothing is written any more")
                        .await;
                }
            }
            // Compacted meanwhile, perhaps: the next look will see.
            Err(error) => tracing::warn!(revision, %error, "members are not compared"),
        }
    }
}

impl Room {
    /// The members that the alarm CORRUPT names: see [`Comparison::strays`].
    pub fn corrupt(&self) -> impl Iterator<Item = u64> {
        self.alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Corrupt).map(|alarm| alarm.member_id)
    }

    /// Whether a member is known to hold something else than a majority does.
    pub fn is_stray(&self, member: u64) -> bool {
        self.corrupt().any(|named| named == member)
    }
}

impl Node {
    /// The checksum of what this member holds up to a revision; see [`hash`].
    pub async fn hash_kv(&self, revision: i64, turn: impl Send + 'static) -> Result<KvHash> {
        hash(&self.state, revision, turn).await
    }

    async fn does_any_answer(&self, members: &BTreeSet<u64>) -> bool {
        let asked = members.iter().map(|member| self.group_of(*member, self.election_timeout * 2));
        futures::future::join_all(asked).await.iter().any(Option::is_some)
    }

    /// What all members hold at a revision that was there once `index` had been applied.
    async fn compare(&self, index: u64, revision: i64) -> Result<Comparison> {
        let request = peer::HashKvRequest { index, revision };
        compare(self.id, &self.membership(), &self.links, &self.state, request, self.hash_kv(revision, ())).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::group;
    use crate::link::LinkError;
    use crate::{CorruptionChecks, Disk, InitialMember, MemoryDisk, Purpose, Store, StoreConfig, current};
    use bytes::Bytes;
    use futures::StreamExt;
    use tricorn_mvcc::{Change, Table};
    use tricorn_proto::etcdserverpb::{AlarmMember, PutRequest};

    #[test]
    fn who_differs_from_a_majority_is_named() {
        let (a, b) = (Some(1), Some(2));
        for (voters, held, expected) in [
            (3, vec![a, a, a], vec![]),
            (3, vec![a, a, b], vec![3]),
            // This member is not right because it asks.
            (3, vec![b, a, a], vec![1]),
            (3, vec![a, None, a], vec![2]),
            (5, vec![a, b, a, None, a], vec![2, 4]),
            // Others could not be asked.
            (3, vec![a, a], vec![]),
            (3, vec![a], vec![]),
            (3, vec![a, b], vec![0]),
            (5, vec![a, a, b], vec![0]),
            (2, vec![a, b], vec![0]),
            (4, vec![a, a, b, b], vec![0]),
            (0, vec![], vec![]),
            // With learners.
            (3, vec![a, a, b, b, b], vec![3, 4, 5]),
            (1, vec![a, b], vec![2]),
        ] {
            let what = format!("{held:?} of {voters} voters");
            let comparison = Comparison { members: 5, voters: (1..=voters).collect(), held: (1..).zip(held).collect() };
            assert_eq!(comparison.strays(), expected, "{what}");
        }
    }

    #[test]
    fn only_who_has_a_majority_against_it_is_told_to_give_up_its_state() {
        let (a, b) = (Some(1), Some(2));
        for (held, named, expected) in [
            (vec![a, a, b], 0, None),
            (vec![b, a, a], 0, Some("[2, 3]: most members")),
            (vec![a, b], 0, Some("remove nothing")),
            (vec![a, b], 1, Some("remove nothing")),
            (vec![a, b], 2, None),
            (vec![], 0, None),
        ] {
            let comparison = Comparison { members: 3, voters: vec![1, 2, 3], held: (1..).zip(held).collect() };
            let refusal = comparison.refusal(1, |member| member == named);
            assert_eq!(
                refusal.as_ref().map(|why| expected.is_some_and(|words| why.contains(words))),
                expected.map(|_| true),
                "{refusal:?}"
            );
        }
    }

    #[test]
    fn who_cannot_be_compared_is_passed_over() {
        let refused = |error: tricorn_mvcc::Error| peer::HashKvReply {
            failure: Some(Error::Refused(error).to_failure()),
            ..peer::HashKvReply::default()
        };
        let same = peer::HashKvReply { hash: 7, compacted: 5, failure: None };
        assert_eq!(held(5, Ok(same.clone())), Ok(Some(7)));
        // It has applied as much, and has fewer revisions.
        assert_eq!(held(5, Ok(refused(tricorn_mvcc::Error::FutureRevision))), Ok(None));
        assert!(held(4, Ok(same)).is_err());
        assert!(held(5, Ok(refused(tricorn_mvcc::Error::Compacted))).is_err());
        assert!(held(5, Err(LinkError { unsent: true, late: false, reason: "gone".into() })).is_err());
    }

    #[test]
    fn a_compaction_is_compared_once_and_the_newest_revision_always() {
        let at = AppliedAt { index: 9, term: 1, revision: 20, ..AppliedAt::default() };
        for (moment, compacted, checked, expected) in [
            (Moment::Newest, -1, 0, Some(20)),
            (Moment::Newest, 10, 20, Some(20)),
            (Moment::Compacted, -1, 0, None),
            (Moment::Compacted, 10, 0, Some(10)),
            (Moment::Compacted, 10, 10, None),
            (Moment::Compacted, 20, 10, Some(20)),
            (Moment::Compacted, 21, 10, None),
        ] {
            assert_eq!(moment.due(at, compacted, checked), expected, "{moment:?} {compacted} {checked}");
        }
    }

    async fn all_apply(group: &[(Store, MemoryDisk, InitialMember)], index: u64) {
        for (store, ..) in group {
            store.node().await_applied(index, store.node().deadline()).await.unwrap();
        }
    }

    /// Turns a bit of a value behind the member's back.
    fn damage(disk: &MemoryDisk, key: &'static str) {
        let state = disk.open(current::FIRST, Purpose::State).unwrap();
        let mut row = state.peek(Table::CURRENT, key.as_bytes()).unwrap().unwrap().to_vec();
        *row.last_mut().unwrap() ^= 1;
        let change = Change { table: Table::CURRENT, key: Bytes::from_static(key.as_bytes()), value: Some(row.into()) };
        state.write(vec![change], true).unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_with_other_data_has_the_alarm_and_does_not_start_again() {
        let checks = CorruptionChecks { newest_every: Duration::from_millis(50), ..CorruptionChecks::default() };
        let mut group = group(checks).await;
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        group[0].0.put(put, None).await.unwrap();
        let (odd, disk, member) = group.remove(1);
        odd.read_index().await.unwrap();
        let at = *odd.node().state.applied.borrow();
        all_apply(&group, at.index).await;
        let found = odd.node().compare(at.index, at.revision).await.unwrap();
        assert!(found.is_complete() && found.strays().is_empty(), "{found:?}");
        assert!(odd.alarms().is_empty());

        damage(&disk, "k");
        let alarm = AlarmMember { member_id: odd.member_id(), alarm: AlarmType::Corrupt.into() };
        let mut applied = odd.node().state.applied.subscribe();
        let alarmed = applied.wait_for(|_| odd.alarms().contains(&alarm));
        assert!(tokio::time::timeout(Duration::from_secs(30), alarmed).await.unwrap().is_ok());

        let given = odd.handler().state(peer::StateRequest::default()).next().await;
        assert!(matches!(given, Some(Err(_))), "it would spread what it holds");

        odd.shutdown().await.unwrap();
        let last = odd.node().state.applied.borrow().index;
        all_apply(&group, last).await;
        let mut config = StoreConfig::new(member.name, disk);
        config.corruption_checks.at_start = true;
        let refused = Store::start(config).await.err().unwrap().to_string();
        assert!(refused.contains("found data inconsistency with peers"), "{refused}");
        for (store, ..) in group {
            store.shutdown().await.unwrap();
        }
    }
}
