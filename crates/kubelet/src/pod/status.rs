//! Builds a pod's status from its spec, its state in the runtime and the worker's state. Pure.

mod conditions;
mod containers;
mod patch;

use k8s_openapi::api::core::v1::{ContainerStatus, HostIP, Pod, PodIP, PodStatus, VolumeMount};
use k8s_openapi::jiff::Timestamp;

use super::observed::{Observed, SyncState};
use super::phase::{self, names};
use super::plan::Plan;
use super::spec::{self, PodContainer, Role};
use super::{admission, resize, resources};

pub use containers::{find_container, removed_instances};
pub use patch::{owned_fields, patch};

/// The inputs of [`status`].
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// The pod, with its allocated resources.
    pub pod: &'a Pod,
    /// Its containers.
    pub pod_containers: &'a [PodContainer],
    /// Its state in the runtime.
    pub observed: &'a Observed,
    /// The worker's state.
    pub sync_state: &'a SyncState,
    /// What the worker is about to do.
    pub plan: &'a Plan,
    /// The status before this one, which may be newer than the API's.
    pub previous: &'a PodStatus,
    /// The node's addresses, the primary one first.
    pub node_ips: &'a [String],
    /// The runtime's name in container IDs.
    pub runtime_name: &'a str,
    /// Whether a mount is read-only with all mounts below it.
    pub is_recursive_read_only: &'a dyn Fn(&VolumeMount) -> bool,
    /// The time.
    pub now: Timestamp,
}

/// Builds the fields of the status that the kubelet owns.
pub fn status(input: Input<'_>) -> PodStatus {
    let Input { pod, previous, sync_state, .. } = input;
    let finished = input.plan.finished;
    let of = |roles: &[Role]| -> Vec<ContainerStatus> {
        let chosen = input.pod_containers.iter().filter(|pod_container| roles.contains(&pod_container.role));
        chosen.map(|pod_container| containers::status(&input, pod_container)).collect()
    };
    let (mut init, mut main, mut ephemeral) = (of(&[Role::Init, Role::Sidecar]), of(&[Role::Main]), of(&[Role::Ephemeral]));
    for statuses in [&mut main, &mut ephemeral] {
        statuses.sort_by(|one, other| one.name.cmp(&other.name));
    }
    if finished {
        containers::end_waiting(&mut init, &mut main, conditions::is_true(previous, "Initialized"));
    }
    // A terminal phase is final, also if another component has set it.
    let terminal = pod.status.as_ref().filter(|_| spec::is_terminal(pod)).or(Some(previous).filter(|status| phase::is_terminal(status)));
    let termination = sync_state.termination.as_ref().filter(|_| finished);
    let phase = match terminal.and_then(|status| status.phase.as_deref()) {
        Some(phase) => phase,
        None if termination.is_some() => names::FAILED,
        None => phase::phase(pod, &init, &main, finished),
    };
    let (reason, message) = match termination {
        Some(termination) => (Some(termination.reason.clone()), Some(termination.message.clone())),
        None => terminal.map(|status| (status.reason.clone(), status.message.clone())).unwrap_or_default(),
    };
    let addresses = addresses(&input);
    let allocated = resize::pod_totals(pod);
    let applied = sync_state.resize.pod.as_ref().unwrap_or(&allocated);
    let qos_class = pod.status.as_ref().and_then(|status| status.qos_class.clone());
    let mut status = PodStatus {
        phase: Some(phase.to_owned()),
        reason,
        message,
        host_ip: input.node_ips.first().cloned(),
        host_ips: Some(input.node_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: addresses.first().cloned(),
        pod_ips: (!addresses.is_empty()).then(|| addresses.iter().map(|ip| PodIP { ip: ip.clone() }).collect()),
        start_time: sync_state.start_time.clone(),
        qos_class: qos_class.or_else(|| Some(resources::qos_class(pod).to_owned())),
        observed_generation: pod.metadata.generation,
        allocated_resources: if finished { applied } else { &allocated }.requests.clone(),
        resources: Some(applied.clone()),
        init_container_statuses: (!init.is_empty()).then_some(init),
        container_statuses: Some(main),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        ..PodStatus::default()
    };
    // A rejected pod holds nothing, and kubectl would show a container's reason in place of the reason for the rejection.
    if status.message.as_ref().is_some_and(|message| message.starts_with(admission::REJECTED)) {
        (status.init_container_statuses, status.container_statuses, status.allocated_resources, status.resources) =
            (None, None, None, None);
    }
    status.conditions = Some(conditions::conditions(&input, &status, phase));
    status
}

/// The pod with the kubelet's `status`, and what others have set: conditions such as its readiness gates, and the names of its claims.
pub fn merged(pod: &Pod, status: &PodStatus) -> Pod {
    let in_api = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let others = in_api.filter(|one| !conditions::is_owned(&one.type_) && conditions::find(status, &one.type_).is_none());
    let mut merged = status.clone();
    merged.conditions.get_or_insert_default().extend(others.cloned());
    if let Some(in_api) = &pod.status {
        merged.resource_claim_statuses.clone_from(&in_api.resource_claim_statuses);
        merged.extended_resource_claim_status.clone_from(&in_api.extended_resource_claim_status);
    }
    Pod { metadata: pod.metadata.clone(), spec: pod.spec.clone(), status: Some(merged) }
}

fn addresses(input: &Input<'_>) -> Vec<String> {
    if spec::host_network(input.pod) && input.observed.sandbox().is_some() {
        return input.node_ips.to_vec();
    }
    let current = input.observed.addresses();
    if !current.is_empty() {
        return current.to_vec();
    }
    // A terminated pod keeps its last address.
    input.previous.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect()
}
