//! Builds a pod's status from its spec, its state in the runtime and the worker's state. Pure.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, HostIP, Pod,
    PodCondition, PodIP, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::observed::{ContainerInstance, Observed, State, SyncState, Waiting};
use super::phase::{self, names};
use super::plan::{is_outside_pod_cidr, is_ready, is_started};
use super::resources;
use super::spec::{self, PodContainer, Role};

/// The inputs of [`status`].
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    /// The pod as the API has it.
    pub pod: &'a Pod,
    /// Its containers.
    pub pod_containers: &'a [PodContainer],
    /// Its state in the runtime.
    pub observed: &'a Observed,
    /// The worker's state.
    pub sync_state: &'a SyncState,
    /// The waiting reasons of containers, from the plan.
    pub waiting: &'a [(String, Waiting)],
    /// The node's addresses, the primary one first.
    pub node_ips: &'a [String],
    /// No container will be started again.
    pub finished: bool,
    /// The time.
    pub now: Timestamp,
}

/// Builds the status.
pub fn status(input: Input<'_>) -> PodStatus {
    let old = input.pod.status.clone().unwrap_or_default();
    let of = |role: &[Role]| -> Vec<ContainerStatus> {
        input
            .pod_containers
            .iter()
            .filter(|pod_container| role.contains(&pod_container.role))
            .map(|pod_container| container_status(&input, pod_container, &old))
            .collect()
    };
    let init = of(&[Role::Init, Role::Sidecar]);
    let main = of(&[Role::Main]);
    let ephemeral = of(&[Role::Ephemeral]);
    let mut phase = phase::phase(input.pod, &init, &main, input.finished);
    if let Some(old @ ("Succeeded" | "Failed")) = old.phase.as_deref() {
        phase = if old == "Succeeded" { names::SUCCEEDED } else { names::FAILED };
    }
    let termination = input.sync_state.termination.as_ref().filter(|termination| !termination.reason.is_empty());
    if termination.is_some() && input.finished {
        phase = names::FAILED;
    }
    let addresses = addresses(&input, &old);
    let mut status = PodStatus {
        phase: Some(phase.to_owned()),
        reason: termination.map(|termination| termination.reason.clone()).or(old.reason.clone()),
        message: termination.map(|termination| termination.message.clone()).or(old.message.clone()),
        host_ip: input.node_ips.first().cloned(),
        host_ips: Some(input.node_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: addresses.first().cloned(),
        pod_ips: (!addresses.is_empty()).then(|| addresses.iter().map(|ip| PodIP { ip: ip.clone() }).collect()),
        start_time: Some(old.start_time.clone().unwrap_or(Time(input.now))),
        qos_class: Some(old.qos_class.clone().unwrap_or_else(|| resources::qos_class(input.pod).to_owned())),
        observed_generation: input.pod.metadata.generation,
        init_container_statuses: (!init.is_empty()).then_some(init),
        container_statuses: Some(main),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        ..old.clone()
    };
    status.conditions = Some(conditions(&input, &status, &old, phase));
    // kubectl would show a container's waiting reason in place of the reason for the rejection.
    if status.message.as_ref().is_some_and(|message| message.starts_with(super::admission::REJECTED)) {
        (status.init_container_statuses, status.container_statuses) = (None, None);
    }
    status
}

/// The strategic merge patch that turns `before` into `status`.
pub fn patch(status: &PodStatus, before: Option<&PodStatus>) -> serde_json::Result<Value> {
    let mut fields = serde_json::to_value(status)?;
    if let (Some(fields), Value::Object(before)) = (fields.as_object_mut(), serde_json::to_value(before)?) {
        // A removed field needs an explicit null.
        for key in before.keys() {
            fields.entry(key.clone()).or_insert(Value::Null);
        }
        // These lists are merged by address, so without `replace` the pod's address from before a reboot would stay.
        for key in ["podIPs", "hostIPs"].into_iter().filter(|key| before.contains_key(*key)) {
            if let Some(addresses) = fields.get_mut(key).and_then(Value::as_array_mut) {
                addresses.insert(0, json!({"$patch": "replace"}));
            }
        }
    }
    // Conditions are merged too, so one that becomes true would keep its old reason.
    for condition in fields.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut) {
        for key in ["reason", "message"] {
            condition.entry(key).or_insert(Value::Null);
        }
    }
    Ok(fields)
}

fn addresses(input: &Input<'_>, old: &PodStatus) -> Vec<String> {
    if spec::host_network(input.pod) && input.observed.sandbox().is_some() {
        return input.node_ips.to_vec();
    }
    let current = input.observed.addresses();
    if !current.is_empty() {
        return current.to_vec();
    }
    // A terminated pod keeps its last address.
    old.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect()
}

fn runtime_id(id: &str) -> String {
    format!("containerd://{id}")
}

fn time(at: Timestamp) -> Option<Time> {
    Some(Time(at))
}

fn terminated(instance: &ContainerInstance) -> Option<ContainerStateTerminated> {
    match &instance.state {
        State::Exited { started, finished, code, reason, message } => Some(ContainerStateTerminated {
            container_id: Some(runtime_id(&instance.id)),
            exit_code: *code,
            reason: Some(if !reason.is_empty() {
                reason.clone()
            } else if *code == 0 {
                "Completed".into()
            } else {
                "Error".into()
            }),
            message: (!message.is_empty()).then(|| message.clone()),
            started_at: time(*started),
            finished_at: time(*finished),
            signal: None,
        }),
        State::Unknown => Some(ContainerStateTerminated {
            container_id: Some(runtime_id(&instance.id)),
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".into()),
            message: Some("The container could not be located when the pod was terminated".into()),
            ..Default::default()
        }),
        _ => None,
    }
}

fn container_status(input: &Input<'_>, pod_container: &PodContainer, old: &PodStatus) -> ContainerStatus {
    let container = &pod_container.container;
    let waiting = input.waiting.iter().find(|(name, _)| *name == container.name).map(|(_, waiting)| waiting);
    let latest = input.observed.latest(&container.name).filter(|instance| instance.state != State::Created || waiting.is_none());
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        started: Some(false),
        ..Default::default()
    };
    let Some(instance) = latest else {
        return never_started(input, pod_container, old, status, waiting);
    };
    status.image.clone_from(&instance.image);
    status.image_id.clone_from(&instance.image_ref);
    status.container_id = Some(runtime_id(&instance.id));
    status.restart_count = instance.attempt as i32;
    let previous = input.observed.previous(&container.name).and_then(terminated);
    match &instance.state {
        State::Running { started: since } => {
            status.state = Some(ContainerState { running: Some(ContainerStateRunning { started_at: time(*since) }), ..Default::default() });
            status.last_state = previous.map(|terminated| ContainerState { terminated: Some(terminated), ..Default::default() });
            status.started = Some(is_started(input.sync_state, pod_container, instance));
            status.ready = match pod_container.role {
                Role::Init => false,
                Role::Ephemeral => false,
                _ => {
                    is_ready(input.sync_state, pod_container, instance) && !is_outside_pod_cidr(input.pod, input.observed, input.sync_state)
                }
            };
        }
        State::Created => {
            status.state = Some(waiting_state("ContainerCreating", ""));
            status.last_state = previous.map(|terminated| ContainerState { terminated: Some(terminated), ..Default::default() });
        }
        State::Exited { .. } | State::Unknown => {
            let ended = terminated(instance);
            let exit_code = ended.as_ref().map_or(137, |ended| ended.exit_code);
            let ended = ContainerState { terminated: ended, ..Default::default() };
            status.ready = pod_container.role == Role::Init && exit_code == 0;
            match waiting {
                Some(waiting) if !input.finished => {
                    status.state = Some(waiting_state(&waiting.reason, &waiting.message));
                    status.last_state = Some(ended);
                }
                _ => {
                    status.state = Some(ended);
                    status.last_state = previous.map(|terminated| ContainerState { terminated: Some(terminated), ..Default::default() });
                }
            }
        }
    }
    status
}

fn never_started(
    input: &Input<'_>,
    pod_container: &PodContainer,
    old: &PodStatus,
    mut status: ContainerStatus,
    waiting: Option<&Waiting>,
) -> ContainerStatus {
    let known = old
        .container_statuses
        .iter()
        .chain(&old.init_container_statuses)
        .chain(&old.ephemeral_container_statuses)
        .flatten()
        .find(|known| known.name == pod_container.container.name);
    // A container that was reported as terminated stays so after it was removed from the runtime.
    if let Some(known) = known
        && (spec::is_terminal(input.pod) || input.finished || pod_container.role == Role::Init)
        && known.state.as_ref().is_some_and(|state| state.terminated.is_some())
    {
        return ContainerStatus { started: Some(false), ready: pod_container.role == Role::Init && known.ready, ..known.clone() };
    }
    let has_init = input.pod_containers.iter().any(|other| matches!(other.role, Role::Init | Role::Sidecar));
    let (reason, message) = match waiting {
        Some(waiting) => (waiting.reason.as_str(), waiting.message.as_str()),
        None if has_init && matches!(pod_container.role, Role::Main | Role::Init | Role::Sidecar) => ("PodInitializing", ""),
        None => ("ContainerCreating", ""),
    };
    status.state = Some(waiting_state(reason, message));
    status
}

fn waiting_state(reason: &str, message: &str) -> ContainerState {
    ContainerState {
        waiting: Some(ContainerStateWaiting {
            reason: Some(reason.to_owned()),
            message: (!message.is_empty()).then(|| message.to_owned()),
        }),
        ..Default::default()
    }
}

/// The conditions that the kubelet owns. Others, such as readiness gates and DisruptionTarget, are left out, since the copy here may be stale.
fn conditions(input: &Input<'_>, status: &PodStatus, old: &PodStatus, phase: &str) -> Vec<PodCondition> {
    let mut conditions = Vec::new();
    let sandboxed =
        input.observed.sandbox().is_some_and(|sandbox| sandbox.ready && (spec::host_network(input.pod) || !sandbox.addresses.is_empty()));
    conditions.push(condition("PodReadyToStartContainers", sandboxed, None));
    conditions.push(initialized(input, status, phase));
    let containers_ready = containers_ready(input, status, phase);
    let ready = match (&containers_ready, missing_gates(input.pod, old)) {
        (not_ready, _) if not_ready.status != "True" => PodCondition { type_: "Ready".into(), ..not_ready.clone() },
        (_, missing) if !missing.is_empty() => condition("Ready", false, Some(("ReadinessGatesNotReady", missing))),
        _ => condition("Ready", true, None),
    };
    conditions.push(ready);
    conditions.push(containers_ready);
    conditions.push(condition("PodScheduled", true, None));
    for condition in &mut conditions {
        let before = old.conditions.iter().flatten().find(|before| before.type_ == condition.type_);
        condition.last_transition_time = match before {
            Some(before) if before.status == condition.status => before.last_transition_time.clone(),
            _ => time(input.now),
        };
        condition.observed_generation = input.pod.metadata.generation;
    }
    conditions
}

fn condition(kind: &str, holds: bool, why: Option<(&str, String)>) -> PodCondition {
    PodCondition {
        type_: kind.into(),
        status: if holds { "True" } else { "False" }.into(),
        reason: why.as_ref().map(|(reason, _)| (*reason).to_owned()),
        message: why.and_then(|(_, message)| (!message.is_empty()).then_some(message)),
        ..Default::default()
    }
}

fn initialized(input: &Input<'_>, status: &PodStatus, phase: &str) -> PodCondition {
    if phase == names::SUCCEEDED {
        return condition("Initialized", true, Some(("PodCompleted", String::new())));
    }
    let has_started = status.container_statuses.iter().flatten().any(|status| {
        status.state.as_ref().is_some_and(|state| state.running.is_some() || state.terminated.is_some())
            || super::phase::has_terminated_before(status)
    });
    let incomplete: Vec<&str> = input
        .pod_containers
        .iter()
        .filter(|pod_container| !has_started && matches!(pod_container.role, Role::Init | Role::Sidecar))
        .filter(|pod_container| {
            let found = status.init_container_statuses.iter().flatten().find(|status| status.name == pod_container.container.name);
            !found.is_some_and(|status| if pod_container.role == Role::Sidecar { status.started == Some(true) } else { status.ready })
        })
        .map(|pod_container| pod_container.container.name.as_str())
        .collect();
    if incomplete.is_empty() {
        condition("Initialized", true, None)
    } else {
        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        condition("Initialized", false, Some(("ContainersNotInitialized", message)))
    }
}

fn containers_ready(input: &Input<'_>, status: &PodStatus, phase: &str) -> PodCondition {
    match phase {
        names::SUCCEEDED => return condition("ContainersReady", false, Some(("PodCompleted", String::new()))),
        names::FAILED => return condition("ContainersReady", false, Some(("PodFailed", String::new()))),
        _ => {}
    }
    let unready: Vec<&str> = input
        .pod_containers
        .iter()
        .filter(|pod_container| matches!(pod_container.role, Role::Main | Role::Sidecar))
        .filter(|pod_container| {
            let mut all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
            !all.any(|status| status.name == pod_container.container.name && status.ready)
        })
        .map(|pod_container| pod_container.container.name.as_str())
        .collect();
    if unready.is_empty() {
        condition("ContainersReady", true, None)
    } else {
        let message = format!("containers with unready status: [{}]", unready.join(" "));
        condition("ContainersReady", false, Some(("ContainersNotReady", message)))
    }
}

fn missing_gates(pod: &Pod, old: &PodStatus) -> String {
    let gates = pod.spec.iter().flat_map(|spec| spec.readiness_gates.iter().flatten());
    let missing: Vec<String> = gates
        .filter_map(|gate| {
            let kind = &gate.condition_type;
            match old.conditions.iter().flatten().find(|condition| condition.type_ == *kind) {
                None => Some(format!("corresponding condition of pod readiness gate \"{kind}\" does not exist.")),
                Some(condition) if condition.status != "True" => {
                    Some(format!("the status of pod readiness gate \"{kind}\" is not \"True\", but {}", condition.status))
                }
                Some(_) => None,
            }
        })
        .collect();
    missing.join(", ")
}

/// The number of the container's port called `name`.
pub fn named_port(container: &Container, name: &str) -> Option<i32> {
    container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name)).map(|port| port.container_port)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Pods get new addresses after a reboot.
    #[test]
    fn a_patch_removes_old_addresses_and_fields() {
        let at = |ip: &str| PodStatus { pod_ips: Some(vec![PodIP { ip: ip.into() }]), ..PodStatus::default() };
        let before = PodStatus { reason: Some("Evicted".into()), ..at("10.42.0.8") };
        let addresses = json!([{"$patch": "replace"}, {"ip": "10.42.0.15"}]);
        assert_eq!(patch(&at("10.42.0.15"), Some(&before)).unwrap(), json!({"podIPs": addresses, "reason": null}));
        assert_eq!(patch(&at("10.42.0.15"), None).unwrap(), json!({"podIPs": [{"ip": "10.42.0.15"}]}));
    }

    #[test]
    fn a_patch_clears_the_reason_of_a_true_condition() {
        let status = PodStatus { conditions: Some(vec![condition("Ready", true, None)]), ..PodStatus::default() };
        assert_eq!(
            patch(&status, None).unwrap()["conditions"],
            json!([{"type": "Ready", "status": "True", "reason": null, "message": null}])
        );
    }
}
