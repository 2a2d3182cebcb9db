//! Decides on which nodes to create daemon pods and which pods to delete, and computes the status. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, PodTemplateSpec, Toleration,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use tricorn_client::scheduling::{find_untolerated_taint, matches_node_affinity};

use crate::apps::deployment::resolve_int_or_percent;
use crate::apps::history::REVISION_HASH_LABEL;
use crate::framework::pods;

/// Maximum number of pods that one sync creates or deletes.
const MAX_PODS_PER_SYNC: usize = 250;
/// Taints that daemon pods always tolerate, with the effect.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

/// The pods to create and delete in one sync.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Names of nodes that need a pod.
    pub(super) create: Vec<String>,
    pub(super) delete: Vec<Arc<Pod>>,
    /// Failed pods among those to delete, which get an event.
    pub(super) failed: Vec<Arc<Pod>>,
}

/// The pod template plus the tolerations and labels that every daemon pod gets.
pub(super) fn daemon_template(set: &DaemonSet, hash: &str) -> PodTemplateSpec {
    let mut template = set.spec.template.clone();
    let pod = template.spec.get_or_insert_with(PodSpec::default);
    let tolerations = pod.tolerations.get_or_insert_with(Vec::new);
    let network = pod.host_network == Some(true);
    let more = network.then_some(("node.kubernetes.io/network-unavailable", "NoSchedule"));
    for (key, effect) in DEFAULT_TOLERATIONS.into_iter().chain(more) {
        let toleration = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Default::default()
        };
        // The template's own `tolerationSeconds` would have the pod evicted.
        match tolerations.iter_mut().find(|own| Toleration { toleration_seconds: None, ..(**own).clone() } == toleration) {
            Some(own) => *own = toleration,
            None => tolerations.push(toleration),
        }
    }
    let labels = template.metadata.get_or_insert_with(Default::default).labels.get_or_insert_with(BTreeMap::new);
    labels.insert(REVISION_HASH_LABEL.to_owned(), hash.to_owned());
    if let Some(count) =
        set.metadata.annotations.as_ref().and_then(|annotations| annotations.get("deprecated.daemonset.template.generation"))
    {
        labels.insert("pod-template-generation".to_owned(), count.clone());
    }
    template
}

/// Pins a template to one node with a required node affinity, which the scheduler then follows.
pub(super) fn pin_to_node(template: &PodTemplateSpec, node: &str) -> PodTemplateSpec {
    let mut template = template.clone();
    let field = NodeSelectorRequirement { key: "metadata.name".to_owned(), operator: "In".to_owned(), values: Some(vec![node.to_owned()]) };
    let affinity = template.spec.get_or_insert_with(PodSpec::default).affinity.get_or_insert_with(Affinity::default);
    let affinity = affinity.node_affinity.get_or_insert_with(NodeAffinity::default);
    let required = affinity.required_during_scheduling_ignored_during_execution.get_or_insert_with(NodeSelector::default);
    if required.node_selector_terms.is_empty() {
        required.node_selector_terms.push(NodeSelectorTerm::default());
    }
    for term in &mut required.node_selector_terms {
        term.match_fields = Some(vec![field.clone()]);
    }
    template
}

/// The node that a daemon pod is bound or pinned to.
pub(super) fn target_node(pod: &Pod) -> Option<String> {
    if let Some(node) = pods::node(pod) {
        return Some(node.to_owned());
    }
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let fields = terms.iter().flat_map(|term| term.match_fields.iter().flatten());
    fields.filter(|field| field.key == "metadata.name").find_map(|field| field.values.as_ref()?.first().cloned())
}

/// Returns whether the pod should be scheduled to the node, and whether it may keep running there.
fn node_eligibility(pod: &Pod, node: &Node) -> (bool, bool) {
    let named = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).filter(|name| !name.is_empty());
    if named.is_some_and(|named| Some(named) != node.metadata.name.as_deref()) || !matches_node_affinity(pod, node) {
        return (false, false);
    }
    let should_run = find_untolerated_taint(node, pod, &["NoSchedule", "NoExecute"]).is_none();
    let should_continue_running = find_untolerated_taint(node, pod, &["NoExecute"]).is_none();
    (should_run, should_continue_running)
}

fn by_node(owned: &[Arc<Pod>]) -> BTreeMap<String, Vec<Arc<Pod>>> {
    let mut all: BTreeMap<String, Vec<Arc<Pod>>> = BTreeMap::new();
    for pod in owned {
        if let Some(node) = target_node(pod) {
            all.entry(node).or_default().push(pod.clone());
        }
    }
    for pods in all.values_mut() {
        pods.sort_by_key(|pod| (pod.metadata.creation_timestamp.as_ref().map(|time| time.0), pods::name(pod).to_owned()));
    }
    all
}

fn has_hash(pod: &Pod, hash: &str) -> bool {
    pod.metadata.labels.as_ref().and_then(|labels| labels.get(REVISION_HASH_LABEL)).is_some_and(|own| own == hash)
}

/// Plans the changes that leave each eligible node with one pod of the current template.
pub(super) fn plan(
    set: &DaemonSet,
    template: &PodTemplateSpec,
    nodes: &[Arc<Node>],
    owned: &[Arc<Pod>],
    hash: &str,
    is_backing_off: impl Fn(&str) -> bool,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::default();
    let (pods_by_node, template_pod) = (by_node(owned), Pod { spec: template.spec.clone(), ..Pod::default() });
    let rollout = RollingUpdate::of(set, nodes.iter().filter(|node| node_eligibility(&template_pod, node).0), &pods_by_node, hash, now);
    for node in nodes {
        let name = node.metadata.name.clone().unwrap_or_default();
        let (should_run, should_continue_running) = node_eligibility(&template_pod, node);
        let on_node = pods_by_node.get(&name).map(Vec::as_slice).unwrap_or_default();
        if on_node.is_empty() {
            if should_run && !is_backing_off(&name) {
                plan.create.push(name);
            }
            continue;
        }
        let present = on_node.iter().filter(|pod| !pods::is_deleting(pod));
        let (terminal, active): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) = present.partition(|pod| pods::is_terminal(pod));
        if !should_continue_running {
            plan.delete.extend(terminal.into_iter().chain(active).cloned());
            continue;
        }
        for pod in terminal.into_iter().filter(|_| !is_backing_off(&name)) {
            plan.failed.extend((pods::phase(pod) == "Failed").then(|| pod.clone()));
            plan.delete.push(pod.clone());
        }
        // Of several pods on a node the oldest stays. During a surge, the oldest pod of the current template stays too.
        let mut seen = BTreeSet::new();
        plan.delete
            .extend(active.into_iter().filter(|pod| !seen.insert(rollout.max_surge > 0 && should_run && has_hash(pod, hash))).cloned());
    }
    // Delete unscheduled pods that are pinned to a deleted node. The pod garbage collector deletes only the bound ones.
    let existing_nodes: BTreeSet<&str> = nodes.iter().filter_map(|node| node.metadata.name.as_deref()).collect();
    let on_deleted_nodes = pods_by_node.iter().filter(|(node, _)| !existing_nodes.contains(node.as_str())).flat_map(|(_, pods)| pods);
    plan.delete.extend(on_deleted_nodes.filter(|pod| pods::node(pod).is_none() && !pods::is_deleting(pod)).cloned());
    if plan.create.is_empty() && plan.delete.is_empty() {
        rollout.advance(&mut plan, is_backing_off);
    }
    plan.create.truncate(MAX_PODS_PER_SYNC);
    plan.delete.truncate(MAX_PODS_PER_SYNC);
    plan
}

/// An active pod, if there is one, and whether it is available.
type DaemonPod<'a> = Option<(&'a Arc<Pod>, bool)>;

/// The state of a rolling update.
#[derive(Default)]
struct RollingUpdate<'a> {
    /// The eligible nodes, each with its pod of an old template and its pod of the current one.
    nodes: Vec<(&'a str, DaemonPod<'a>, DaemonPod<'a>)>,
    /// How many nodes may run a new pod next to an available old one.
    max_surge: usize,
    /// How many nodes may lack an available pod. Applies only if `max_surge` is 0.
    max_unavailable: usize,
}

impl<'a> RollingUpdate<'a> {
    fn of(
        set: &DaemonSet,
        eligible: impl Iterator<Item = &'a Arc<Node>>,
        pods_by_node: &'a BTreeMap<String, Vec<Arc<Pod>>>,
        hash: &str,
        now: Timestamp,
    ) -> Self {
        let strategy = set.spec.update_strategy.clone().unwrap_or_default();
        if strategy.type_.as_deref() == Some("OnDelete") {
            return Self::default();
        }
        let min_ready_seconds = set.spec.min_ready_seconds.unwrap_or(0);
        let daemons = |node: &'a Arc<Node>| {
            let name = node.metadata.name.as_deref().unwrap_or("");
            let daemon = |is_new| {
                let found = pods_by_node.get(name)?.iter().find(|pod| pods::is_active(pod) && has_hash(pod, hash) == is_new)?;
                Some((found, pods::is_available(found, min_ready_seconds, now)))
            };
            (name, daemon(false), daemon(true))
        };
        let nodes: Vec<_> = eligible.map(daemons).collect();
        let (rolling, desired) = (strategy.rolling_update.unwrap_or_default(), i32::try_from(nodes.len()).unwrap_or(i32::MAX));
        let resolve = |share: Option<IntOrString>| {
            usize::try_from(resolve_int_or_percent(share.as_ref(), desired, true, &IntOrString::Int(0))).unwrap_or(0)
        };
        Self { nodes, max_surge: resolve(rolling.max_surge), max_unavailable: resolve(rolling.max_unavailable).max(1) }
    }

    /// Replaces all unavailable old pods, and as many available ones as `maxSurge` or `maxUnavailable` allows.
    fn advance(&self, plan: &mut Plan, is_backing_off: impl Fn(&str) -> bool) {
        let (mut in_progress, mut unavailable, mut candidates) = (0, Vec::new(), Vec::new());
        for (node, old, new) in self.nodes.iter().copied() {
            match (old, new) {
                // A replacement that keeps failing still counts against `maxSurge`.
                (Some(_), None) if self.max_surge > 0 && is_backing_off(node) => in_progress += 1,
                (Some((old, true)), None) => candidates.push((node, old)),
                (Some((old, false)), None) => unavailable.push((node, old)),
                // An unready old pod is deleted early, because it may hold a resource that its replacement needs.
                (Some((old, _)), Some((_, is_available))) if is_available || !pods::is_ready(old) => plan.delete.push(old.clone()),
                (None, new) if self.max_surge > 0 || matches!(new, Some((_, true))) => {}
                _ => in_progress += 1,
            }
        }
        if self.max_surge > 0 {
            let next = unavailable.into_iter().chain(candidates.into_iter().take(self.max_surge.saturating_sub(in_progress)));
            plan.create.extend(next.map(|(node, _)| node.to_owned()));
        } else {
            let spare = self.max_unavailable.saturating_sub(in_progress + unavailable.len());
            plan.delete.extend(unavailable.into_iter().chain(candidates.into_iter().take(spare)).map(|(_, old)| old.clone()));
        }
    }
}

/// Computes the DaemonSet's status.
pub(super) fn status(
    set: &DaemonSet,
    template: &PodTemplateSpec,
    nodes: &[Arc<Node>],
    owned: &[Arc<Pod>],
    hash: &str,
    now: Timestamp,
) -> DaemonSetStatus {
    let (pods_by_node, template_pod) = (by_node(owned), Pod { spec: template.spec.clone(), ..Pod::default() });
    let min_ready_seconds = set.spec.min_ready_seconds.unwrap_or(0);
    let (mut desired, mut current, mut ready, mut available, mut updated, mut misscheduled) = (0, 0, 0, 0, 0, 0);
    for node in nodes {
        let on_node = pods_by_node.get(node.metadata.name.as_deref().unwrap_or("")).map(Vec::as_slice).unwrap_or_default();
        if !node_eligibility(&template_pod, node).0 {
            misscheduled += i32::from(!on_node.is_empty());
            continue;
        }
        desired += 1;
        let Some(pod) = on_node.first() else { continue };
        current += 1;
        ready += i32::from(pods::is_ready(pod));
        available += i32::from(pods::is_available(pod, min_ready_seconds, now));
        updated += i32::from(has_hash(pod, hash));
    }
    let nonzero = |count: i32| Some(count).filter(|count| *count != 0);
    let old = set.status.clone().unwrap_or_default();
    DaemonSetStatus {
        desired_number_scheduled: desired,
        current_number_scheduled: current,
        number_misscheduled: misscheduled,
        number_ready: ready,
        number_available: nonzero(available),
        number_unavailable: nonzero(desired - available),
        updated_number_scheduled: nonzero(updated),
        observed_generation: set.metadata.generation,
        collision_count: old.collision_count,
        conditions: old.conditions,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::framework::pods::build::{deleting, labelled, on, pod, ready};
    use serde_json::{Value, json};

    fn node(name: &str, taints: Value) -> Arc<Node> {
        Arc::new(
            serde_json::from_value(json!({"metadata": {"name": name, "labels": {"os": "linux"}}, "spec": {"taints": taints}})).unwrap(),
        )
    }

    fn set() -> DaemonSet {
        serde_json::from_value(json!({"metadata": {"name": "d", "generation": 1}, "spec": {"selector": {},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1}},
            "template": {"spec": {"containers": [], "nodeSelector": {"os": "linux"}}}}}))
        .unwrap()
    }

    fn names(pods: &[Arc<Pod>]) -> Vec<&str> {
        pods.iter().map(|pod| pods::name(pod)).collect()
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    #[test]
    fn every_eligible_node_gets_one_pod() {
        let set = set();
        let template = daemon_template(&set, "h1");
        let nodes = [
            node("a", json!([])),
            node("tainted", json!([{"key": "x", "effect": "NoSchedule"}])),
            node("silent", json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}])),
            node("b", json!([])),
        ];
        let owned = [Arc::new(on(pod("p", "Running"), "b"))];
        let planned = plan(&set, &template, &nodes, &owned, "h1", |_| false, at(0));
        assert_eq!(planned.create, ["a", "silent"]);
        assert!(planned.delete.is_empty());
        let status = status(&set, &template, &nodes, &owned, "h1", at(0));
        assert_eq!((status.desired_number_scheduled, status.current_number_scheduled, status.number_ready), (3, 1, 0));
    }

    #[test]
    fn duplicate_terminal_and_misscheduled_pods_are_deleted() {
        let set = set();
        let template = daemon_template(&set, "h1");
        let nodes = [node("a", json!([])), node("b", json!([{"key": "x", "effect": "NoExecute"}])), node("c", json!([]))];
        let owned: Vec<_> = [
            on(pod("a1", "Running"), "a"),
            on(pod("a2", "Running"), "a"),
            on(pod("b1", "Running"), "b"),
            on(pod("c1", "Failed"), "c"),
            deleting(on(pod("c2", "Running"), "c")),
            on(pod("bound", "Running"), "gone"),
            Pod { spec: pin_to_node(&template, "gone").spec, ..pod("unbound", "Pending") },
        ]
        .map(Arc::new)
        .into();
        let waiting = plan(&set, &template, &nodes, &owned, "h1", |node| node == "c", at(9));
        assert_eq!(names(&waiting.delete), ["a2", "b1", "unbound"]);
        let planned = plan(&set, &template, &nodes, &owned, "h1", |_| false, at(10));
        assert_eq!(names(&planned.delete), ["a2", "b1", "c1", "unbound"]);
        assert_eq!(names(&planned.failed), ["c1"]);
        assert!(planned.create.is_empty(), "c waits until its old pods are gone");
    }

    #[test]
    fn a_rolling_update_replaces_unavailable_pods_first_and_respects_max_unavailable() {
        let set = set();
        let template = daemon_template(&set, "h2");
        let nodes = ["a", "b", "c"].map(|name| node(name, json!([])));
        let old = |name: &str, node: &str| labelled(ready(on(pod(name, "Running"), node), 1), REVISION_HASH_LABEL, "h1");
        let all: Vec<_> = [old("a1", "a"), old("b1", "b"), old("c1", "c")].map(Arc::new).into();
        assert_eq!(names(&plan(&set, &template, &nodes, &all, "h2", |_| false, at(9)).delete), ["a1"]);
        let unavailable = labelled(on(pod("b1", "Running"), "b"), REVISION_HASH_LABEL, "h1");
        let all: Vec<_> = [old("a1", "a"), unavailable, old("c1", "c")].map(Arc::new).into();
        assert_eq!(names(&plan(&set, &template, &nodes, &all, "h2", |_| false, at(9)).delete), ["b1"]);
        let fresh = labelled(on(pod("a2", "Pending"), "a"), REVISION_HASH_LABEL, "h2");
        let all: Vec<_> = [fresh, old("b1", "b"), old("c1", "c")].map(Arc::new).into();
        assert!(plan(&set, &template, &nodes, &all, "h2", |_| false, at(9)).delete.is_empty());
    }

    #[test]
    fn a_surge_deletes_an_old_pod_only_when_its_replacement_is_available() {
        let mut set = set();
        set.spec.update_strategy = serde_json::from_value(json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}})).unwrap();
        let (template, nodes) = (daemon_template(&set, "h2"), ["a", "b"].map(|name| node(name, json!([]))));
        let daemon = |name: &str| labelled(on(pod(name, "Running"), &name[..1]), REVISION_HASH_LABEL, &format!("h{}", &name[1..]));
        let up = |name| ready(daemon(name), 1);
        for (owned, create, delete) in [
            (vec![up("a1"), up("b1")], "a", ""),
            (vec![up("a1"), daemon("a2"), up("b1")], "", ""),
            (vec![up("a1"), daemon("a2"), daemon("b1")], "b", ""),
            (vec![up("a1"), up("a2"), up("b1")], "b", "a1"),
            (vec![daemon("a1"), daemon("a2"), up("b2")], "", "a1"),
            (vec![daemon("a2"), up("b1")], "b", ""),
            (vec![up("a1"), labelled(on(pod("a2", "Failed"), "a"), REVISION_HASH_LABEL, "h2"), up("b1")], "", ""),
            (vec![up("a2"), up("b2")], "", ""),
        ] {
            let owned: Vec<_> = owned.into_iter().map(Arc::new).collect();
            let has_failed = |node: &str| owned.iter().any(|pod| pods::is_terminal(pod) && pods::node(pod) == Some(node));
            let planned = plan(&set, &template, &nodes, &owned, "h2", has_failed, at(9));
            assert_eq!([planned.create.concat(), names(&planned.delete).concat()], [create, delete]);
        }
    }

    #[test]
    fn the_target_node_of_an_unscheduled_pod_comes_from_its_affinity() {
        let template = pin_to_node(&daemon_template(&set(), "h"), "w7");
        let pod = Pod { spec: template.spec, ..Pod::default() };
        assert_eq!(target_node(&pod).as_deref(), Some("w7"));
    }
}
