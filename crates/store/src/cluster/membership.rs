//! Membership changes and leadership transfer. The leader makes one change at a time, and refuses one that would lose the quorum.

use crate::error::{Error, Result};
use crate::raft::node::{Follower, RaftNode};
use crate::runtime::ticker::Ticker;
use crate::state::State;
use crate::transport::link::Lane;
use crate::types::members::{check_urls, merged};
use crate::types::{Member, Proposal, StoredMembers, member_from_wire, member_to_wire, noop_command};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tricorn_proto::peer;
use tricorn_proto::peer::GroupReply;
use tricorn_proto::peer::change_request::Change;

/// Entries by which a learner may lag and still count as caught up.
const MAX_LEARNER_LAG_ENTRIES: u64 = 1000;

/// The most members, including learners and unstarted ones. Each membership entry lists all of them.
const MAX_MEMBERS: usize = 64;
/// The interval between checks for learners to promote and for attributes to publish.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);

fn not_caught_up(id: u64) -> Error {
    Error::Unhealthy(format!("member {id:x} does not respond, or does not catch up"))
}

/// The members whose status does not report a damaged state.
pub(crate) fn undamaged(answers: &[(u64, GroupReply)]) -> BTreeSet<u64> {
    answers.iter().filter(|(_, group)| !group.damaged).map(|(id, _)| *id).collect()
}

/// Makes membership changes and leadership transfers, on the leader or by forwarding to it.
pub(crate) struct MembershipManager {
    node: Arc<RaftNode>,
    /// The name and client URLs that this member publishes.
    own: Member,
    /// Held while this member, as leader, makes a change.
    changing: tokio::sync::Mutex<()>,
}

impl MembershipManager {
    pub fn new(node: Arc<RaftNode>, own: Member) -> Self {
        Self { node, own, changing: tokio::sync::Mutex::default() }
    }

    /// Whether the membership has this member's current name and client URLs.
    pub fn is_published(&self, known: &Member) -> bool {
        merged(known, &self.own) == *known
    }

    /// Has the leader make a change. Each change states its goal, so retrying is safe.
    pub async fn change(&self, change: Change) -> Result<()> {
        let deadline = self.node.deadline();
        let mut leadership = self.node.leadership.subscribe();
        loop {
            let leader = leadership.borrow_and_update().leader;
            let result = match leader {
                Some(id) if id == self.node.id => self.change_locally(change.clone()).await,
                Some(id) => self.forward_change(id, change.clone(), deadline).await,
                None => Err(Error::NotLeader),
            };
            match result {
                Err(Error::NotLeader) => self.node.await_leader(&mut leadership, deadline).await?,
                result => return result,
            }
        }
    }

    async fn forward_change(&self, leader: u64, change: Change, deadline: Instant) -> Result<()> {
        let within = deadline.saturating_duration_since(Instant::now());
        let Ok(link) = self.node.links.get(leader, Lane::Control) else { return Err(Error::NotLeader) };
        match link.change(peer::ChangeRequest { change: Some(change) }, within).await {
            Ok(peer::ChangeReply { failure: None }) => Ok(()),
            Ok(peer::ChangeReply { failure: Some(failure) }) => Err(Error::from_failure(&failure)),
            Err(error) if error.unsent => Err(Error::NotLeader),
            Err(error) => Err(error.for_write()),
        }
    }

    /// Makes a change on this member, which must be the leader.
    pub async fn change_locally(&self, change: Change) -> Result<()> {
        if !self.node.leadership.borrow().is_leader {
            return Err(Error::NotLeader);
        }
        // Raft refuses a change while the previous one is uncommitted, even if that only publishes a member's URLs.
        let guard = tokio::time::timeout(self.node.request_timeout, self.changing.lock()).await;
        let _guard = guard.map_err(|_| Error::Timeout)?;
        if matches!(change, Change::Remove(_) | Change::Promote(_) | Change::Lead(_)) {
            self.probe_disks().await;
        }
        let members = self.node.membership();
        match change {
            Change::Add(member) => self.add(&members, member).await,
            Change::Remove(id) => self.remove(&members, id).await,
            Change::Promote(id) => self.node.counters.promotions.count(self.promote(&members, id)).await,
            Change::Update(member) => {
                let (id, update) = member_from_wire(member);
                let fresh = merged(members.get_node(&id).ok_or(Error::MemberNotFound)?, &update);
                self.check_unused(&members, id, &fresh.peer_urls)?;
                self.submit(ChangeMembers::SetNodes(BTreeMap::from([(id, fresh)]))).await
            }
            Change::Lead(id) => self.transfer_to(&members, id).await,
        }
    }

    /// Appends an entry, because in an idle cluster a member with a hung disk looks caught up. This member's disk may hang too.
    async fn probe_disks(&self) {
        let _or_late = self.node.propose_locally(Proposal { bytes: noop_command() }, Instant::now() + self.node.election_timeout).await;
    }

    /// Validates peer URLs, and checks that no member other than `id` has one of them.
    pub fn check_unused(&self, members: &StoredMembers, id: u64, urls: &[String]) -> Result<()> {
        check_urls(urls)?;
        let taken = members.nodes().any(|(other, member)| *other != id && member.peer_urls.iter().any(|url| urls.contains(url)));
        if taken { Err(Error::PeerUrlExists) } else { Ok(()) }
    }

    async fn add(&self, members: &StoredMembers, member: peer::Member) -> Result<()> {
        let (id, member) = member_from_wire(member);
        if let Some(known) = members.get_node(&id) {
            // A retry, perhaps because the first response was lost.
            return if known.peer_urls == member.peer_urls { Ok(()) } else { Err(Error::MemberExists) };
        }
        self.check_unused(members, id, &member.peer_urls)?;
        if members.nodes().count() >= MAX_MEMBERS {
            return Err(Error::Unhealthy(format!("a cluster has {MAX_MEMBERS} members at most: remove those that have not started")));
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
        // A member with a hung disk still responds, or even leads, but would block every write.
        let mut checks: FuturesUnordered<_> = voters.iter().map(|voter| self.is_caught_up(*voter)).collect();
        let (mut left, quorum) = (0, voters.len() / 2 + 1);
        while left < quorum
            && let Some(is_caught_up) = checks.next().await
        {
            left += usize::from(is_caught_up);
        }
        if left < quorum {
            let text = format!("without member {id:x} only {left} of {} voters would be reachable and up to date", voters.len());
            return Err(Error::Unhealthy(text));
        }
        if id == self.node.id {
            // Transfer leadership to avoid an election timeout; the new leader then removes this member.
            self.transfer_to_one_of(&voters).await?;
            return Err(Error::NotLeader);
        }
        self.submit(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
    }

    async fn promote(&self, members: &StoredMembers, id: u64) -> Result<()> {
        members.get_node(&id).ok_or(Error::MemberNotFound)?;
        if members.voter_ids().any(|voter| voter == id) {
            return Err(Error::NotLearner);
        }
        if !(self.in_sync(id) && self.is_caught_up(id).await) {
            return Err(Error::LearnerNotReady);
        }
        self.submit(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    /// Transfers leadership to the first reachable candidate that is caught up, if there is one.
    pub async fn transfer_to_one_of(&self, candidates: &BTreeSet<u64>) -> Result<()> {
        let voters: BTreeSet<u64> = self.node.raft.voter_ids().filter(|voter| candidates.contains(voter)).collect();
        let reachable = self.node.followers().into_iter().filter(|one| one.is_reachable && voters.contains(&one.id));
        let mut checks: FuturesUnordered<_> =
            reachable.map(|one| self.is_caught_up(one.id).map(move |is_caught_up| (one.id, is_caught_up))).collect();
        let mut outcome = Ok(());
        while let Some((id, is_caught_up)) = checks.next().await {
            if is_caught_up {
                return self.node.transfer(id).await;
            }
            outcome = Err(not_caught_up(id));
        }
        outcome
    }

    async fn transfer_to(&self, members: &StoredMembers, id: u64) -> Result<()> {
        if id == self.node.id {
            return Ok(());
        }
        if !members.voter_ids().any(|voter| voter == id) {
            return Err(Error::BadTransferee);
        }
        if self.is_caught_up(id).await { self.node.transfer(id).await } else { Err(not_caught_up(id)) }
    }

    /// Submits a change of at most one voter, so that old and new majorities overlap and one entry is enough (Ongaro's dissertation, 4.1).
    /// A larger change would need a second entry, which no other member would write if this one failed.
    async fn submit(&self, change: ChangeMembers<u64, Member>) -> Result<()> {
        let before = self.node.membership();
        // `false`: a removed voter does not stay as a learner.
        let submitted = tokio::time::timeout(self.node.request_timeout, self.node.raft.change_membership(change, false)).await;
        match submitted {
            Err(_) => Err(Error::Timeout),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(error))) => Err(self.node.fatal(&error)),
            // The entry is in the log and the next leader may commit it, so a retry could be refused as a duplicate.
            Ok(Err(RaftError::APIError(_))) if self.node.membership().log_id() != before.log_id() => Err(Error::LeaderChanged),
            Ok(Err(RaftError::APIError(error))) => Err(match error {
                ClientWriteError::ForwardToLeader(_) => Error::NotLeader,
                ClientWriteError::LogEntryDiscarded(_) => Error::LeaderChanged,
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::LearnerNotFound(_)) => Error::MemberNotFound,
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
                    Error::Unhealthy("the previous membership change is not committed yet".into())
                }
                ClientWriteError::ChangeMembershipError(_) => {
                    Error::Unhealthy("the membership change would leave an invalid configuration".into())
                }
                ClientWriteError::PreconditionFailed(_) => Error::Raft("a precondition of the membership change failed".into()),
            }),
        }
    }

    fn in_sync(&self, id: u64) -> bool {
        self.node
            .follower(id)
            .is_some_and(|one| one.is_reachable && one.matched > 0 && one.matched + MAX_LEARNER_LAG_ENTRIES >= self.node.last_index())
    }

    /// Whether a member responds after this call starts, and soon has persisted and applied everything that this member has now. Earlier
    /// responses may have been its last. It may be this member, whose entries can commit without its own disk.
    async fn is_caught_up(&self, id: u64) -> bool {
        let (started, last, applied) = (Instant::now(), self.node.last_index(), self.node.applied.borrow().index);
        let own = || Follower { id, matched: self.node.log.persisted_index(), since_contact: Duration::ZERO, is_reachable: true };
        // A member whose apply is stuck still accepts entries for a while.
        let applies = async || {
            id == self.node.id
                || self.node.peer_status(id, self.node.election_timeout).await.is_some_and(|status| status.applied >= applied)
        };
        loop {
            let (waited, Some(one)) = (started.elapsed(), if id == self.node.id { Some(own()) } else { self.node.follower(id) }) else {
                return false;
            };
            if one.since_contact < waited && one.matched >= last && applies().await {
                return true;
            }
            // A new leader has not heard from every follower yet.
            if waited > if one.is_reachable { self.node.request_timeout / 2 } else { self.node.election_timeout } {
                return false;
            }
            tokio::time::sleep(self.node.election_timeout / 50).await;
        }
    }

    /// The learners with automatic promotion that have caught up.
    fn ready_learners(&self, members: &StoredMembers) -> Vec<u64> {
        let voters: BTreeSet<u64> = members.voter_ids().collect();
        members.nodes().filter(|(id, member)| member.promote && !voters.contains(id) && self.in_sync(**id)).map(|(id, _)| *id).collect()
    }

    /// Transfers leadership to one of `candidates`, if this member is the leader. A failure is only logged.
    pub async fn try_transfer(&self, candidates: &BTreeSet<u64>) {
        // Includes a leader that has not yet applied an entry of its own term.
        let leads = self.node.leadership.borrow().leader == Some(self.node.id);
        if leads && let Err(error) = self.transfer_to_one_of(candidates).await {
            tracing::warn!(%error, "failed to transfer leadership");
        }
    }

    /// Promotes learners while this member leads, and publishes its name and client URLs when they have changed.
    pub async fn drive(self: Arc<Self>, state: Arc<State>) {
        // Check as soon as there is a leader: the member's readiness waits for it.
        let _led = self.node.leadership.subscribe().wait_for(|now| now.leader.is_some()).await.is_ok();
        let mut ticks = Ticker::every(CHECK_INTERVAL, &self.node.stop);
        while ticks.next().await {
            let leadership = self.node.leadership.borrow().clone();
            if leadership.leader.is_none() {
                continue;
            }
            let members = self.node.membership();
            if leadership.is_leader && state.alarms().is_corrupt(self.node.id) {
                // A corrupt leader sends no snapshots.
                self.try_transfer(&undamaged(&self.node.voter_statuses().await)).await;
            }
            // Empty unless this member is the leader.
            for id in self.ready_learners(&members) {
                match self.change_locally(Change::Promote(id)).await {
                    Ok(()) => tracing::info!(member = %self.node.links.describe(id), "promoted a learner to voter"),
                    Err(error) => {
                        tracing::debug!(member = %self.node.links.describe(id), %error, "failed to promote a learner; will retry")
                    }
                }
            }
            if members.get_node(&self.node.id).is_some_and(|known| !self.is_published(known))
                && let Err(error) = self.change(Change::Update(member_to_wire(self.node.id, &self.own))).await
            {
                tracing::debug!(%error, "failed to publish this member's name and client URLs; will retry");
            }
        }
    }
}
