//! Leases: what clients ask of them, and what needs the leader: renewals, expiry, and writing down what is left.

use crate::error::{Error, Result};
use crate::host;
use crate::leadership::Leadership;
use crate::lessor::Renewal;
use crate::link::Lane;
use crate::members::is_quorum;
use crate::mutation::{Mutation, active};
use crate::node::Node;
use crate::start;
use crate::store::{Store, complete, unexpected};
use crate::ticks::Ticks;
use openraft::Instant as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tricorn_mvcc::{Access, Lease, Reader};
use tricorn_proto::etcdserverpb::{
    LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// Between two looks for leases whose time is up.
const PERIOD: Duration = Duration::from_millis(250);
/// Ends proposed at one look.
const ENDS: usize = 256;
/// Leases written down at one look.
const MARKS: usize = 1000;
/// The shortest time to live, as etcd has it with its usual election timeout.
const LEAST_SECONDS: f64 = 2.0;

pub(crate) fn command(op: Op, fence: Option<u64>) -> peer::Command {
    peer::Command { time_ms: host::wall_ms(), fence, op: Some(op), ..peer::Command::default() }
}

/// An encoded command that changes nothing, and that every release knows.
pub(crate) fn nothing() -> bytes::Bytes {
    prost::Message::encode_to_vec(&command(Op::LeaseCheckpoint(LeaseCheckpointRequest::default()), None)).into()
}

/// Ends leases while this member leads.
pub(crate) async fn drive(node: Arc<Node>) {
    let mut ticks = Ticks::every(PERIOD, &node.stop);
    while ticks.next().await {
        let leadership = node.leadership.borrow().clone();
        if !leadership.is_leader {
            continue;
        }
        node.mark(leadership.term).await;
        // That may have waited for a quorum, and nobody could renew meanwhile.
        if *node.leadership.borrow() != leadership || !node.heard_of_lately() {
            continue;
        }
        let ends = node.state.lessor.take_expired(ENDS).into_iter().map(|lease| node.end_lease(lease, leadership.term));
        futures::future::join_all(ends).await;
    }
}

impl Store {
    /// Makes a lease. The time to live is raised to one and a half election timeouts, and to two seconds.
    pub async fn lease_grant(&self, mut request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
        self.node().admit_growth(&Op::LeaseGrant(request)).await?;
        let least = self.node().election_timeout.mul_f64(1.5).as_secs_f64().ceil().max(LEAST_SECONDS);
        if request.ttl <= 9_000_000_000 {
            // A handful of seconds: exact in any number.
            #[allow(clippy::cast_possible_truncation)]
            let least = least as i64;
            request.ttl = request.ttl.max(least);
        }
        let chosen = request.id == 0;
        loop {
            if chosen {
                request.id = i64::try_from(start::random_id() >> 1).unwrap_or(1).max(1);
            }
            match self.node().propose(&self.command(Op::LeaseGrant(request), None).await?).await {
                Err(Error::Refused(tricorn_mvcc::Error::LeaseExists)) if chosen => {}
                Ok(Reply::LeaseGrant(mut response)) => return complete!(self, response),
                Ok(_) => return unexpected(),
                Err(error) => return Err(error),
            }
        }
    }

    /// Ends a lease and deletes its keys.
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse> {
        match self.node().propose(&self.command(Op::LeaseRevoke(LeaseRevokeRequest { id }), None).await?).await? {
            Reply::LeaseRevoke(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// Renews a lease; its time to live is 0 in the answer when there is no such lease.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<LeaseKeepAliveResponse> {
        if !self.is_free() {
            self.read(move |reader, access| access.write_lease(reader, id)).await?;
        }
        let ttl = self.node().renew(id).await?;
        Ok(LeaseKeepAliveResponse { header: Some(self.header()), id, ttl })
    }

    /// What is left of a lease, and which keys hang on it; a time to live of -1 when there is no such lease.
    pub async fn lease_time_to_live(&self, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse> {
        let id = request.id;
        self.require_user().await?;
        let Some((granted_ttl, ttl)) = self.node().lease_time(id).await? else {
            return Ok(LeaseTimeToLiveResponse { header: Some(self.header()), id, ttl: -1, ..LeaseTimeToLiveResponse::default() });
        };
        let keys = if request.keys {
            self.node().read_barrier().await?;
            let read = move |reader: &Reader<'_>, access: &Access| {
                access.read_lease(reader, id)?;
                reader.lease_keys(id)
            };
            self.scan(read).await?
        } else {
            Vec::new()
        };
        Ok(LeaseTimeToLiveResponse { header: Some(self.header()), id, ttl, granted_ttl, keys })
    }

    /// All leases.
    pub async fn leases(&self) -> Result<LeaseLeasesResponse> {
        self.node().read_barrier().await?;
        if !self.is_free() {
            let read = |reader: &Reader<'_>, access: &Access| {
                access.named()?;
                if access.root().is_ok() {
                    return Ok(());
                }
                reader.leases()?.iter().try_for_each(|lease| access.read_lease(reader, lease.id))
            };
            self.scan(read).await?;
        }
        let leases = self.node().state.lessor.ids().into_iter().map(|id| LeaseStatus { id }).collect();
        Ok(LeaseLeasesResponse { header: Some(self.header()), leases })
    }
}

impl Node {
    async fn end_lease(&self, lease: Lease, term: u64) {
        let revoke = command(Op::LeaseRevoke(LeaseRevokeRequest { id: lease.id }), Some(term));
        match self.propose(&peer::Command { grants: vec![lease.grant], ..revoke }).await {
            Ok(_) => self.counters.expired_leases.add(1),
            Err(Error::Refused(tricorn_mvcc::Error::LeaseNotFound)) => {}
            Err(error) => {
                tracing::debug!(lease = lease.id, %error, "an expired lease could not be ended yet");
                self.state.lessor.retry(lease, !matches!(error, Error::Refused(_) | Error::TooManyRequests));
            }
        }
    }

    /// Writes down what is left of leases. A renewal that comes meanwhile waits: what clears a mark must stand behind it in the log.
    async fn mark(&self, term: u64) {
        let _order = self.marking.write().await;
        let marks = self.state.lessor.marks(MARKS);
        if marks.is_empty() {
            return;
        }
        if let Err(error) = self.write_marks(&marks, term).await {
            tracing::debug!(%error, "what is left of leases could not be written down");
        }
        self.state.lessor.marks_written();
    }

    async fn write_marks(&self, leases: &[Lease], term: u64) -> Result<()> {
        let (checkpoints, grants) =
            leases.iter().map(|lease| (LeaseCheckpoint { id: lease.id, remaining_ttl: lease.remaining }, lease.grant)).unzip();
        let marks = command(Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }), Some(term));
        self.propose(&peer::Command { grants, ..marks }).await.map(drop)
    }

    /// Renews a lease on the leader: its seconds, or 0 if there is none. What was written down of its end is cleared before anybody hears of the renewal.
    pub async fn renew_here(self: &Arc<Self>, id: i64) -> Result<i64> {
        let mut has_cleared = false;
        // Once more behind a write: the client counts from the answer.
        loop {
            let leadership = self.leadership.borrow().clone();
            if !self.keeps_time(&leadership) && !active(Mutation::DeposedRenews) {
                return Err(Error::NotLeader);
            }
            match self.state.lessor.renew(id) {
                Renewal::Renewed { lease, marked } if !marked || active(Mutation::MarkNotCleared) => {
                    self.counters.renewed_leases.add(1);
                    return Ok(lease.granted);
                }
                Renewal::Renewed { lease, .. } if !std::mem::replace(&mut has_cleared, true) => {
                    self.clear_mark(lease, leadership.term).await?
                }
                Renewal::Gone => return Ok(0),
                // It is asked for again: who is told that it is gone must find its keys gone, and under the next leader it may live on.
                Renewal::Ending | Renewal::Renewed { .. } => return Err(Error::NotLeader),
            }
        }
    }

    /// `NotLeader` has the renewal tried again, also where writes are too many: to refuse it would end a stream, with all its leases.
    async fn clear_mark(self: &Arc<Self>, lease: Lease, term: u64) -> Result<()> {
        // By a task: a stream whose client does not read is not polled, and no lease would end while it held the lock.
        let node = self.clone();
        let clearing = host::spawn(async move {
            let _order = node.marking.read().await;
            node.write_marks(&[Lease { remaining: 0, ..lease }], term).await
        });
        match AbortOnDropHandle::new(clearing).await.unwrap_or(Err(Error::Stopped)) {
            Err(
                Error::Fenced { .. } | Error::Refused(tricorn_mvcc::Error::Fenced { .. }) | Error::LeaderChanged | Error::TooManyRequests,
            ) => Err(Error::NotLeader),
            cleared => cleared,
        }
    }

    /// Whether what this member knows of leases is true: it leads, and no other can yet.
    pub fn keeps_time(&self, now: &Leadership) -> bool {
        now.is_leader && self.heard_of_lately() && self.handed_over.load(Ordering::SeqCst) != now.term
    }

    /// Whether a quorum has confirmed this leader, each within its election timeout, and so elects no other yet: a deposed one must not renew.
    fn heard_of_lately(&self) -> bool {
        if self.is_only_voter() {
            return true;
        }
        let Ok(leader) = self.raft.as_leader() else { return false };
        if leader.last_quorum_acked().is_some_and(|acked| acked.elapsed() < self.shortest_election_timeout(|_| true)) {
            return true;
        }
        // One whose timeout is too short for its distance must not cost all clients their leases.
        let mut loyal = self.followers();
        loyal.retain(|one| one.silent < self.shortest_election_timeout(|id| id == one.id));
        is_quorum(self.membership().membership().get_joint_config(), |voter| voter == self.id || loyal.iter().any(|one| one.id == voter))
    }

    /// Renews a lease wherever the leader is: its seconds, or 0 if there is none.
    pub async fn renew(self: &Arc<Self>, id: i64) -> Result<i64> {
        let deadline = self.deadline();
        let mut leadership = self.leadership.subscribe();
        loop {
            let leader = leadership.borrow_and_update().leader;
            match leader {
                Some(leader) if leader == self.id => match self.renew_here(id).await {
                    Err(Error::NotLeader) => {}
                    renewed => return renewed,
                },
                Some(leader) => {
                    let within = deadline.saturating_duration_since(Instant::now()).min(self.election_timeout * 2);
                    let asked = match self.links.get(leader, Lane::Control) {
                        Ok(link) => link.keep_alive(id, within).await,
                        Err(error) => Err(error),
                    };
                    if let Ok(reply) = asked {
                        match reply.failure.as_ref().map(Error::from_failure) {
                            None => return Ok(reply.granted),
                            Some(Error::NotLeader) => {}
                            Some(error) => return Err(error),
                        }
                    }
                }
                None => {}
            }
            self.await_leader(&mut leadership, deadline).await?;
        }
    }

    /// Granted and remaining seconds, as the leader counts them; none when there is no such lease.
    pub async fn lease_time(&self, id: i64) -> Result<Option<(i64, i64)>> {
        let deadline = self.deadline();
        let mut leadership = self.leadership.subscribe();
        loop {
            let now = leadership.borrow_and_update().clone();
            match now.leader {
                Some(leader) if leader == self.id && self.keeps_time(&now) => return Ok(self.state.lessor.time_left(id)),
                Some(leader) if leader != self.id => {
                    let within = deadline.saturating_duration_since(Instant::now()).min(self.election_timeout * 2);
                    let asked = match self.links.get(leader, Lane::Control) {
                        Ok(link) => link.time_left(id, within).await,
                        Err(error) => Err(error),
                    };
                    if let Ok(reply) = asked
                        && reply.failure.is_none()
                    {
                        return Ok((reply.granted > 0).then_some((reply.granted, reply.remaining)));
                    }
                }
                _ => {}
            }
            self.await_leader(&mut leadership, deadline).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::alone;
    use futures::FutureExt;
    use tricorn_mvcc::LeaseChange;

    #[tokio::test]
    async fn a_renewal_that_nobody_looks_after_keeps_no_other_lease_from_ending() {
        let store = alone().await;
        let grant = |id, ttl| store.lease_grant(LeaseGrantRequest { id, ttl });
        grant(1, 600).await.unwrap();
        let lessor = &store.node().state.lessor;
        let Renewal::Renewed { lease, .. } = lessor.renew(1) else { panic!("it has just been granted") };
        lessor.changed(&[LeaseChange::Marked(Lease { remaining: 500, ..lease })]);
        let mut left_alone = Box::pin(store.lease_keep_alive(1));
        assert!(left_alone.as_mut().now_or_never().is_none());
        grant(2, 1).await.unwrap();
        let mut applied = store.node().state.applied.subscribe();
        let ended = tokio::time::timeout(Duration::from_secs(30), applied.wait_for(|_| lessor.ids() == [1])).await.is_ok();
        assert!(ended);
        drop(left_alone);
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_renewal_outlasts_too_many_writes_and_counts_from_its_answer() {
        let store = alone().await;
        store.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        let node = store.node();
        let Renewal::Renewed { lease, .. } = node.state.lessor.renew(1) else { panic!("it has just been granted") };
        node.state.lessor.changed(&[LeaseChange::Marked(Lease { remaining: 500, ..lease })]);
        let crowd = node.permits.acquire_many(node.max_proposals.try_into().unwrap()).await.unwrap();
        assert!(matches!(node.renew_here(1).await, Err(Error::NotLeader)));
        drop(crowd);
        let mut renewal = Box::pin(node.renew_here(1));
        assert!(renewal.as_mut().now_or_never().is_none());
        // As if the write had taken most of its time.
        node.state.lessor.changed(&[LeaseChange::Granted(Lease { granted: 100, ..lease })]);
        assert_eq!(renewal.await.unwrap(), 600);
        assert!(node.state.lessor.time_left(1).unwrap().1 > 500);
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn who_has_handed_over_says_nothing_of_leases() {
        let store = alone().await;
        store.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        let node = store.node();
        node.handed_over.store(node.term(), Ordering::SeqCst);
        // The next leader may have granted it.
        assert!(node.lease_time(2).now_or_never().is_none() && store.handler().time_left(2).failure.is_some());
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn nobody_is_told_that_a_lease_is_gone_before_it_is() {
        let store = alone().await;
        store.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        let lessor = &store.node().state.lessor;
        let Renewal::Renewed { lease, .. } = lessor.renew(1) else { panic!("it has just been granted") };
        // Its time is up, and its end is taken up here in the place of the member's own task.
        lessor.changed(&[LeaseChange::Granted(Lease { granted: 0, ..lease })]);
        assert_eq!(lessor.take_expired(1).len(), 1);
        let mut renewal = Box::pin(store.lease_keep_alive(1));
        assert!(renewal.as_mut().now_or_never().is_none());
        store.lease_revoke(1).await.unwrap();
        assert_eq!(renewal.await.unwrap().ttl, 0);
        store.shutdown().await.unwrap();
    }
}
