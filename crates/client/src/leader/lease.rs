//! The Leases `kube-scheduler` and `kube-controller-manager`, which keep a built-in component and upstream's from running together.
//!
//! Among Tricorn's servers Raft decides, so the leader takes a Lease from another server at once. Towards upstream's programs it follows
//! their leader election: they wait while it renews the Lease, and it waits while they do.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use tracing::{debug, info, warn};

use crate::{Objects, RequestError};

const NAMESPACE: &str = "kube-system";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const DURATION_SECONDS: i32 = 30;
/// How often a Lease is read while upstream's program holds it, or after a request has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The lengths of the groups of digits in a UUID.
const UUID_GROUPS: [usize; 5] = [8, 4, 4, 4, 12];

/// The Lease of one component, for one term of leadership.
pub struct ComponentLease {
    objects: Objects,
    name: &'static str,
    server: String,
    election: Election,
    may_run: bool,
    /// The last action, so that each change is logged once.
    logged: Option<Action>,
}

impl ComponentLease {
    /// `name` is that of the Lease and of upstream's program. Unless `is_enabled`, `server` leaves the Lease to that program.
    pub fn new(client: kube::Client, name: &'static str, server: &str, is_enabled: bool) -> Self {
        let election = Election { is_enabled, last_change: None };
        Self { objects: Objects::new(client, name), name, server: server.to_owned(), election, may_run: false, logged: None }
    }

    /// Whether the built-in component may run, as of the last [`sync`](Self::sync).
    pub fn may_run(&self) -> bool {
        self.may_run
    }

    /// Takes, renews or releases the Lease. Returns the time until the next call.
    pub async fn sync(&mut self) -> Duration {
        self.try_sync().await.unwrap_or_else(|error| {
            debug!(lease = self.name, %error, "failed to update the leader's Lease");
            RETRY_INTERVAL
        })
    }

    async fn try_sync(&mut self) -> Result<Duration, RequestError> {
        let existing = self.objects.get::<Lease>(Some(NAMESPACE), self.name).await?;
        let spec = existing.as_ref().and_then(|lease| lease.spec.clone()).unwrap_or_default();
        let action = self.election.decide(&spec, Instant::now());
        self.log(action, holder(&spec));
        self.may_run &= action == Action::Hold;
        match action {
            Action::Leave => {}
            Action::Wait => return Ok(RETRY_INTERVAL),
            Action::Release => self.write(existing, LeaseSpec { holder_identity: None, ..spec }).await?,
            Action::Hold => {
                let written = self.write(existing, held_by(&self.server, spec, Timestamp::now())).await;
                // Only a lost race keeps the component off. A webhook or a quota that refuses the Lease must not stop the cluster.
                self.may_run |= !written.as_ref().is_err_and(|error| error.is_conflict() || error.is_already_exists());
                written?;
            }
        }
        Ok(RENEWAL_INTERVAL)
    }

    async fn write(&self, existing: Option<Lease>, spec: LeaseSpec) -> Result<(), RequestError> {
        let spec = Some(spec);
        if let Some(lease) = existing {
            return self.objects.update(&Lease { spec, ..lease }).await.map(drop);
        }
        let metadata = ObjectMeta { name: Some(self.name.to_owned()), namespace: Some(NAMESPACE.to_owned()), ..ObjectMeta::default() };
        self.objects.create(&Lease { metadata, spec }).await.map(drop)
    }

    fn log(&mut self, action: Action, holder: &str) {
        let lease = self.name;
        match (self.logged.replace(action), action) {
            (Some(before), _) if before == action => {}
            (_, Action::Wait) => warn!(
                lease,
                holder,
                "another program holds the Lease, so the built-in component stays off: stop that program, or give every server --disable"
            ),
            (Some(Action::Wait), Action::Hold) => {
                warn!(lease, holder, "the other program's Lease has ended; starting the built-in component")
            }
            (None, Action::Leave | Action::Release) => info!(lease, "the built-in component is disabled; leaving its Lease to upstream's"),
            _ => {}
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Take or renew the Lease, and run the component.
    Hold,
    /// The component is enabled, but upstream's runs.
    Wait,
    /// The component is disabled, and the Lease still names a server.
    Release,
    /// The component is disabled.
    Leave,
}

struct Election {
    is_enabled: bool,
    /// The Lease as it was last read, and since when it has been so. Expiry counts from then, since the holder has another clock.
    last_change: Option<(LeaseSpec, Instant)>,
}

impl Election {
    fn decide(&mut self, spec: &LeaseSpec, now: Instant) -> Action {
        self.last_change.take_if(|(seen, _)| seen != spec);
        let (_, since) = self.last_change.get_or_insert_with(|| (spec.clone(), now));
        let duration = Duration::from_secs(spec.lease_duration_seconds.unwrap_or(0).try_into().unwrap_or(0));
        let is_foreign = is_upstream(holder(spec));
        match self.is_enabled {
            true if is_foreign && now.saturating_duration_since(*since) < duration => Action::Wait,
            true => Action::Hold,
            false if is_foreign || holder(spec).is_empty() => Action::Leave,
            false => Action::Release,
        }
    }
}

fn holder(spec: &LeaseSpec) -> &str {
    spec.holder_identity.as_deref().unwrap_or_default()
}

/// Upstream's programs hold a Lease as `HOST_UUID`, and a server holds it under its name.
fn is_upstream(holder: &str) -> bool {
    holder.rsplit_once('_').is_some_and(|(_, id)| id.split('-').map(str::len).eq(UUID_GROUPS))
}

/// The Lease after `server` has taken or renewed it.
fn held_by(server: &str, spec: LeaseSpec, now: Timestamp) -> LeaseSpec {
    let is_renewal = holder(&spec) == server;
    LeaseSpec {
        holder_identity: Some(server.to_owned()),
        lease_duration_seconds: Some(DURATION_SECONDS),
        acquire_time: spec.acquire_time.clone().filter(|_| is_renewal).or(Some(MicroTime(now))),
        renew_time: Some(MicroTime(now)),
        lease_transitions: Some(spec.lease_transitions.map_or(0, |count| count.saturating_add(i32::from(!is_renewal)))),
        ..spec
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPSTREAM: &str = "host_0b6f6c1e-5b1d-4c57-9a0e-3f2d8c7b6a59";

    fn lease(holder: &str) -> LeaseSpec {
        LeaseSpec { holder_identity: Some(holder.to_owned()), lease_duration_seconds: Some(15), ..LeaseSpec::default() }
    }

    #[test]
    fn only_upstream_holders_are_waited_for_or_left_alone() {
        for (holder, enabled, disabled) in [
            ("", Action::Hold, Action::Leave),
            ("s2", Action::Hold, Action::Release),
            ("old_name", Action::Hold, Action::Release),
            (UPSTREAM, Action::Wait, Action::Leave),
        ] {
            let decide = |is_enabled| Election { is_enabled, last_change: None }.decide(&lease(holder), Instant::now());
            assert_eq!([decide(true), decide(false)], [enabled, disabled], "{holder}");
        }
    }

    #[test]
    fn a_foreign_lease_expires_by_our_clock_after_its_last_renewal() {
        let (mut election, start) = (Election { is_enabled: true, last_change: None }, Instant::now());
        let first = lease(UPSTREAM);
        let renewed = LeaseSpec { renew_time: Some(MicroTime(Timestamp::UNIX_EPOCH)), ..first.clone() };
        let seen = [(&first, 0), (&first, 14), (&renewed, 16), (&renewed, 30), (&renewed, 31)];
        let actions = seen.map(|(spec, seconds)| election.decide(spec, start + Duration::from_secs(seconds)));
        assert_eq!(actions, [Action::Wait, Action::Wait, Action::Wait, Action::Wait, Action::Hold]);
    }

    #[test]
    fn only_a_new_holder_is_a_transition() {
        let (early, late) = (Timestamp::UNIX_EPOCH, Timestamp::MAX);
        let first = held_by("s1", LeaseSpec::default(), early);
        let [renewed, taken] = ["s1", "s2"].map(|server| held_by(server, first.clone(), late));
        assert_eq!((renewed.lease_transitions, renewed.acquire_time), (Some(0), Some(MicroTime(early))));
        assert_eq!((taken.lease_transitions, taken.acquire_time), (Some(1), Some(MicroTime(late))));
    }
}
