//! Changes of the group: one at a time, decided by the leader, refused when they would leave it without a quorum.

use crate::error::{Error, Result};
use crate::leases::nothing;
use crate::link::Lane;
use crate::node::Node;
use crate::store::Store;
use crate::ticks::Ticks;
use crate::types::{LogId, Member, Proposal, StoredMembers, Types, member_from_wire, member_of, member_to_wire};
use crate::watchdog::{make_way, sound};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_proto::peer;
use tricorn_proto::peer::change_request::Change;

/// Log entries a learner may lack and still be called caught up.
const IN_SYNC: u64 = 1000;
/// Most peer URLs of one member.
const URLS: usize = 64;
/// Most bytes of one: a name of the DNS has 253.
const URL_BYTES: usize = 300;
/// Most members, learners and those that have never started too. Each change of the group has them all in its entry.
const MEMBERS: usize = 64;
/// Between two looks whether somebody has caught up, or this member has something to tell.
const PERIOD: Duration = Duration::from_millis(300);
/// How long a member that is about to stop waits for another to lead. Supervisors kill after ten seconds.
const STEP_DOWN: Duration = Duration::from_secs(3);

/// A member as its leader knows it.
pub(crate) struct Follower {
    pub id: u64,
    /// The last entry that it has.
    pub has: u64,
    /// Since its last answer.
    pub silent: Duration,
    /// Whether that was within three election timeouts.
    pub is_reachable: bool,
}

/// One member, as listed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its id.
    pub id: u64,
    /// Its name and addresses.
    pub member: Member,
    /// It follows, and does not vote.
    pub is_learner: bool,
}

pub(crate) fn list(members: &StoredMembers) -> Vec<MemberInfo> {
    let voters: BTreeSet<u64> = members.voter_ids().collect();
    let info = |(id, member): (&u64, &Member)| MemberInfo { id: *id, member: member.clone(), is_learner: !voters.contains(id) };
    members.nodes().map(info).collect()
}

/// Refuses what no member could be reached at.
pub(crate) fn check_urls(urls: &[String]) -> Result<()> {
    if urls.is_empty() {
        return Err(Error::InvalidUrl("none given".into()));
    }
    if urls.len() > URLS {
        return Err(Error::InvalidUrl(format!("more than {URLS} given")));
    }
    for url in urls {
        if url.len() > URL_BYTES {
            return Err(Error::InvalidUrl(format!("one has more than {URL_BYTES} bytes")));
        }
        let parsed: http::Uri = url.parse().map_err(|error| Error::InvalidUrl(format!("{url}: {error}")))?;
        // The parser passes over much, and URLs are compared as they are written, and printed for shells.
        let is_plain = |place: &str| place.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]%".contains(&byte));
        if !matches!(url.split_once("://"), Some(("http" | "https", place)) if is_plain(place)) || parsed.port_u16().is_none() {
            return Err(Error::InvalidUrl(format!("{url}: want http:// or https:// with host and port, and no path")));
        }
    }
    Ok(())
}

/// What is known of a member, with what is new. Whoever tells something leaves out the rest, which he may know as it was long ago: one that
/// has moved does not yet know that the others have been told where it is now.
pub(crate) fn amended(known: &Member, news: &Member) -> Member {
    let either = |new: &Vec<String>, known: &Vec<String>| if new.is_empty() { known.clone() } else { new.clone() };
    Member {
        name: if news.name.is_empty() { known.name.clone() } else { news.name.clone() },
        peer_urls: either(&news.peer_urls, &known.peer_urls),
        client_urls: either(&news.client_urls, &known.client_urls),
        promote: known.promote,
    }
}

/// Whether those who `count` are a majority of each set of `voters`. Raft allows for several; see [`Node::submit`] for why there is one.
pub(crate) fn is_quorum(voters: &[BTreeSet<u64>], count: impl Fn(u64) -> bool) -> bool {
    !voters.is_empty() && voters.iter().all(|set| set.iter().filter(|voter| count(**voter)).count() * 2 > set.len())
}

fn not_level(id: u64) -> Error {
    Error::Unhealthy(format!("member {id:x} does not answer, or does not catch up"))
}

impl Store {
    /// Lets another member lead, if this one does and another can: for whoever is about to stop, so that nobody waits for an election.
    pub async fn step_down(&self) {
        let node = self.node();
        // Raft may have ended.
        let leads = node.leadership.borrow().is_leader;
        if leads && tokio::time::timeout(STEP_DOWN, make_way(node, &node.other_voters())).await.is_err() {
            tracing::info!("leadership stays until the others elect a leader");
        }
    }

    /// Adds a member that stays a learner until somebody has it vote, unless there are `most` of them already. Those that vote by
    /// themselves once they have caught up take no place. Two that are added at the same moment may both get the last one.
    pub async fn learner_add(&self, peer_urls: Vec<String>, most: usize) -> Result<u64> {
        check_urls(&peer_urls)?;
        self.node().read_barrier().await?;
        self.require_root().await?;
        let members = self.node().membership();
        // Nobody has the id 0.
        self.node().check_unused(&members, 0, &peer_urls)?;
        if list(&members).iter().filter(|one| one.is_learner && !one.member.promote).count() >= most {
            return Err(Error::TooManyLearners);
        }
        self.member_add(String::new(), peer_urls, Vec::new(), true).await
    }

    /// Whether this member stays a learner until somebody has it vote; none while it has not heard that it is in the group.
    #[must_use]
    pub fn stays_learner(&self) -> Option<bool> {
        let (members, id) = (self.node().membership(), self.node().id);
        let own = members.get_node(&id)?;
        Some(!own.promote && members.voter_ids().all(|voter| voter != id))
    }

    /// Returns once the group has a leader and knows this member's name and addresses, and the member has caught up, and votes unless it is to stay a
    /// learner. Or once it stops.
    pub async fn settled(&self) {
        let node = self.node();
        let (mut leadership, mut applied) = (node.leadership.subscribe(), node.state.applied.subscribe());
        let mut metrics = node.raft.server_metrics();
        let is_settled = |members: &StoredMembers| {
            let votes = members.voter_ids().any(|voter| voter == node.id);
            let is_known = members.get_node(&node.id).is_some_and(|known| node.has_told(known) && (votes || !known.promote));
            is_known && node.has_applied(members) && node.leadership.borrow().leader.is_some()
        };
        while !is_settled(&node.membership()) {
            tokio::select! {
                biased;
                () = node.stop.cancelled() => return,
                Ok(()) = leadership.changed() => {}
                Ok(()) = applied.changed() => {}
                Ok(()) = metrics.changed() => {}
            }
        }
        let _asked_again_where_it_matters = node.catch_up_once().await;
    }
}

impl Node {
    /// Who is in the group, as far as this member knows.
    pub fn membership(&self) -> Arc<StoredMembers> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// The other members. One that joins may hear of them from Raft only with a whole state: until then they are those that it was told of.
    pub fn others(&self) -> BTreeSet<u64> {
        let members = self.membership();
        let mut all =
            if members.get_node(&self.id).is_some() { members.nodes().map(|(id, _)| *id).collect() } else { self.links.members() };
        all.remove(&self.id);
        all
    }

    /// Whether this member is a quorum by itself.
    pub fn is_only_voter(&self) -> bool {
        self.raft.voter_ids().eq([self.id])
    }

    /// Who votes, but for this member.
    pub fn other_voters(&self) -> BTreeSet<u64> {
        self.membership().voter_ids().filter(|voter| *voter != self.id).collect()
    }

    /// See [`crate::StoreConfig::stays_put`]. For a member that serves nobody yet.
    pub async fn check_place(&self, urls: &[String]) -> Result<()> {
        // The metrics may not tell of the group yet.
        let members = self.raft.with_raft_state(|state| state.membership_state.effective().clone()).await.map_err(|_| Error::Stopped)?;
        let is_here = |listed: &[String]| listed.iter().any(|url| urls.contains(url));
        let own = members.get_node(&self.id).map(|own| &own.peer_urls);
        // One that was stopped while it joined is not in its own log yet.
        let mut others = if own.is_some() { members.voter_ids().collect() } else { self.links.members() };
        others.remove(&self.id);
        if others.is_empty() || own.is_some_and(|own| is_here(own)) {
            return Ok(());
        }
        // They may have been told while it was away.
        let groups = join_all(others.iter().map(|other| self.group_of(*other, self.election_timeout * 4))).await;
        let told = groups.iter().flatten().filter_map(|group| member_of(group, self.id)).map(|me| &me.peer_urls);
        let listed: Vec<_> = own.into_iter().chain(told).collect();
        let Some(known) = listed.first().filter(|_| !listed.iter().any(|listed| is_here(listed))) else { return Ok(()) };
        Err(Error::Config(format!(
            "the others know this member at {}, not at {}: start it there, or tell them with `tricorn member update`, or remove the member \
             and let it join again with an empty data directory. If too few are left for that, force a new cluster",
            known.join(","),
            urls.join(",")
        )))
    }

    /// Whether what the group knows of this member has its name and addresses.
    fn has_told(&self, known: &Member) -> bool {
        amended(known, &self.own) == *known
    }

    /// Whether the entry that says so is applied here: one that is only in the log may still be taken back.
    pub fn has_applied(&self, members: &StoredMembers) -> bool {
        members.log_id().is_some_and(|id| id.index <= self.state.applied.borrow().index)
    }

    /// Has the leader change the group. Every change says by itself what the group should be, so asking again is safe.
    pub async fn change(&self, change: Change) -> Result<()> {
        let deadline = self.deadline();
        let mut leadership = self.leadership.subscribe();
        loop {
            let leader = leadership.borrow_and_update().leader;
            let result = match leader {
                Some(id) if id == self.id => self.change_here(change.clone()).await,
                Some(id) => self.change_there(id, change.clone(), deadline).await,
                None => Err(Error::NotLeader),
            };
            match result {
                Err(Error::NotLeader) => self.await_leader(&mut leadership, deadline).await?,
                result => return result,
            }
        }
    }

    async fn change_there(&self, leader: u64, change: Change, deadline: Instant) -> Result<()> {
        let within = deadline.saturating_duration_since(Instant::now());
        let Ok(link) = self.links.get(leader, Lane::Control) else { return Err(Error::NotLeader) };
        match link.change(peer::ChangeRequest { change: Some(change) }, within).await {
            Ok(peer::ChangeReply { failure: None }) => Ok(()),
            Ok(peer::ChangeReply { failure: Some(failure) }) => Err(Error::from_failure(&failure)),
            Err(error) if error.unsent => Err(Error::NotLeader),
            Err(error) => Err(error.for_write()),
        }
    }

    /// Changes the group, on its leader.
    pub async fn change_here(&self, change: Change) -> Result<()> {
        if !self.leadership.borrow().is_leader {
            return Err(Error::NotLeader);
        }
        // Raft refuses a change while the one before is not committed, be that only a member that tells its address.
        let turn = tokio::time::timeout(self.request_timeout, self.changing.lock()).await;
        let _turn = turn.map_err(|_| Error::Timeout)?;
        if matches!(change, Change::Remove(_) | Change::Promote(_) | Change::Lead(_)) {
            self.try_disks().await;
        }
        let members = self.membership();
        match change {
            Change::Add(member) => self.add(&members, member).await,
            Change::Remove(id) => self.remove(&members, id).await,
            Change::Promote(id) => self.counters.promotions.count(self.promote(&members, id)).await,
            Change::Update(member) => {
                let (id, news) = member_from_wire(member);
                let fresh = amended(members.get_node(&id).ok_or(Error::MemberNotFound)?, &news);
                self.check_unused(&members, id, &fresh.peer_urls)?;
                self.submit(ChangeMembers::SetNodes(BTreeMap::from([(id, fresh)]))).await
            }
            Change::Lead(id) => self.hand_over(&members, id).await,
        }
    }

    /// Appends an entry: where nothing is written, a member whose disk hangs is as level as any. This one's may hang too.
    async fn try_disks(&self) {
        let _or_late = self.propose_here(Proposal { bytes: nothing() }, Instant::now() + self.election_timeout).await;
    }

    fn check_unused(&self, members: &StoredMembers, id: u64, urls: &[String]) -> Result<()> {
        check_urls(urls)?;
        let taken = members.nodes().any(|(other, member)| *other != id && member.peer_urls.iter().any(|url| urls.contains(url)));
        if taken { Err(Error::PeerUrlExists) } else { Ok(()) }
    }

    async fn add(&self, members: &StoredMembers, member: peer::Member) -> Result<()> {
        let (id, member) = member_from_wire(member);
        if let Some(known) = members.get_node(&id) {
            // Asked twice, perhaps because the first answer was lost.
            return if known.peer_urls == member.peer_urls { Ok(()) } else { Err(Error::MemberExists) };
        }
        self.check_unused(members, id, &member.peer_urls)?;
        if members.nodes().count() >= MEMBERS {
            return Err(Error::Unhealthy(format!("a group has {MEMBERS} members at most: remove those that have not started")));
        }
        self.submit(ChangeMembers::AddNodes(BTreeMap::from([(id, member)]))).await
    }

    async fn remove(&self, members: &StoredMembers, id: u64) -> Result<()> {
        if members.get_node(&id).is_none() {
            return Err(Error::MemberNotFound);
        }
        if !members.voter_ids().any(|voter| voter == id) {
            return self.submit(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await;
        }
        let voters: BTreeSet<u64> = members.voter_ids().filter(|voter| *voter != id).collect();
        if voters.is_empty() {
            return Err(Error::LastVoter);
        }
        // One whose disk hangs still answers, or even leads, and would hold up every write.
        let mut asked: FuturesUnordered<_> = voters.iter().map(|voter| self.is_level(*voter)).collect();
        let (mut left, quorum) = (0, voters.len() / 2 + 1);
        while left < quorum
            && let Some(is_level) = asked.next().await
        {
            left += usize::from(is_level);
        }
        if left < quorum {
            let text = format!("without member {id:x} only {left} of {} voters would be reachable and up to date", voters.len());
            return Err(Error::Unhealthy(text));
        }
        if id == self.id {
            // The group should not have to wait for an election: somebody else removes this member.
            self.hand_over_to_one_of(&voters).await?;
            return Err(Error::NotLeader);
        }
        self.submit(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
    }

    async fn promote(&self, members: &StoredMembers, id: u64) -> Result<()> {
        members.get_node(&id).ok_or(Error::MemberNotFound)?;
        if members.voter_ids().any(|voter| voter == id) {
            return Err(Error::NotLearner);
        }
        if !(self.in_sync(id) && self.is_level(id).await) {
            return Err(Error::LearnerNotReady);
        }
        self.submit(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    /// Hands leadership to the one of these that is the first to have all, if one can be reached.
    pub async fn hand_over_to_one_of(&self, heirs: &BTreeSet<u64>) -> Result<()> {
        let voters: BTreeSet<u64> = self.raft.voter_ids().filter(|voter| heirs.contains(voter)).collect();
        let reachable = self.followers().into_iter().filter(|one| one.is_reachable && voters.contains(&one.id));
        let mut asked: FuturesUnordered<_> = reachable.map(|one| self.is_level(one.id).map(move |is_level| (one.id, is_level))).collect();
        let mut outcome = Ok(());
        while let Some((id, is_level)) = asked.next().await {
            if is_level {
                return self.transfer(id).await;
            }
            outcome = Err(not_level(id));
        }
        outcome
    }

    async fn hand_over(&self, members: &StoredMembers, id: u64) -> Result<()> {
        if id == self.id {
            return Ok(());
        }
        if !members.voter_ids().any(|voter| voter == id) {
            return Err(Error::BadTransferee);
        }
        if self.is_level(id).await { self.transfer(id).await } else { Err(not_level(id)) }
    }

    /// For a voter that is level. openraft takes no handing over back: if it fails, the group is without a leader until the next election.
    async fn transfer(&self, id: u64) -> Result<()> {
        // The next one is elected without waiting for anybody's lease, and begins to keep the time at once.
        let term = self.term();
        self.handed_over.store(term, Ordering::SeqCst);
        self.raft.trigger().transfer_leader(id).await.map_err(|error| self.fatal(&error))?;
        let mut leadership = self.leadership.subscribe();
        let taken = tokio::time::timeout(self.request_timeout, leadership.wait_for(|now| now.term > term && now.leader.is_some())).await;
        match taken {
            Ok(Ok(now)) if now.leader == Some(id) => Ok(()),
            Ok(Ok(_)) => Err(Error::LeaderChanged),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::Timeout),
        }
    }

    /// Adds or removes one voter at most, so that old and new majorities meet and one entry is enough (Ongaro's dissertation, 4.1). Raft would make two
    /// of a larger change, and nobody here would write the second if this member did not.
    async fn submit(&self, change: ChangeMembers<u64, Member>) -> Result<()> {
        let before = self.membership();
        // Whoever votes no more leaves the group.
        let submitted = tokio::time::timeout(self.request_timeout, self.raft.change_membership(change, false)).await;
        match submitted {
            Err(_) => Err(Error::Timeout),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(error))) => Err(self.fatal(&error)),
            // The entry is there, and the next leader may commit it: asked again, it would refuse what has been done.
            Ok(Err(RaftError::APIError(_))) if self.membership().log_id() != before.log_id() => Err(Error::LeaderChanged),
            Ok(Err(RaftError::APIError(error))) => Err(match error {
                ClientWriteError::ForwardToLeader(_) => Error::NotLeader,
                ClientWriteError::LogEntryDiscarded(_) => Error::LeaderChanged,
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::LearnerNotFound(_)) => Error::MemberNotFound,
                ClientWriteError::ChangeMembershipError(error) => Error::Unhealthy(error.to_string()),
                error @ ClientWriteError::PreconditionFailed(_) => Error::Raft(error.to_string()),
            }),
        }
    }

    /// The members that this one leads.
    pub fn followers(&self) -> Vec<Follower> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let heard = metrics.heartbeat.unwrap_or_default();
        let others = metrics.replication.into_iter().flatten().filter(|(id, _)| *id != self.id);
        let follower = |(id, matched): (u64, Option<LogId>)| {
            let silent = heard.get(&id).and_then(Option::as_ref).map_or(Duration::MAX, |at| at.elapsed());
            Follower { id, has: matched.map_or(0, |id| id.index), silent, is_reachable: silent < self.election_timeout * 3 }
        };
        others.map(follower).collect()
    }

    fn follower(&self, id: u64) -> Option<Follower> {
        self.followers().into_iter().find(|one| one.id == id)
    }

    fn last_index(&self) -> u64 {
        self.raft.metrics().borrow_watched().last_log_index.unwrap_or(0)
    }

    fn in_sync(&self, id: u64) -> bool {
        self.follower(id).is_some_and(|one| one.is_reachable && one.has > 0 && one.has + IN_SYNC >= self.last_index())
    }

    /// Whether a member answers from now on, and soon has on its disk and has applied all that this one has now. What it has said before, it
    /// may have said last. It may be this one, whose log is committed without its disk.
    async fn is_level(&self, id: u64) -> bool {
        let (begun, last, applied) = (Instant::now(), self.last_index(), self.state.applied.borrow().index);
        let own = || Follower { id, has: self.log.persisted_index(), silent: Duration::ZERO, is_reachable: true };
        // One that applies nothing takes entries for a while, and then no more.
        let applies = async || id == self.id || self.group_of(id, self.election_timeout).await.is_some_and(|told| told.applied >= applied);
        loop {
            let (waited, Some(one)) = (begun.elapsed(), if id == self.id { Some(own()) } else { self.follower(id) }) else { return false };
            if one.silent < waited && one.has >= last && applies().await {
                return true;
            }
            // Who has just begun to lead has not heard of everybody yet.
            if waited > if one.is_reachable { self.request_timeout / 2 } else { self.election_timeout } {
                return false;
            }
            tokio::time::sleep(self.election_timeout / 50).await;
        }
    }

    /// The learners that want to vote and have caught up.
    fn ready_learners(&self, members: &StoredMembers) -> Vec<u64> {
        let voters: BTreeSet<u64> = members.voter_ids().collect();
        members.nodes().filter(|(id, member)| member.promote && !voters.contains(id) && self.in_sync(**id)).map(|(id, _)| *id).collect()
    }
}

/// Promotes learners on the leader, and tells the group this member's name and addresses when they have changed.
pub(crate) async fn drive(node: Arc<Node>) {
    // The first look comes with the first leader: the member's start waits for it.
    let _led = node.leadership.subscribe().wait_for(|now| now.leader.is_some()).await.is_ok();
    let mut ticks = Ticks::every(PERIOD, &node.stop);
    while ticks.next().await {
        let leadership = node.leadership.borrow().clone();
        if leadership.leader.is_none() {
            continue;
        }
        let members = node.membership();
        if leadership.is_leader && node.state.room().is_stray(node.id) {
            // It sends nobody its state.
            make_way(&node, &sound(&node.ask_voters().await)).await;
        }
        // Only a leader knows of any.
        for id in node.ready_learners(&members) {
            match node.change_here(Change::Promote(id)).await {
                Ok(()) => tracing::info!(member = id, "a learner has caught up and votes now"),
                Err(error) => tracing::debug!(member = id, %error, "a learner could not be promoted yet"),
            }
        }
        if members.get_node(&node.id).is_some_and(|known| !node.has_told(known))
            && let Err(error) = node.change(Change::Update(member_to_wire(node.id, &node.own))).await
        {
            tracing::debug!(%error, "this member's addresses could not be told yet");
        }
    }
}

/// The metrics of openraft, as far as others need them.
pub(crate) type Metrics = openraft::RaftMetrics<Types>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_tells_one_thing_of_a_member_leaves_the_rest() {
        let member = |name: &str, peer: &[&str], client: &[&str]| {
            let urls = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect();
            Member { name: name.into(), peer_urls: urls(peer), client_urls: urls(client), promote: false }
        };
        let known = member("a", &["moved"], &["old"]);
        for (news, then) in [
            (member("b", &[], &["new"]), member("b", &["moved"], &["new"])),
            (member("", &["again"], &[]), member("a", &["again"], &["old"])),
            (member("a", &[], &["old"]), known.clone()),
        ] {
            assert_eq!(amended(&known, &news), then);
        }
    }

    #[test]
    fn a_quorum_is_most_of_each_set() {
        let is = |sets: &[&[u64]], there: &[u64]| {
            is_quorum(&Vec::from_iter(sets.iter().map(|set| set.iter().copied().collect())), |voter| there.contains(&voter))
        };
        assert!(is(&[&[1]], &[1, 9]));
        assert!(is(&[&[1, 2, 3], &[1, 2, 4]], &[1, 2]));
        assert!(!is(&[&[1, 2, 3], &[1, 2, 4]], &[1, 3]));
        assert!(!is(&[&[1, 2, 3, 4]], &[1, 2]));
        assert!(!is(&[&[2, 3]], &[1, 2]), "a leader that is leaving has no voice");
        assert!(!is(&[], &[1]), "nor has one that knows of no group");
    }

    #[test]
    fn a_peer_url_has_a_port_and_no_path() {
        let is_good = |url: &str| check_urls(&[url.to_owned()]).is_ok();
        assert_eq!(["https://a:1", "http://a", "http://a:1/", "http://a:1/b"].map(is_good), [true, false, false, false]);
        let long = format!("http://{}:1", "a".repeat(URL_BYTES));
        assert_eq!(
            ["http://[::1]:1", "HTTP://a:1", "http://a:1#\"\n", "http://a:1?b", "http://$(b)@a:1", &long].map(is_good),
            [true, false, false, false, false, false]
        );
        assert!(check_urls(&vec!["http://a:1".to_owned(); URLS + 1]).is_err());
    }
}
