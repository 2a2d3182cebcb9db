//! Store leases for objects with a TTL. Objects that are written within the same minute share a lease, so that a burst of Events does not cause
//! a burst of lease grants.

use crate::error::store_error;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
use tricorn_store::Error;

/// A lease is reused for this long, or for a fifth of the TTL if that is shorter. It is granted for that much longer than the TTL, so that no
/// object expires early.
const REUSE_DURATION: Duration = Duration::from_secs(60);
/// The same limit as kube-apiserver's. All objects of a lease are deleted in one revision, which must fit into the watch cache's ring buffer.
const MAX_WRITES_PER_LEASE: usize = 1000;

/// Grants and reuses leases. The lock is held during a grant.
#[derive(Debug, Default)]
pub(crate) struct LeaseManager(Mutex<LeaseState>);

#[derive(Debug, Default)]
struct LeaseState {
    /// The lease in use for each TTL.
    shared: HashMap<Duration, SharedLease>,
    /// The time and error of the last failed grant.
    failed: Option<(Instant, Status)>,
}

#[derive(Debug)]
struct SharedLease {
    id: i64,
    granted: Instant,
    writes: usize,
}

impl LeaseManager {
    /// Returns a lease with at least `time_to_live` left.
    ///
    /// Callers that waited for a failed grant get its error. Otherwise, without a leader, each would wait for its own timeout in turn.
    pub(crate) async fn get<F>(&self, time_to_live: Duration, grant: impl FnOnce(LeaseGrantRequest) -> F) -> Result<i64, Status>
    where
        F: Future<Output = Result<LeaseGrantResponse, Error>>,
    {
        let (reuse_for, called_at) = (REUSE_DURATION.min(time_to_live / 5), Instant::now());
        let mut state = self.0.lock().await;
        let is_reusable = |lease: &&mut SharedLease| lease.granted.elapsed() < reuse_for && lease.writes < MAX_WRITES_PER_LEASE;
        if let Some(lease) = state.shared.get_mut(&time_to_live).filter(is_reusable) {
            lease.writes += 1;
            return Ok(lease.id);
        }
        if let Some((_, error)) = state.failed.as_ref().filter(|(at, _)| *at > called_at) {
            return Err(error.clone());
        }
        let seconds = i64::try_from((time_to_live + reuse_for).as_secs()).unwrap_or(i64::MAX);
        let response =
            grant(LeaseGrantRequest { ttl: seconds, id: 0 }).await.map_err(|error| store_error("grant a lease for", "events", &error));
        let id = response.inspect_err(|error| state.failed = Some((Instant::now(), error.clone())))?.id;
        state.shared.insert(time_to_live, SharedLease { id, granted: Instant::now(), writes: 1 });
        Ok(id)
    }

    /// Stops reusing a lease that the store no longer has.
    pub(crate) async fn invalidate(&self, id: i64) {
        self.0.lock().await.shared.retain(|_, lease| lease.id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_share_a_failed_grant_and_the_next_call_retries() {
        const REQUEST: Duration = Duration::from_secs(7);
        let (leases, hour, start) = (LeaseManager::default(), Duration::from_hours(1), Instant::now());
        let without_leader = async |_| {
            tokio::time::sleep(REQUEST).await;
            Err(Error::NoLeader)
        };
        let all = futures::future::join_all((0..10).map(|_| leases.get(hour, without_leader))).await;
        assert!(all.iter().all(|response| response.as_ref().is_err_and(|error| error.code() == 503)), "{all:?}");
        assert_eq!(start.elapsed(), REQUEST);
        assert_eq!(leases.get(hour, async |_| Ok(LeaseGrantResponse { id: 5, ..LeaseGrantResponse::default() })).await, Ok(5));
    }
}
