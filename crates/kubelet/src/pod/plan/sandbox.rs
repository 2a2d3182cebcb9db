//! Plans the creation, replacement and stopping of a pod's sandbox.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::SignedDuration;

use super::{Action, Planner, grace_period};
use crate::pod::observed::{Observed, Sandbox, SyncState};
use crate::pod::spec::{self, Role};

/// A sandbox must be this old before it is replaced for its address.
const MIN_AGE_FOR_RELOCATION: SignedDuration = SignedDuration::from_secs(2);

impl Planner<'_> {
    /// Kills the containers of the old sandbox, stops it, and then creates a new one.
    pub(super) fn new_sandbox(&mut self, grace: i64) {
        let observed = self.input.observed;
        let grace = grace_period(grace);
        for instance in observed.containers.iter().filter(|container| container.running()) {
            let restart = self.spec_of(instance).is_some_and(|pod_container| self.restarts_on_failure(pod_container));
            self.kill(instance, grace, "Pod sandbox changed, it will be killed and re-created.".into(), restart);
        }
        if !self.plan.actions.is_empty() || self.stop_sandboxes() {
            return;
        }
        if let Some(failure) = &self.input.sync_state.sandbox_failure
            && self.input.now < failure.retry_at
        {
            let at = failure.retry_at;
            return self.wake_at(at);
        }
        let attempt = observed.sandbox().map_or(0, |sandbox| sandbox.attempt + 1);
        if attempt > 0 && self.is_bound_to_its_sandbox() {
            return self.complete();
        }
        self.plan.actions = vec![Action::CreateSandbox { attempt }];
    }

    /// Whether the pod has started, and none of its regular containers may run twice.
    fn is_bound_to_its_sandbox(&self) -> bool {
        let has_rules = self.input.pod_containers.iter().any(|one| one.container.restart_policy_rules.iter().flatten().next().is_some());
        let may_restart = has_rules || self.with_role(Role::Main).any(|pod_container| self.restarts_on_failure(pod_container));
        !may_restart && !self.input.observed.containers.is_empty()
    }

    /// Replaces a healthy sandbox whose address is outside the pod CIDR. Its containers get their full grace period.
    pub(super) fn relocate(&mut self, sandbox: &Sandbox) {
        let now = self.input.now;
        // Fail the pod, or it would count as succeeded if its containers exit with 0 on SIGTERM.
        if self.is_bound_to_its_sandbox() {
            return self.fail("PodCIDRChanged", "Pod's address is no longer in the pod range of its node");
        }
        // The runtime may not have loaded the new CNI configuration yet.
        if now.duration_since(sandbox.created).abs() < MIN_AGE_FOR_RELOCATION {
            self.wake_at(now.checked_add(MIN_AGE_FOR_RELOCATION).unwrap_or(now));
            return self.prune();
        }
        self.new_sandbox(self.spec_grace_seconds());
    }

    /// Stops the sandboxes that are ready or may still hold an address. Returns whether there are any.
    pub(super) fn stop_sandboxes(&mut self) -> bool {
        let left = self
            .input
            .observed
            .sandboxes
            .iter()
            .filter(|sandbox| sandbox.ready || !self.input.sync_state.stopped_sandboxes.contains(&sandbox.id));
        let stops: Vec<Action> = left.map(|sandbox| Action::StopSandbox { id: sandbox.id.clone() }).collect();
        let any = !stops.is_empty();
        if any {
            self.plan.actions = stops;
        }
        any
    }
}

/// Whether the pod's address is outside the node's pod CIDR, and so unreachable. The CIDR can change after a restore, or when the Node is
/// recreated.
pub fn is_outside_pod_cidr(pod: &Pod, observed: &Observed, sync_state: &SyncState) -> bool {
    let Some(pod_cidr) = sync_state.pod_cidr.filter(|_| !spec::host_network(pod)) else { return false };
    let addresses: Vec<IpAddr> = observed.addresses().iter().filter_map(|address| address.parse().ok()).collect();
    !addresses.is_empty() && !addresses.iter().any(|address| pod_cidr.contains(address))
}
