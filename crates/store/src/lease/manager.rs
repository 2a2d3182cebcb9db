//! Lease operations that need the leader: renewal, expiry, and checkpoints of the remaining TTL.

use crate::error::{Error, Result};
use crate::lease::lessor::{Lessor, Renewal};
use crate::raft::node::RaftNode;
use crate::runtime::host;
use crate::runtime::mutation::{Mutation, active};
use crate::runtime::ticker::Ticker;
use crate::transport::link::Lane;
use crate::types::command;
use crate::write::proposer::Proposer;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tricorn_mvcc::Lease;
use tricorn_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest};
use tricorn_proto::peer;
use tricorn_proto::peer::command::Op;

/// The interval between checks for expired leases.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);
/// Expiries proposed in one check.
const MAX_REVOKES_PER_TICK: usize = 256;
/// Checkpoints written in one check.
const MAX_CHECKPOINTS_PER_TICK: usize = 1000;

/// Renews, expires and checkpoints the leases of one member.
pub(crate) struct LeaseManager {
    node: Arc<RaftNode>,
    proposer: Arc<Proposer>,
    pub lessor: Arc<Lessor>,
    /// Held exclusively while checkpoints are written, and shared by renewals that clear one.
    checkpointing: tokio::sync::RwLock<()>,
}

impl LeaseManager {
    pub fn new(node: Arc<RaftNode>, proposer: Arc<Proposer>, lessor: Arc<Lessor>) -> Self {
        Self { node, proposer, lessor, checkpointing: tokio::sync::RwLock::default() }
    }

    /// Checkpoints and expires leases while this member is the leader.
    pub async fn drive(self: Arc<Self>) {
        let mut ticks = Ticker::every(EXPIRY_INTERVAL, &self.node.stop);
        while ticks.next().await {
            let leadership = self.node.leadership.borrow().clone();
            if !leadership.is_leader {
                continue;
            }
            self.checkpoint(leadership.term).await;
            // The checkpoint may have waited for a quorum, and no client could renew meanwhile.
            if *self.node.leadership.borrow() != leadership || !self.node.has_recent_quorum() {
                continue;
            }
            let expiries =
                self.lessor.take_expired(MAX_REVOKES_PER_TICK).into_iter().map(|lease| self.revoke_expired(lease, leadership.term));
            futures::future::join_all(expiries).await;
        }
    }

    async fn revoke_expired(&self, lease: Lease, term: u64) {
        let revoke = command(Op::LeaseRevoke(LeaseRevokeRequest { id: lease.id }), Some(term));
        match self.proposer.propose(&peer::Command { grants: vec![lease.grant_index], ..revoke }).await {
            Ok(_) => self.node.counters.expired_leases.add(1),
            Err(Error::Refused(tricorn_mvcc::Error::LeaseNotFound)) => {}
            Err(error) => {
                tracing::debug!(lease = %format_args!("{:x}", lease.id), %error, "failed to revoke an expired lease; will retry");
                self.lessor.retry(lease, !matches!(error, Error::Refused(_) | Error::TooManyRequests));
            }
        }
    }

    /// Writes the checkpoints that are due. A concurrent renewal waits, because clearing a checkpoint must follow it in the log.
    async fn checkpoint(&self, term: u64) {
        let _order = self.checkpointing.write().await;
        let checkpoints = self.lessor.checkpoints(MAX_CHECKPOINTS_PER_TICK);
        if checkpoints.is_empty() {
            return;
        }
        if let Err(error) = self.write_checkpoints(&checkpoints, term).await {
            tracing::debug!(%error, "failed to write lease checkpoints");
        }
        self.lessor.checkpoints_written();
    }

    async fn write_checkpoints(&self, leases: &[Lease], term: u64) -> Result<()> {
        let (checkpoints, grants) =
            leases.iter().map(|lease| (LeaseCheckpoint { id: lease.id, remaining_ttl: lease.remaining }, lease.grant_index)).unzip();
        let request = command(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }), Some(term));
        self.proposer.propose(&peer::Command { grants, ..request }).await.map(drop)
    }

    /// Renews a lease on the leader and returns its TTL, or 0 if there is none. Its checkpoint is cleared before the client gets a
    /// response.
    pub async fn renew_locally(self: &Arc<Self>, id: i64) -> Result<i64> {
        let mut has_cleared = false;
        // Renew again after clearing a checkpoint: the client counts the TTL from the response.
        loop {
            let leadership = self.node.leadership.borrow().clone();
            if !self.node.has_leader_lease(&leadership) && !active(Mutation::DeposedRenews) {
                return Err(Error::NotLeader);
            }
            match self.lessor.renew(id) {
                Renewal::Renewed { lease, checkpointed } if !checkpointed || active(Mutation::MarkNotCleared) => {
                    self.node.counters.renewed_leases.add(1);
                    return Ok(lease.granted);
                }
                Renewal::Renewed { lease, .. } if !std::mem::replace(&mut has_cleared, true) => {
                    self.clear_checkpoint(lease, leadership.term).await?
                }
                Renewal::Gone => return Ok(0),
                // Make the caller retry: a client told that the lease is gone must find its keys gone, and it may survive under the next
                // leader.
                Renewal::Ending | Renewal::Renewed { .. } => return Err(Error::NotLeader),
            }
        }
    }

    /// `NotLeader` makes the caller retry, also under backpressure: an error would end the keep-alive stream, with all of its leases.
    async fn clear_checkpoint(self: &Arc<Self>, lease: Lease, term: u64) -> Result<()> {
        // On a task: a stream whose client does not read is not polled, and no lease could expire while it held the lock.
        let leases = self.clone();
        let clearing = host::spawn(async move {
            let _order = leases.checkpointing.read().await;
            leases.write_checkpoints(&[Lease { remaining: 0, ..lease }], term).await
        });
        match AbortOnDropHandle::new(clearing).await.unwrap_or(Err(Error::Stopped)) {
            Err(
                Error::Fenced { .. } | Error::Refused(tricorn_mvcc::Error::Fenced { .. }) | Error::LeaderChanged | Error::TooManyRequests,
            ) => Err(Error::NotLeader),
            cleared => cleared,
        }
    }

    /// Renews a lease on the leader, wherever that is. Returns its TTL, or 0 if there is none.
    pub async fn renew(self: &Arc<Self>, id: i64) -> Result<i64> {
        let deadline = self.node.deadline();
        let mut leadership = self.node.leadership.subscribe();
        loop {
            let leader = leadership.borrow_and_update().leader;
            match leader {
                Some(leader) if leader == self.node.id => match self.renew_locally(id).await {
                    Err(Error::NotLeader) => {}
                    renewed => return renewed,
                },
                Some(leader) => {
                    let within = deadline.saturating_duration_since(Instant::now()).min(self.node.election_timeout * 2);
                    let response = match self.node.links.get(leader, Lane::Control) {
                        Ok(link) => link.keep_alive(id, within).await,
                        Err(error) => Err(error),
                    };
                    if let Ok(reply) = response {
                        match reply.failure.as_ref().map(Error::from_failure) {
                            None => return Ok(reply.granted),
                            Some(Error::NotLeader) => {}
                            Some(error) => return Err(error),
                        }
                    }
                }
                None => {}
            }
            self.node.await_leader(&mut leadership, deadline).await?;
        }
    }

    /// The granted and remaining TTL according to the leader; `None` if there is no such lease.
    pub async fn lease_time(&self, id: i64) -> Result<Option<(i64, i64)>> {
        let deadline = self.node.deadline();
        let mut leadership = self.node.leadership.subscribe();
        loop {
            let now = leadership.borrow_and_update().clone();
            match now.leader {
                Some(leader) if leader == self.node.id && self.node.has_leader_lease(&now) => return Ok(self.lessor.time_left(id)),
                Some(leader) if leader != self.node.id => {
                    let within = deadline.saturating_duration_since(Instant::now()).min(self.node.election_timeout * 2);
                    let response = match self.node.links.get(leader, Lane::Control) {
                        Ok(link) => link.time_left(id, within).await,
                        Err(error) => Err(error),
                    };
                    if let Ok(reply) = response
                        && reply.failure.is_none()
                    {
                        return Ok((reply.granted > 0).then_some((reply.granted, reply.remaining)));
                    }
                }
                _ => {}
            }
            self.node.await_leader(&mut leadership, deadline).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::store::fixtures::single_member;
    use futures::FutureExt;
    use std::sync::atomic::Ordering;
    use tricorn_mvcc::LeaseChange;
    use tricorn_proto::etcdserverpb::LeaseGrantRequest;

    #[tokio::test]
    async fn an_unpolled_renewal_does_not_block_other_expiries() {
        let store = single_member().await;
        let grant = |id, ttl| store.lease_grant(LeaseGrantRequest { id, ttl });
        grant(1, 600).await.unwrap();
        let lessor = &store.inner.leases.lessor;
        let Renewal::Renewed { lease, .. } = lessor.renew(1) else { panic!("it has just been granted") };
        lessor.changed(&[LeaseChange::Checkpointed(Lease { remaining: 500, ..lease })]);
        let mut left_alone = Box::pin(store.lease_keep_alive(1));
        assert!(left_alone.as_mut().now_or_never().is_none());
        grant(2, 1).await.unwrap();
        let mut applied = store.inner.state.applied.subscribe();
        let ended = tokio::time::timeout(Duration::from_secs(30), applied.wait_for(|_| lessor.ids() == [1])).await.is_ok();
        assert!(ended);
        drop(left_alone);
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_renewal_survives_backpressure_and_counts_from_its_response() {
        let store = single_member().await;
        store.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        let (leases, proposer) = (&store.inner.leases, &store.inner.proposer);
        let Renewal::Renewed { lease, .. } = leases.lessor.renew(1) else { panic!("it has just been granted") };
        leases.lessor.changed(&[LeaseChange::Checkpointed(Lease { remaining: 500, ..lease })]);
        let all_permits = proposer.permits.acquire_many(crate::Timing::default().max_proposals.try_into().unwrap()).await.unwrap();
        assert!(matches!(leases.renew_locally(1).await, Err(Error::NotLeader)));
        drop(all_permits);
        let mut renewal = Box::pin(leases.renew_locally(1));
        assert!(renewal.as_mut().now_or_never().is_none());
        // As if the write had taken most of its time.
        leases.lessor.changed(&[LeaseChange::Granted(Lease { granted: 100, ..lease })]);
        assert_eq!(renewal.await.unwrap(), 600);
        assert!(leases.lessor.time_left(1).unwrap().1 > 500);
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_leader_that_has_transferred_leadership_reports_no_ttl() {
        let store = single_member().await;
        store.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        let node = store.node();
        node.transferred_term.store(node.term(), Ordering::SeqCst);
        // The next leader may have granted it.
        assert!(store.inner.leases.lease_time(2).now_or_never().is_none() && store.handler().time_left(2).failure.is_some());
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_lease_is_not_reported_gone_before_it_is_revoked() {
        let store = single_member().await;
        store.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        let lessor = &store.inner.leases.lessor;
        let Renewal::Renewed { lease, .. } = lessor.renew(1) else { panic!("it has just been granted") };
        // Expire it here, in place of the member's own task.
        lessor.changed(&[LeaseChange::Granted(Lease { granted: 0, ..lease })]);
        assert_eq!(lessor.take_expired(1).len(), 1);
        let mut renewal = Box::pin(store.lease_keep_alive(1));
        assert!(renewal.as_mut().now_or_never().is_none());
        store.lease_revoke(1).await.unwrap();
        assert_eq!(renewal.await.unwrap().ttl, 0);
        store.shutdown().await.unwrap();
    }
}
