//! The Node's conditions, and the events that tell of their changes.

use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeCondition, NodeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::eviction::Pressure;
use crate::network::NetworkStatus;

/// How long a Ready node stays so while its restarted agent checks the routes and rules, which have stayed in the kernel.
const NETWORK_START_GRACE: Duration = Duration::from_secs(60);
/// The kubelet's conditions. Each has the reason without its prefix and the message, first for False and then for True.
const CONDITIONS: [(&str, [(&str, &str); 2]); 4] = [
    (
        "MemoryPressure",
        [("HasSufficientMemory", "has sufficient memory available"), ("HasInsufficientMemory", "has insufficient memory available")],
    ),
    ("DiskPressure", [("HasNoDiskPressure", "has no disk pressure"), ("HasDiskPressure", "has disk pressure")]),
    ("PIDPressure", [("HasSufficientPID", "has sufficient PID available"), ("HasInsufficientPID", "has insufficient PID available")]),
    ("Ready", [("NotReady", ""), ("Ready", "is posting ready status")]),
];

/// Why the network keeps the node from being ready. `old` is the Node's status, and `uptime` that of the kubelet.
pub(super) fn network_problem(network: NetworkStatus, old: &NodeStatus, uptime: Duration) -> Option<String> {
    let is_ready = old.conditions.iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True");
    match network {
        NetworkStatus::Ready => None,
        NetworkStatus::Starting(_) if is_ready && uptime < NETWORK_START_GRACE => None,
        NetworkStatus::Starting(why) | NetworkStatus::Failed(why) => Some(format!("network is not ready: {why}")),
    }
}

/// Sets the kubelet's conditions, without their heartbeats. Returns the reason of the event for each one that has changed.
pub(super) fn update(conditions: &mut Vec<NodeCondition>, pressure: Pressure, not_ready: Option<&str>, now: &Time) -> Vec<String> {
    let mut events = Vec::new();
    for ((kind, texts), holds) in CONDITIONS.into_iter().zip([pressure.memory, pressure.disk, pressure.pid, not_ready.is_none()]) {
        let index = conditions.iter().position(|condition| condition.type_ == kind).unwrap_or_else(|| {
            conditions.push(NodeCondition { type_: kind.into(), ..Default::default() });
            conditions.len() - 1
        });
        let (condition, (reason, message)) = (&mut conditions[index], texts[usize::from(holds)]);
        let status = if holds { "True" } else { "False" };
        if condition.status != status {
            // Every new node starts as not ready.
            let is_first_not_ready = condition.status.is_empty() && reason == "NotReady";
            events.extend((!is_first_not_ready).then(|| format!("Node{reason}")));
            (condition.status, condition.last_transition_time) = (status.into(), Some(now.clone()));
        }
        condition.reason = Some(format!("Kubelet{reason}"));
        condition.message = Some(not_ready.filter(|_| kind == "Ready").map_or_else(|| format!("kubelet {message}"), str::to_owned));
    }
    events
}

/// Sets the heartbeat of the kubelet's conditions.
pub(super) fn set_heartbeats(status: &mut NodeStatus, now: &Time) {
    let own = status.conditions.iter_mut().flatten().filter(|condition| CONDITIONS.iter().any(|(kind, _)| *kind == condition.type_));
    own.for_each(|condition| condition.last_heartbeat_time = Some(now.clone()));
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restart_of_the_agent_keeps_the_node_ready_and_a_network_failure_does_not() {
        let ready: NodeStatus = serde_json::from_value(json!({"conditions": [{"type": "Ready", "status": "True"}]})).unwrap();
        let starting = || NetworkStatus::Starting("the proxy is starting".into());
        assert_eq!(network_problem(starting(), &ready, Duration::ZERO), None);
        assert!(network_problem(starting(), &NodeStatus::default(), Duration::ZERO).is_some());
        assert!(network_problem(starting(), &ready, NETWORK_START_GRACE).is_some());
        let failed = network_problem(NetworkStatus::Failed("no route".into()), &ready, Duration::ZERO);
        assert_eq!(failed.as_deref(), Some("network is not ready: no route"));
    }

    #[test]
    fn only_a_changed_condition_gets_an_event_and_a_transition_time() {
        let [first, second] = [1, 2].map(|second| Time(Timestamp::from_second(second).unwrap()));
        let other = NodeCondition { type_: "KernelDeadlock".into(), ..Default::default() };
        let mut conditions = vec![other.clone()];
        let events = update(&mut conditions, Pressure::default(), Some("starting"), &first);
        assert_eq!(events, ["NodeHasSufficientMemory", "NodeHasNoDiskPressure", "NodeHasSufficientPID"]);
        assert_eq!((conditions[4].reason.as_deref(), conditions[4].message.as_deref()), (Some("KubeletNotReady"), Some("starting")));

        let events = update(&mut conditions, Pressure { disk: true, ..Default::default() }, None, &second);
        assert_eq!(events, ["NodeHasDiskPressure", "NodeReady"]);
        assert_eq!([1, 2].map(|index| conditions[index].last_transition_time.clone()), [Some(first), Some(second)]);
        assert_eq!(conditions[0], other);
    }
}
