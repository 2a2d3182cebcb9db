//! Optional corruption checks that compare the members' data by hash. As in etcd, a mismatch at startup stops the member from starting, and
//! one that the leader finds in its periodic check raises the `CORRUPT` alarm.

use crate::error::{Error, Result};
use crate::raft::node::RaftNode;
use crate::runtime::host;
use crate::runtime::ticker::Ticker;
use crate::state::State;
use crate::state::position::AppliedAt;
use crate::transport::link::{Lane, LinkResult};
use crate::transport::links::Links;
use crate::types::StoredMembers;
use crate::write::proposer::Proposer;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tricorn_mvcc::KvHash;
use tricorn_proto::etcdserverpb::AlarmType;
use tricorn_proto::peer;

/// The base timeout for another member's hash.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout grows by one second for this many bytes of state.
const HASH_BYTES_PER_SECOND: u64 = 8 << 20;
/// How long a member waits to apply as much as the requester of a hash.
pub(crate) const MAX_APPLY_WAIT: Duration = Duration::from_secs(1);

/// The members' hashes at one revision, as far as they can be compared.
#[derive(Debug, Default)]
struct Comparison {
    /// How many members there are.
    members: usize,
    /// The voters. Learners are compared, but do not count toward the majority.
    voters: Vec<u64>,
    /// Each member's hash; `None` if it has applied as many entries as the others but not reached the revision.
    hashes: Vec<(u64, Option<u32>)>,
}

impl Comparison {
    /// The members that differ from a majority of the voters. Without such a majority the result is member 0, which in etcd stands for the
    /// whole cluster.
    fn outliers(&self) -> Vec<u64> {
        if self.hashes.first().is_none_or(|(_, first)| self.differing_from(*first).is_empty()) {
            return Vec::new();
        }
        let mut by_each = self.hashes.iter().map(|(_, hashes)| self.differing_from(*hashes));
        let agreeing = |outliers: &[u64]| self.hashes.iter().filter(|(id, _)| self.voters.contains(id) && !outliers.contains(id)).count();
        by_each.find(|outliers| agreeing(outliers) * 2 > self.voters.len()).unwrap_or_else(|| vec![0])
    }

    fn differing_from(&self, checksum: Option<u32>) -> Vec<u64> {
        self.hashes.iter().filter(|(_, hashes)| *hashes != checksum).map(|(member, _)| *member).collect()
    }

    /// Why `me` must not start, if so. `named` tells whether an alarm already names a member as corrupt.
    fn refusal(&self, me: u64, named: impl Fn(u64) -> bool) -> Option<String> {
        let outliers = self.outliers();
        let others = self.differing_from(self.hashes.iter().find(|(member, _)| *member == me)?.1);
        let advice = if outliers.contains(&me) {
            "most members hold something else: move state-* and state.current away, and start again"
        } else if outliers == [0] && !others.iter().copied().all(named) {
            // Replacing this member's state now could create a majority for the wrong data.
            "no majority agrees, so remove nothing: stop those peers and start the rest first, or start without \
             --initial-corrupt-check"
        } else {
            return None;
        };
        let others: Vec<String> = others.iter().map(|id| format!("{id:x}")).collect();
        Some(format!("{me:x} found data inconsistency with peers [{}]: {advice}", others.join(", ")))
    }

    /// Whether every member was compared.
    fn is_complete(&self) -> bool {
        self.hashes.len() == self.members
    }
}

/// Which revision is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckedRevision {
    /// The latest one.
    Newest,
    /// That of the last compaction, once.
    Compacted,
}

impl CheckedRevision {
    /// The revision to compare now, if any. `checked` is the last one at which all members matched.
    fn due(self, at: AppliedAt, compacted: i64, checked: i64) -> Option<i64> {
        match self {
            Self::Newest => Some(at.revision),
            // A compaction beyond the applied revision is still being published, and other members may not have reached it.
            Self::Compacted => Some(compacted).filter(|due| *due > checked && *due <= at.revision),
        }
    }
}

/// etcd's HashKV at a revision, computed on a blocking thread. `exclusive` is held until that finishes, even if the caller gives up.
pub(crate) async fn hash(state: &Arc<State>, revision: i64, exclusive: impl Send + 'static) -> Result<KvHash> {
    let state = state.clone();
    let work = move || {
        let _exclusive = exclusive;
        state.read(|reader| reader.hash(revision))
    };
    host::blocking(work).await.map_err(|_| Error::Stopped)?
}

async fn ask(links: &Links, member: u64, request: peer::HashKvRequest, bytes: u64) -> LinkResult<peer::HashKvReply> {
    let link = links.get(member, Lane::Control)?;
    link.hash_kv(request, HASH_TIMEOUT + Duration::from_secs(bytes / HASH_BYTES_PER_SECOND)).await
}

/// Another member's hash for a [`Comparison`], or why it is not comparable with a member compacted at `compacted`.
fn hashes(compacted: i64, response: LinkResult<peer::HashKvReply>) -> Result<Option<u32>, String> {
    let reply = response.map_err(|error| error.to_string())?;
    match reply.failure.as_ref().map(Error::from_failure) {
        None if reply.compacted == compacted => Ok(Some(reply.hash)),
        None => Err(format!("it has compacted up to {}, and this one up to {compacted}", reply.compacted)),
        Some(Error::Refused(tricorn_mvcc::Error::FutureRevision)) => Ok(None),
        Some(error) => Err(error.to_string()),
    }
}

/// Compares `mine`, the hash of member `me`, with those of the other members.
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
    let mut found = Comparison { members: others.len() + 1, voters: members.voter_ids().collect(), hashes: vec![(me, Some(mine.hash))] };
    for (member, response) in others.into_iter().zip(answers) {
        match hashes(mine.compacted, response) {
            Ok(theirs) => found.hashes.push((member, theirs)),
            Err(reason) => {
                tracing::warn!(
                    member = %links.describe(member),
                    revision = request.revision,
                    %reason,
                    "skipped a member in the corruption check"
                )
            }
        }
    }
    if found.outliers().is_empty() {
        tracing::debug!(revision = request.revision, compared = found.hashes.len(), "corruption check passed");
    } else {
        let describe = |(id, hash): &(u64, Option<u32>)| {
            format!("{}: {}", links.describe(*id), hash.map_or_else(|| "none".to_owned(), |hash| hash.to_string()))
        };
        let hashes = found.hashes.iter().map(describe).collect::<Vec<_>>().join(", ");
        tracing::error!(revision = request.revision, %hashes, "members hold different data");
    }
    Ok(found)
}

/// Refuses to start with data that differs from the other members'. A new member has none.
pub(crate) async fn check_at_start(me: u64, state: &Arc<State>, links: &Links, location: String) -> Result<()> {
    let position = state.position().map_err(|error| Error::disk("read the membership", &error))?;
    for (id, member) in position.members.nodes() {
        links.learn_member(*id, member);
    }
    let at = *state.applied.borrow();
    let request = peer::HashKvRequest { index: at.index, revision: at.revision };
    let found = compare(me, &position.members, links, state, request, hash(state, at.revision, ())).await?;
    let refusal = found.refusal(me, |member| state.alarms().is_corrupt(member));
    refusal.map_or(Ok(()), |reason| Err(Error::DataDir { path: location, reason }))
}

/// Compares all members periodically while this one is the leader. The two periodic checks share `exclusive`: a follower computes one hash
/// at a time, and may have compacted before it gets to the second.
pub(crate) async fn drive(
    node: Arc<RaftNode>,
    state: Arc<State>,
    proposer: Arc<Proposer>,
    which: CheckedRevision,
    period: Duration,
    exclusive: Arc<Mutex<()>>,
) {
    let mut ticks = Ticker::every(period, &node.stop);
    // The last revision at which all matched, and the members that were skipped at a later one.
    let (mut checked, mut missing) = (0, (0, BTreeSet::new()));
    while ticks.next().await {
        let _exclusive = exclusive.lock().await;
        let at = *node.applied.borrow();
        let due = which.due(at, state.compacted(), checked);
        let Some(revision) = due.filter(|_| node.leadership.borrow().is_leader) else { continue };
        // The reachable members have been compared already, and hashing is expensive.
        if matches!(which, CheckedRevision::Compacted) && missing.0 == revision && !any_responds(&node, &missing.1).await {
            continue;
        }
        let compared = compare_members(&node, &state, at.index, revision).await;
        ticks.reset();
        match compared {
            Ok(found) => {
                let outliers = found.outliers();
                if outliers.is_empty() && found.is_complete() {
                    checked = revision;
                } else if outliers.is_empty() {
                    missing = (revision, &node.others() - &found.hashes.iter().map(|(member, _)| *member).collect());
                }
                for outlier in outliers {
                    proposer.raise(&state.alarms(), AlarmType::Corrupt, outlier, "members hold different data: writes are refused").await;
                }
            }
            // The revision may have been compacted meanwhile; the next check tries again.
            Err(error) => tracing::warn!(revision, %error, "corruption check failed to run"),
        }
    }
}

/// Whether any of `members` responds.
async fn any_responds(node: &RaftNode, members: &BTreeSet<u64>) -> bool {
    let statuses = members.iter().map(|member| node.peer_status(*member, node.election_timeout * 2));
    futures::future::join_all(statuses).await.iter().any(Option::is_some)
}

/// Compares all members at `revision`, which existed once `index` was applied.
async fn compare_members(node: &RaftNode, state: &Arc<State>, index: u64, revision: i64) -> Result<Comparison> {
    let request = peer::HashKvRequest { index, revision };
    compare(node.id, &node.membership(), &node.links, state, request, hash(state, revision, ())).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::data_dir::current;
    use crate::store::fixtures::group;
    use crate::transport::link::LinkError;
    use crate::{CorruptionChecks, Disk, InitialMember, MemoryDisk, Purpose, Store, StoreConfig};
    use bytes::Bytes;
    use futures::StreamExt;
    use tricorn_mvcc::{Change, Table};
    use tricorn_proto::etcdserverpb::{AlarmMember, PutRequest};

    #[test]
    fn members_that_differ_from_the_majority_are_named() {
        let (a, b) = (Some(1), Some(2));
        for (voters, hashes, expected) in [
            (3, vec![a, a, a], vec![]),
            (3, vec![a, a, b], vec![3]),
            // The member that runs the check may be the wrong one.
            (3, vec![b, a, a], vec![1]),
            (3, vec![a, None, a], vec![2]),
            (5, vec![a, b, a, None, a], vec![2, 4]),
            // Some members were unreachable.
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
            let what = format!("{hashes:?} of {voters} voters");
            let comparison = Comparison { members: 5, voters: (1..=voters).collect(), hashes: (1..).zip(hashes).collect() };
            assert_eq!(comparison.outliers(), expected, "{what}");
        }
    }

    #[test]
    fn only_a_member_outvoted_by_a_majority_is_told_to_discard_its_state() {
        let (a, b) = (Some(1), Some(2));
        for (hashes, named, expected) in [
            (vec![a, a, b], 0, None),
            (vec![b, a, a], 0, Some("[2, 3]: most members")),
            (vec![a, b], 0, Some("remove nothing")),
            (vec![a, b], 1, Some("remove nothing")),
            (vec![a, b], 2, None),
            (vec![], 0, None),
        ] {
            let comparison = Comparison { members: 3, voters: vec![1, 2, 3], hashes: (1..).zip(hashes).collect() };
            let refusal = comparison.refusal(1, |member| member == named);
            assert_eq!(
                refusal.as_ref().map(|why| expected.is_some_and(|words| why.contains(words))),
                expected.map(|_| true),
                "{refusal:?}"
            );
        }
    }

    #[test]
    fn a_member_that_cannot_be_compared_is_skipped() {
        let refused = |error: tricorn_mvcc::Error| peer::HashKvReply {
            failure: Some(Error::Refused(error).to_failure()),
            ..peer::HashKvReply::default()
        };
        let same = peer::HashKvReply { hash: 7, compacted: 5, failure: None };
        assert_eq!(hashes(5, Ok(same.clone())), Ok(Some(7)));
        // It has applied as many entries, but has fewer revisions.
        assert_eq!(hashes(5, Ok(refused(tricorn_mvcc::Error::FutureRevision))), Ok(None));
        assert!(hashes(4, Ok(same)).is_err());
        assert!(hashes(5, Ok(refused(tricorn_mvcc::Error::Compacted))).is_err());
        assert!(hashes(5, Err(LinkError { unsent: true, timed_out: false, reason: "gone".into() })).is_err());
    }

    #[test]
    fn a_compaction_is_compared_once_and_the_newest_revision_always() {
        let at = AppliedAt { index: 9, term: 1, revision: 20, ..AppliedAt::default() };
        for (which, compacted, checked, expected) in [
            (CheckedRevision::Newest, -1, 0, Some(20)),
            (CheckedRevision::Newest, 10, 20, Some(20)),
            (CheckedRevision::Compacted, -1, 0, None),
            (CheckedRevision::Compacted, 10, 0, Some(10)),
            (CheckedRevision::Compacted, 10, 10, None),
            (CheckedRevision::Compacted, 20, 10, Some(20)),
            (CheckedRevision::Compacted, 21, 10, None),
        ] {
            assert_eq!(which.due(at, compacted, checked), expected, "{which:?} {compacted} {checked}");
        }
    }

    async fn all_apply(group: &[(Store, MemoryDisk, InitialMember)], index: u64) {
        for (store, ..) in group {
            store.node().await_applied(index, store.node().deadline()).await.unwrap();
        }
    }

    /// Flips a bit of a value directly in the engine.
    fn damage(disk: &MemoryDisk, key: &'static str) {
        let state = disk.open(current::FIRST, Purpose::State).unwrap();
        let mut row = state.peek(Table::CURRENT, key.as_bytes()).unwrap().unwrap().to_vec();
        *row.last_mut().unwrap() ^= 1;
        let change = Change { table: Table::CURRENT, key: Bytes::from_static(key.as_bytes()), value: Some(row.into()) };
        state.write(vec![change], true).unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_corrupt_member_gets_the_alarm_and_does_not_restart() {
        let checks = CorruptionChecks { newest_every: Duration::from_millis(50), ..CorruptionChecks::default() };
        let mut group = group(checks).await;
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        group[0].0.put(put, None).await.unwrap();
        let (odd, disk, member) = group.remove(1);
        odd.read_index().await.unwrap();
        let at = *odd.inner.state.applied.borrow();
        all_apply(&group, at.index).await;
        let found = compare_members(odd.node(), &odd.inner.state, at.index, at.revision).await.unwrap();
        assert!(found.is_complete() && found.outliers().is_empty(), "{found:?}");
        assert!(odd.alarms().is_empty());

        damage(&disk, "k");
        let alarm = AlarmMember { member_id: odd.member_id(), alarm: AlarmType::Corrupt.into() };
        let mut applied = odd.inner.state.applied.subscribe();
        let alarmed = applied.wait_for(|_| odd.alarms().contains(&alarm));
        assert!(tokio::time::timeout(Duration::from_secs(30), alarmed).await.unwrap().is_ok());

        let given = odd.handler().state(peer::StateRequest::default()).next().await;
        assert!(matches!(given, Some(Err(_))), "it would spread what it holds");

        odd.shutdown().await.unwrap();
        let last = odd.inner.state.applied.borrow().index;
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
