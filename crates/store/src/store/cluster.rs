//! The cluster API: listing and changing members, and leadership transfer.

use crate::error::{Error, Result};
use crate::runtime::host;
use crate::store::Store;
use crate::transport::peers::Peer;
use crate::types::members::{MemberInfo, check_urls, list, random_id};
use crate::types::{Member, StoredMembers, member_to_wire};
use openraft::async_runtime::WatchReceiver;
use std::collections::BTreeMap;
use std::time::Duration;
use tricorn_proto::peer::change_request::Change;

/// How long a stopping leader waits for its successor. Supervisors kill after ten seconds.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(3);

impl Store {
    /// Lists the members. With `linearizable`, the list was committed at some moment during the call. Without, it is the latest in this
    /// member's log, and may still be truncated.
    pub async fn members(&self, linearizable: bool) -> Result<Vec<MemberInfo>> {
        self.require_user().await?;
        if !linearizable {
            return Ok(list(&self.node().membership()));
        }
        self.inner.reads.read_barrier().await?;
        let state = self.inner.state.clone();
        let read = move || state.check_read(state.position().map_err(|error| Error::disk("read the membership", &error)));
        Ok(list(&host::blocking(read).await.map_err(|_| Error::Stopped)??.members))
    }

    /// Adds a member and returns its id; start it with [`crate::Bootstrap::Join`]. It joins as a learner, and is promoted once it has
    /// caught up unless `learner` is set.
    pub async fn member_add(&self, name: String, peer_urls: Vec<String>, client_urls: Vec<String>, learner: bool) -> Result<u64> {
        check_urls(&peer_urls)?;
        self.require_root_of_group().await?;
        let id = random_id();
        let member = Member { name, peer_urls, client_urls, promote: !learner };
        self.inner.members.change(Change::Add(member_to_wire(id, &member))).await?;
        Ok(id)
    }

    /// Removes a member, unless the remaining reachable voters would not be a quorum.
    pub async fn member_remove(&self, id: u64) -> Result<()> {
        self.require_root_of_group().await?;
        self.inner.members.change(Change::Remove(id)).await
    }

    /// Promotes a learner that has caught up.
    pub async fn member_promote(&self, id: u64) -> Result<()> {
        self.require_root_of_group().await?;
        self.inner.members.change(Change::Promote(id)).await
    }

    /// Updates a member's peer URLs.
    pub async fn member_update(&self, id: u64, peer_urls: Vec<String>) -> Result<()> {
        check_urls(&peer_urls)?;
        self.require_root_of_group().await?;
        let member = Member { peer_urls, ..Member::default() };
        self.inner.members.change(Change::Update(member_to_wire(id, &member))).await
    }

    /// Transfers leadership to a voter.
    pub async fn move_leader(&self, id: u64) -> Result<()> {
        self.require_root_of_group().await?;
        self.inner.members.change(Change::Lead(id)).await
    }

    /// Transfers leadership, if this member has it and another can take it. Call it before a shutdown to avoid an election timeout.
    pub async fn step_down(&self) {
        let node = self.node();
        // Raft may have stopped, hence the timeout.
        let leads = node.leadership.borrow().is_leader;
        if leads && tokio::time::timeout(STEP_DOWN_TIMEOUT, self.inner.members.try_transfer(&node.other_voters())).await.is_err() {
            tracing::info!("leadership transfer timed out; the other members will hold an election");
        }
    }

    /// Adds a learner that must be promoted explicitly, unless there are `max_learners` of them. Learners with automatic promotion do not
    /// count. Two concurrent calls may both get the last slot.
    pub async fn learner_add(&self, peer_urls: Vec<String>, max_learners: usize) -> Result<u64> {
        check_urls(&peer_urls)?;
        self.inner.reads.read_barrier().await?;
        self.require_root().await?;
        let members = self.node().membership();
        // No member has the id 0.
        self.inner.members.check_unused(&members, 0, &peer_urls)?;
        if list(&members).iter().filter(|one| one.is_learner && !one.member.promote).count() >= max_learners {
            return Err(Error::TooManyLearners);
        }
        self.member_add(String::new(), peer_urls, Vec::new(), true).await
    }

    /// Whether this member is a learner that must be promoted explicitly; `None` until it appears in its own membership.
    #[must_use]
    pub fn stays_learner(&self) -> Option<bool> {
        let (members, id) = (self.node().membership(), self.node().id);
        let own = members.get_node(&id)?;
        Some(!own.promote && members.voter_ids().all(|voter| voter != id))
    }

    /// Returns once there is a leader, and this member has published its name and URLs, has caught up, and votes unless it is to stay a
    /// learner. Also returns when the member stops.
    pub async fn wait_until_ready(&self) {
        let node = self.node();
        let (mut leadership, mut applied) = (node.leadership.subscribe(), node.applied.subscribe());
        let mut metrics = node.raft.server_metrics();
        let is_ready = |members: &StoredMembers| {
            let votes = members.voter_ids().any(|voter| voter == node.id);
            let is_known =
                members.get_node(&node.id).is_some_and(|known| self.inner.members.is_published(known) && (votes || !known.promote));
            is_known && node.has_applied(members) && node.leadership.borrow().leader.is_some()
        };
        while !is_ready(&node.membership()) {
            tokio::select! {
                biased;
                () = node.stop.cancelled() => return,
                Ok(()) = leadership.changed() => {}
                Ok(()) = applied.changed() => {}
                Ok(()) = metrics.changed() => {}
            }
        }
        let _reads_check_again = self.inner.reads.catch_up_once().await;
    }

    /// What probes have found out about the other members, by id.
    #[must_use]
    pub fn peers(&self) -> BTreeMap<u64, Peer> {
        self.node().links.peers.all()
    }
}
