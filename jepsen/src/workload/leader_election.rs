//! Leader election on a Lease, as in client-go. A candidate acquires a record that has not changed for the lease duration. The holder
//! renews it, and stops leading at the renew deadline.

use super::{RequiredApi, Worker, Workload};
use crate::check::kubernetes::leader_election::{HeldAt, Hold, RENEW, TAKE, YIELD};
use crate::target::{ApiClient, Failure, as_read, version, within};
use async_trait::async_trait;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kube::Api;
use kube::api::PostParams;
use parking_lot::Mutex;
use rand::RngExt;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const LEASE: &str = "leader";
/// client-go's lease duration, renew deadline and retry period, shortened.
const LEASE_DURATION: Duration = Duration::from_secs(3);
const RENEW_DEADLINE: Duration = Duration::from_secs(2);
const RETRY_PERIOD: Duration = Duration::from_millis(400);

static NEXT: AtomicU64 = AtomicU64::new(1);

/// A Lease's resourceVersion, and when a candidate first saw it.
type Observed = (i64, Instant);

/// The `leader-election` workload.
#[derive(Default)]
pub struct LeaderElection {
    seen: Mutex<HashMap<u64, Observed>>,
}

fn holder(lease: &Lease) -> &str {
    lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default()
}

fn transitions(lease: &Lease) -> i32 {
    lease.spec.as_ref().and_then(|spec| spec.lease_transitions).unwrap_or(0)
}

/// The record that `identity` writes over `lease`.
fn record(lease: Option<&Lease>, identity: &str) -> Lease {
    let mut next = lease.cloned().unwrap_or_default();
    next.metadata.name = Some(LEASE.to_owned());
    // Stands in for renewTime: an update that changes nothing produces no new version.
    let renewal = NEXT.fetch_add(1, Ordering::Relaxed).to_string();
    next.metadata.annotations.get_or_insert_default().insert("jepsen.test/renewal".into(), renewal);
    let spec = next.spec.get_or_insert_with(LeaseSpec::default);
    if lease.is_some_and(|lease| holder(lease) != identity) && !identity.is_empty() {
        spec.lease_transitions = Some(spec.lease_transitions.unwrap_or(0) + 1);
    }
    spec.holder_identity = Some(identity.to_owned());
    spec.lease_duration_seconds = i32::try_from(LEASE_DURATION.as_secs()).ok();
    next
}

fn held(lease: &Lease) -> HeldAt {
    HeldAt { version: version(lease), transitions: transitions(lease).into() }
}

async fn write(api: &ApiClient, next: &Lease) -> Result<Lease, Failure> {
    let leases: Api<Lease> = api.of();
    match next.metadata.resource_version {
        Some(_) => within(leases.replace(LEASE, &PostParams::default(), next)).await,
        None => within(leases.create(&PostParams::default(), next)).await,
    }
}

impl LeaderElection {
    /// The record, if it can be acquired: it has no holder, or was not renewed for the lease duration.
    async fn free(&self, worker: &mut Worker) -> Option<Option<Lease>> {
        let mut found = None;
        let looked = worker.perform_api("look-at-lease", &LEASE, async |api| {
            found = as_read(within(api.of::<Lease>().get_opt(LEASE)).await)?;
            Ok(found.as_ref().map(held))
        });
        looked.await?;
        let Some(lease) = &found else { return Some(None) };
        let mut seen = self.seen.lock();
        // Count from the response, which is never earlier than the write.
        let (known, since) = seen.entry(worker.number).or_insert((0, Instant::now()));
        if *known != version(lease) {
            (*known, *since) = (version(lease), Instant::now());
        }
        (holder(lease).is_empty() || since.elapsed() > LEASE_DURATION).then_some(found)
    }

    /// Renews the Lease a random number of times, or until the renew deadline passes.
    async fn lead(&self, worker: &mut Worker, mut lease: Lease, hold: &Hold, mut until: Instant) {
        for _ in 0..worker.rng.random_range(0..8) {
            tokio::time::sleep(RETRY_PERIOD).await;
            if Instant::now() > until {
                return;
            }
            let (next, asked) = (record(Some(&lease), &hold.holder), Instant::now());
            let mut renewed = None;
            let renew = worker.perform_api(RENEW, hold, async |api| {
                let made = write(api, &next).await?;
                let at = held(&made);
                renewed = Some(made);
                Ok(at)
            });
            if renew.await.is_none() {
                // Like client-go, read the record again and retry until the deadline.
                let Some(found) = self.own(worker, hold).await else { continue };
                lease = found;
                continue;
            }
            until = asked + RENEW_DEADLINE;
            lease = renewed.unwrap_or(lease);
        }
        if Instant::now() < until && worker.rng.random_bool(0.5) {
            let next = record(Some(&lease), "");
            worker.perform_api(YIELD, hold, async |api| write(api, &next).await.map(|made| held(&made))).await;
        }
    }

    /// The record, if it is still this holder's.
    async fn own(&self, worker: &mut Worker, hold: &Hold) -> Option<Lease> {
        let mut found = None;
        let looked = worker.perform_api("look-at-lease", &LEASE, async |api| {
            found = as_read(within(api.of::<Lease>().get_opt(LEASE)).await)?;
            Ok(found.as_ref().map(held))
        });
        looked.await?;
        found.filter(|lease| holder(lease) == hold.holder)
    }
}

#[async_trait]
impl Workload for LeaderElection {
    fn name(&self) -> &'static str {
        "leader-election"
    }

    fn needs(&self) -> RequiredApi {
        RequiredApi::Api
    }

    async fn prepare(&self, _actor: &mut Worker) -> anyhow::Result<()> {
        self.seen.lock().clear();
        Ok(())
    }

    async fn step(&self, worker: &mut Worker) {
        let Some(lease) = self.free(worker).await else {
            return tokio::time::sleep(RETRY_PERIOD / 4).await;
        };
        let identity = format!("p{}-{}", worker.number, NEXT.fetch_add(1, Ordering::Relaxed));
        let hold = Hold { lease: LEASE.into(), holder: identity, seconds: RENEW_DEADLINE.as_secs_f64() };
        let (next, asked) = (record(lease.as_ref(), &hold.holder), Instant::now());
        let mut taken = None;
        let take = worker.perform_api(TAKE, &hold, async |api| {
            let made = write(api, &next).await?;
            let at = held(&made);
            taken = Some(made);
            Ok(at)
        });
        if take.await.is_some()
            && let Some(lease) = taken
        {
            self.lead(worker, lease, &hold, asked + RENEW_DEADLINE).await;
        }
    }
}
