//! The conditions that the kubelet writes. The others, such as readiness gates, are left out, since the copy here may be stale.

use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::Input;
use super::containers::has_left_waiting;
use crate::pod::phase::names;
use crate::pod::spec::{self, Role};

const RESIZE_PENDING: &str = "PodResizePending";
const RESIZE_IN_PROGRESS: &str = "PodResizeInProgress";
const ALL_RESTARTING: &str = "AllContainersRestarting";

/// The conditions that are removed when they no longer hold.
pub(super) const TEMPORARY: [&str; 2] = [RESIZE_PENDING, RESIZE_IN_PROGRESS];

/// Whether the kubelet is the only writer of a condition, once the pod is bound.
pub(super) fn is_owned(kind: &str) -> bool {
    matches!(kind, "PodReadyToStartContainers" | "Initialized" | "Ready" | "ContainersReady" | "PodScheduled" | ALL_RESTARTING)
        || TEMPORARY.contains(&kind)
}

pub(super) fn find<'a>(status: &'a PodStatus, kind: &str) -> Option<&'a PodCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_ == kind)
}

pub(super) fn is_true(status: &PodStatus, kind: &str) -> bool {
    find(status, kind).is_some_and(|condition| condition.status == "True")
}

pub(super) fn conditions(input: &Input<'_>, status: &PodStatus, phase: &str) -> Vec<PodCondition> {
    let sandbox = input.observed.sandbox().filter(|_| !input.plan.finished);
    let has_sandbox = sandbox.is_some_and(|sandbox| sandbox.ready && (spec::host_network(input.pod) || !sandbox.addresses.is_empty()));
    let containers_ready = containers_ready(input, status, phase);
    let ready = match (&containers_ready, missing_gates(input.pod)) {
        (not_ready, _) if not_ready.status != "True" => PodCondition { type_: "Ready".into(), ..not_ready.clone() },
        (_, missing) if !missing.is_empty() => condition("Ready", false, Some(("ReadinessGatesNotReady", missing))),
        _ => condition("Ready", true, None),
    };
    let mut conditions = vec![
        condition("PodReadyToStartContainers", has_sandbox, None),
        initialized(input, status, phase),
        ready,
        containers_ready,
        condition("PodScheduled", true, None),
    ];
    conditions.extend(all_restarting(input, phase));
    if !input.plan.finished {
        conditions.extend(resizing(input));
    } else if let Some(termination) = input.sync_state.termination.as_ref().filter(|termination| termination.is_disruption) {
        conditions.push(condition("DisruptionTarget", true, Some(("TerminationByKubelet", termination.message.clone()))));
    }
    for condition in &mut conditions {
        let before = find(input.previous, &condition.type_).filter(|before| before.status == condition.status);
        condition.last_transition_time = before.and_then(|before| before.last_transition_time.clone()).or(Some(Time(input.now)));
        condition.observed_generation = condition.observed_generation.or(input.pod.metadata.generation);
    }
    conditions
}

fn resizing(input: &Input<'_>) -> impl Iterator<Item = PodCondition> + use<> {
    let resize = &input.sync_state.resize;
    let pending = resize.pending.as_ref().map(|pending| condition(RESIZE_PENDING, true, Some((&pending.reason, pending.message.clone()))));
    let in_progress = resize.in_progress.as_ref().map(|progress| PodCondition {
        observed_generation: progress.generation,
        ..condition(RESIZE_IN_PROGRESS, true, progress.error.clone().map(|error| ("Error", error)))
    });
    pending.into_iter().chain(in_progress)
}

fn all_restarting(input: &Input<'_>, phase: &str) -> Option<PodCondition> {
    let why = match phase {
        names::SUCCEEDED => Some(("PodCompleted", String::new())),
        names::FAILED => Some(("PodFailed", String::new())),
        _ => input.plan.restarting_all.then(|| ("RestartAllContainersStarted", "container exited with restart policy rule".into())),
    };
    let has_rule = input.pod_containers.iter().any(|pod_container| spec::may_restart_all(&pod_container.container));
    has_rule.then(|| condition(ALL_RESTARTING, input.plan.restarting_all, why))
}

pub(super) fn condition(kind: &str, holds: bool, why: Option<(&str, String)>) -> PodCondition {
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
    // A pod stays initialized while its init containers run again.
    let was_initialized = is_true(input.previous, "Initialized") || status.container_statuses.iter().flatten().any(has_left_waiting);
    let incomplete: Vec<&str> = input
        .pod_containers
        .iter()
        .filter(|pod_container| !was_initialized && matches!(pod_container.role, Role::Init | Role::Sidecar))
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

fn missing_gates(pod: &Pod) -> String {
    let gates = pod.spec.iter().flat_map(|spec| spec.readiness_gates.iter().flatten());
    let missing: Vec<String> = gates
        .filter_map(|gate| {
            let kind = &gate.condition_type;
            match pod.status.as_ref().and_then(|status| find(status, kind)) {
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
