//! Leases for objects that vanish by themselves. Objects written within the same minute share one, so that a storm of Events does not become
//! a storm of leases.

use crate::error::store_error;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
use tricorn_store::Error;

/// A lease is handed out for this long, or for a fifth of its time if that is shorter; it lives that much longer than asked, so that no object
/// vanishes early.
const SHARED_FOR: Duration = Duration::from_secs(60);
/// And for so many writes, as upstream's: all its objects go in one revision, which must fit into a cache's ring.
const SHARED_BY: usize = 1000;

/// Locked while one is granted.
#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// The lease that is handed out, by the time that it is for.
    shared: HashMap<Duration, Shared>,
    /// When a grant has last failed, and how.
    failed: Option<(Instant, Status)>,
}

#[derive(Debug)]
struct Shared {
    id: i64,
    granted: Instant,
    writes: usize,
}

impl Leases {
    /// A lease with at least `time_to_live` left. Who has waited for a grant that fails, fails with it: without a leader each would wait out its own.
    pub(crate) async fn get<F>(&self, time_to_live: Duration, grant: impl FnOnce(LeaseGrantRequest) -> F) -> Result<i64, Status>
    where
        F: Future<Output = Result<LeaseGrantResponse, Error>>,
    {
        let (shared_for, came) = (SHARED_FOR.min(time_to_live / 5), Instant::now());
        let mut known = self.0.lock().await;
        let has_room = |lease: &&mut Shared| lease.granted.elapsed() < shared_for && lease.writes < SHARED_BY;
        if let Some(lease) = known.shared.get_mut(&time_to_live).filter(has_room) {
            lease.writes += 1;
            return Ok(lease.id);
        }
        if let Some((_, refusal)) = known.failed.as_ref().filter(|(at, _)| *at > came) {
            return Err(refusal.clone());
        }
        let seconds = i64::try_from((time_to_live + shared_for).as_secs()).unwrap_or(i64::MAX);
        let answer =
            grant(LeaseGrantRequest { ttl: seconds, id: 0 }).await.map_err(|error| store_error("grant a lease for", "events", &error));
        let id = answer.inspect_err(|refusal| known.failed = Some((Instant::now(), refusal.clone())))?.id;
        known.shared.insert(time_to_live, Shared { id, granted: Instant::now(), writes: 1 });
        Ok(id)
    }

    /// The lease turned out to be gone: the next one asks anew.
    pub(crate) async fn forget(&self, id: i64) {
        self.0.lock().await.shared.retain(|_, lease| lease.id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_who_wait_for_a_grant_fail_with_it_and_the_next_asks_anew() {
        const REQUEST: Duration = Duration::from_secs(7);
        let (leases, hour, began) = (Leases::default(), Duration::from_hours(1), Instant::now());
        let without_leader = async |_| {
            tokio::time::sleep(REQUEST).await;
            Err(Error::NoLeader)
        };
        let all = futures::future::join_all((0..10).map(|_| leases.get(hour, without_leader))).await;
        assert!(all.iter().all(|answer| answer.as_ref().is_err_and(|refusal| refusal.code() == 503)), "{all:?}");
        assert_eq!(began.elapsed(), REQUEST);
        assert_eq!(leases.get(hour, async |_| Ok(LeaseGrantResponse { id: 5, ..LeaseGrantResponse::default() })).await, Ok(5));
    }
}
