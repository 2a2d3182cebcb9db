//! In-place resize: compares the resources that a pod has been allocated with those that are in force. Pure.
//!
//! What is in force is recorded here and not read from the runtime, which may not report it, and rounds it.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tricorn_client::pod_resources::{Resources, is_extended, pod_requests};

use super::observed::{Observed, Waiting};
use super::resources::{milli, pod_level, pod_limit, whole};
use super::spec::{self, PodContainer, Role};

/// A request and a limit. Zero stands for none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Range {
    request: i64,
    limit: i64,
}

impl Range {
    /// Orders limits by how much they allow.
    fn ceiling(self) -> i64 {
        if self.limit == 0 { i64::MAX } else { self.limit }
    }
}

/// What can be resized. A container without a limit of its own has that of its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Amounts {
    milli_cpu: Range,
    memory_bytes: Range,
}

impl Amounts {
    fn new(own: Option<&ResourceRequirements>, pod_level: Option<&ResourceRequirements>) -> Self {
        let range = |name: &str, unit: fn(&Quantity) -> i64| {
            let limit =
                |resources: Option<&ResourceRequirements>| resources?.limits.as_ref()?.get(name).map(unit).filter(|limit| *limit > 0);
            let request = own.and_then(|own| own.requests.as_ref()?.get(name)).map_or(0, unit);
            Range { request, limit: limit(own).or_else(|| limit(pod_level)).unwrap_or(0) }
        };
        Self { milli_cpu: range("cpu", milli), memory_bytes: range("memory", whole) }
    }

    fn of(pod: &Pod, container: &Container) -> Self {
        Self::new(container.resources.as_ref(), pod_level(pod))
    }

    /// The memory limit, if it allows less than that of `before`.
    fn lowered_memory_limit(self, before: Self) -> Option<i64> {
        (self.memory_bytes.ceiling() < before.memory_bytes.ceiling()).then_some(self.memory_bytes.limit)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Applied {
    resources: ResourceRequirements,
    amounts: Amounts,
}

/// A resize that is allocated, but not in force yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Progress {
    /// The pod's generation when it was allocated.
    pub generation: Option<i64>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// The update of one running container.
#[derive(Debug)]
pub struct Update<'a> {
    /// Its allocated spec.
    pub container: &'a Container,
    /// The runtime's id.
    pub id: &'a str,
    /// Its new memory limit in bytes, if that is lower than the old one.
    pub lowered_memory_limit: Option<i64>,
}

/// The resources that are in force for a pod, and the resize that changes them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ResizeState {
    /// By name: those of a running container, or else those that it will start with.
    containers: BTreeMap<String, Applied>,
    /// Those of the pod's cgroup.
    pub pod: Option<ResourceRequirements>,
    /// The resize that is being applied.
    pub in_progress: Option<Progress>,
    /// The container whose update has begun and not succeeded, so that either its old or its new resources may be in force.
    pub updating: Option<String>,
    /// Why the resize in the pod's spec is not allocated.
    #[serde(skip)]
    pub pending: Option<Waiting>,
}

impl ResizeState {
    /// The resources of a container, for its status.
    pub fn applied(&self, name: &str) -> Option<&ResourceRequirements> {
        self.containers.get(name).map(|applied| &applied.resources)
    }

    /// Records that a container has its allocated resources.
    pub fn set_applied(&mut self, pod: &Pod, container: &Container) {
        let applied = Applied { resources: container.resources.clone().unwrap_or_default(), amounts: Amounts::of(pod, container) };
        self.containers.insert(container.name.clone(), applied);
        self.updating.take_if(|name| *name == container.name);
    }

    /// Takes note of the allocated resources, and returns whether they differ from those in force.
    pub fn track(&mut self, pod: &Pod, pod_containers: &[PodContainer], observed: &Observed) -> bool {
        let totals = pod_totals(pod);
        let mut differs = *self.pod.get_or_insert_with(|| totals.clone()) != totals;
        for PodContainer { container, .. } in pod_containers.iter().filter(|pod_container| pod_container.role != Role::Ephemeral) {
            let is_outdated = self.outdated(pod, container).is_some();
            differs |= is_outdated;
            if !is_outdated || !observed.is_running(&container.name) {
                self.set_applied(pod, container);
            }
        }
        differs
    }

    /// The amounts in force and those allocated, if they may differ.
    fn outdated(&self, pod: &Pod, container: &Container) -> Option<(Amounts, Amounts)> {
        let (before, after) = (self.containers.get(&container.name)?.amounts, Amounts::of(pod, container));
        (before != after || self.updating.as_ref() == Some(&container.name)).then_some((before, after))
    }

    /// Whether a running container's `resizePolicy` asks for a restart to apply its allocated resources.
    pub fn needs_restart(&self, pod: &Pod, pod_container: &PodContainer) -> bool {
        let Some((before, after)) = self.outdated(pod, &pod_container.container) else { return false };
        let mut policies =
            pod_container.container.resize_policy.iter().flatten().filter(|policy| policy.restart_policy == "RestartContainer");
        pod_container.role != Role::Init
            && policies.any(|policy| match policy.resource_name.as_str() {
                "cpu" => before.milli_cpu != after.milli_cpu,
                "memory" => before.memory_bytes != after.memory_bytes,
                _ => false,
            })
    }

    /// The running containers to update in place. Those that give up memory come first.
    pub fn updates<'a>(&self, pod: &Pod, pod_containers: &'a [PodContainer], observed: &'a Observed) -> Vec<Update<'a>> {
        let update = |pod_container: &'a PodContainer| {
            let container = &pod_container.container;
            let (before, after) = self.outdated(pod, container).filter(|_| !self.needs_restart(pod, pod_container))?;
            let instance = observed.latest(&container.name).filter(|instance| instance.running())?;
            Some(Update { container, id: &instance.id, lowered_memory_limit: after.lowered_memory_limit(before) })
        };
        let mut updates: Vec<Update<'a>> = pod_containers.iter().filter_map(update).collect();
        updates.sort_by_key(|update| update.lowered_memory_limit.is_none());
        updates
    }

    /// The memory limit of `totals` in bytes, if it is lower than that of the pod's cgroup.
    pub fn lowered_pod_memory_limit(&self, totals: &ResourceRequirements) -> Option<i64> {
        Amounts::new(Some(totals), None).lowered_memory_limit(Amounts::new(self.pod.as_ref(), None))
    }
}

/// The requests and limits of the pod as a whole, with its overhead. It has a limit only if it sets one, or all of its containers do.
pub fn pod_totals(pod: &Pod) -> ResourceRequirements {
    let overhead = Resources::of(pod.spec.as_ref().and_then(|spec| spec.overhead.as_ref()));
    let limit = |name: &str, overhead: i64| pod_limit(pod, name).map_or(0, |limit| limit.saturating_add(overhead));
    let limits =
        Resources { milli_cpu: limit("cpu", overhead.milli_cpu), memory: limit("memory", overhead.memory), ..Resources::default() };
    ResourceRequirements { requests: quantities(pod_requests(pod)), limits: quantities(limits), claims: None }
}

fn quantities(resources: Resources) -> Option<BTreeMap<String, Quantity>> {
    let Resources { milli_cpu, memory, ephemeral, others } = resources;
    let common = [("cpu", milli_cpu), ("memory", memory), ("ephemeral-storage", ephemeral)].map(|(name, amount)| (name.to_owned(), amount));
    let list = common.into_iter().chain(others).filter(|(_, amount)| *amount > 0).map(|(name, amount)| {
        let quantity = match name.as_str() {
            "cpu" => tricorn_meta::Quantity::from_milli(amount),
            name if is_extended(name) => tricorn_meta::Quantity::from_integer(amount),
            _ => tricorn_meta::Quantity::from_bytes(amount),
        };
        (name, Quantity(quantity.to_string()))
    });
    Some(list.collect::<BTreeMap<_, _>>()).filter(|list| !list.is_empty())
}

/// The message of an event about a resize, such as `Pod resize started: {"containers":…}`.
pub fn event_message(what: &str, pod: &Pod, generation: Option<i64>, error: Option<&str>) -> String {
    let mut summary = json!({"generation": generation.unwrap_or(0)});
    for PodContainer { container, role } in spec::all_containers(pod).into_iter().filter(|one| one.role != Role::Ephemeral) {
        let entry = json!({"name": container.name, "resources": container.resources.unwrap_or_default()});
        match &mut summary[if role == Role::Main { "containers" } else { "initContainers" }] {
            Value::Array(entries) => entries.push(entry),
            missing => *missing = json!([entry]),
        }
    }
    if let Some(error) = error {
        summary["error"] = error.into();
    }
    format!("Pod resize {what}: {summary}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::observed::{ContainerInstance, State};

    fn pod(spec: Value) -> (Pod, Vec<PodContainer>) {
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        let pod_containers = spec::all_containers(&pod);
        (pod, pod_containers)
    }

    #[test]
    fn the_totals_cover_the_largest_init_container_and_the_overhead() {
        let asks = |cpu: &str, policy: Option<&str>| json!({"restartPolicy": policy, "resources": {"requests": {"cpu": cpu}}});
        let main = json!({"resources": {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "64Mi"}}});
        let init = [asks("200m", Some("Always")), asks("1", None)];
        let (pod, _) =
            pod(json!({"initContainers": init, "containers": [main], "overhead": {"cpu": "50m"}, "resources": {"limits": {"cpu": "2"}}}));
        let expected = json!({"requests": {"cpu": "1250m", "memory": "64Mi"}, "limits": {"cpu": "2050m"}});
        assert_eq!(serde_json::to_value(pod_totals(&pod)).unwrap(), expected);
    }

    #[test]
    fn a_pod_level_limit_resizes_the_containers_that_have_none() {
        let containers = json!([{"name": "inherits"}, {"name": "own", "resources": {"limits": {"memory": "100"}}}]);
        let limited = |memory: &str| pod(json!({"containers": containers, "resources": {"limits": {"memory": memory}}}));
        let running = |name: &str| ContainerInstance {
            id: name.into(),
            name: name.into(),
            state: State::Running { started: Default::default() },
            ..Default::default()
        };
        let observed = Observed { sandboxes: Vec::new(), containers: vec![running("inherits"), running("own")] };
        let (mut state, (before, all), (after, _)) = (ResizeState::default(), limited("1000"), limited("500"));
        assert!(!state.track(&before, &all, &observed));
        assert!(state.track(&after, &all, &observed));
        let updates = state.updates(&after, &all, &observed);
        assert_eq!(updates.iter().map(|update| (update.id, update.lowered_memory_limit)).collect::<Vec<_>>(), [("inherits", Some(500))]);
        assert_eq!(state.lowered_pod_memory_limit(&pod_totals(&after)), Some(500));

        // The agent stopped during the update, and the resize was taken back meanwhile.
        state.updating = Some("inherits".into());
        assert!(state.track(&before, &all, &observed));
        assert_eq!(state.updates(&before, &all, &observed).len(), 1);
    }
}
