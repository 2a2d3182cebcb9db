//! Which nodes lack their pod, which pods must go, and the counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, PodTemplateSpec, Toleration,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use tricorn_client::demands::{matches_demands, untolerated};

use crate::apps::deployment::scaled;
use crate::apps::history::HASH;
use crate::framework::pods;

/// Most pods made or removed in one round.
const BURST_PODS: usize = 250;
/// Taints that daemon pods always tolerate, with the effect.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

/// What to do.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Names of nodes that need a pod.
    pub(super) create: Vec<String>,
    pub(super) delete: Vec<Arc<Pod>>,
    /// Failed pods among those to delete, which get an event.
    pub(super) failed: Vec<Arc<Pod>>,
}

/// The template with what every daemon pod gets.
pub(super) fn daemon_template(set: &DaemonSet, hash: &str) -> PodTemplateSpec {
    let spec = set.spec.clone().unwrap_or_default();
    let mut template = spec.template;
    let pod = template.spec.get_or_insert_with(PodSpec::default);
    let tolerations = pod.tolerations.get_or_insert_with(Vec::new);
    let network = pod.host_network == Some(true);
    let more = network.then_some(("node.kubernetes.io/network-unavailable", "NoSchedule"));
    for (key, effect) in TOLERATED.into_iter().chain(more) {
        let toleration = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Default::default()
        };
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }
    let labels = template.metadata.get_or_insert_with(Default::default).labels.get_or_insert_with(BTreeMap::new);
    labels.insert(HASH.to_owned(), hash.to_owned());
    if let Some(count) = set.metadata.annotations.as_ref().and_then(|notes| notes.get("deprecated.daemonset.template.generation")) {
        labels.insert("pod-template-generation".to_owned(), count.clone());
    }
    template
}

/// Pins the pod of a template to one node, by the affinity that the scheduler follows.
pub(super) fn pin(template: &PodTemplateSpec, node: &str) -> PodTemplateSpec {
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

/// The node that a daemon pod is on or is meant for.
pub(super) fn target(pod: &Pod) -> Option<String> {
    if let Some(node) = pods::node(pod) {
        return Some(node.to_owned());
    }
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let fields = terms.iter().flat_map(|term| term.match_fields.iter().flatten());
    fields.filter(|field| field.key == "metadata.name").find_map(|field| field.values.as_ref()?.first().cloned())
}

/// Whether a pod should come to a node, and whether one that is there may stay.
fn suits(pod: &Pod, node: &Node) -> (bool, bool) {
    let named = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).filter(|name| !name.is_empty());
    if named.is_some_and(|named| Some(named) != node.metadata.name.as_deref()) || !matches_demands(pod, node) {
        return (false, false);
    }
    let may_come = untolerated(node, pod, &["NoSchedule", "NoExecute"]).is_none();
    let may_stay = untolerated(node, pod, &["NoExecute"]).is_none();
    (may_come, may_stay)
}

fn by_node(owned: &[Arc<Pod>]) -> BTreeMap<String, Vec<Arc<Pod>>> {
    let mut all: BTreeMap<String, Vec<Arc<Pod>>> = BTreeMap::new();
    for pod in owned {
        if let Some(node) = target(pod) {
            all.entry(node).or_default().push(pod.clone());
        }
    }
    for pods in all.values_mut() {
        pods.sort_by_key(|pod| (pod.metadata.creation_timestamp.as_ref().map(|time| time.0), pods::name(pod).to_owned()));
    }
    all
}

fn has_hash(pod: &Pod, hash: &str) -> bool {
    pod.metadata.labels.as_ref().and_then(|labels| labels.get(HASH)).is_some_and(|own| own == hash)
}

/// What to do so that every suitable node has one pod of the present template.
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
    let (placed, sample) = (by_node(owned), Pod { spec: template.spec.clone(), ..Pod::default() });
    let rollout = Rollout::of(set, nodes.iter().filter(|node| suits(&sample, node).0), &placed, hash, now);
    for node in nodes {
        let name = node.metadata.name.clone().unwrap_or_default();
        let (may_come, may_stay) = suits(&sample, node);
        let here = placed.get(&name).map(Vec::as_slice).unwrap_or_default();
        if here.is_empty() {
            if may_come && !is_backing_off(&name) {
                plan.create.push(name);
            }
            continue;
        }
        let present = here.iter().filter(|pod| !pods::is_deleting(pod));
        let (ended, alive): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) = present.partition(|pod| pods::is_terminal(pod));
        if !may_stay {
            plan.delete.extend(ended.into_iter().chain(alive).cloned());
            continue;
        }
        for pod in ended.into_iter().filter(|_| !is_backing_off(&name)) {
            plan.failed.extend((pods::phase(pod) == "Failed").then(|| pod.clone()));
            plan.delete.push(pod.clone());
        }
        // The oldest stays where there are several; in a surge, the oldest of the present template too.
        let mut seen = BTreeSet::new();
        plan.delete.extend(alive.into_iter().filter(|pod| !seen.insert(rollout.surge > 0 && may_come && has_hash(pod, hash))).cloned());
    }
    // Of a node that is gone, the pod garbage collector takes only those that were bound to it.
    let there: BTreeSet<&str> = nodes.iter().filter_map(|node| node.metadata.name.as_deref()).collect();
    let astray = placed.iter().filter(|(node, _)| !there.contains(node.as_str())).flat_map(|(_, pods)| pods);
    plan.delete.extend(astray.filter(|pod| pods::node(pod).is_none() && !pods::is_deleting(pod)).cloned());
    if plan.create.is_empty() && plan.delete.is_empty() {
        rollout.advance(&mut plan, is_backing_off);
    }
    plan.create.truncate(BURST_PODS);
    plan.delete.truncate(BURST_PODS);
    plan
}

/// A pod that is active, and whether it is available.
type Daemon<'a> = Option<(&'a Arc<Pod>, bool)>;

/// Where a rolling update stands.
#[derive(Default)]
struct Rollout<'a> {
    /// The nodes that are to have a pod, each with one of an older template and one of the present.
    nodes: Vec<(&'a str, Daemon<'a>, Daemon<'a>)>,
    /// So many may have a new pod beside an old one that is available.
    surge: usize,
    /// Without a surge, so many may be without an available pod.
    unavailable: usize,
}

impl<'a> Rollout<'a> {
    fn of(
        set: &DaemonSet,
        suited: impl Iterator<Item = &'a Arc<Node>>,
        placed: &'a BTreeMap<String, Vec<Arc<Pod>>>,
        hash: &str,
        now: Timestamp,
    ) -> Self {
        let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.clone()).unwrap_or_default();
        if strategy.type_.as_deref() == Some("OnDelete") {
            return Self::default();
        }
        let wait = set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
        let daemons = |node: &'a Arc<Node>| {
            let name = node.metadata.name.as_deref().unwrap_or("");
            let daemon = |is_new| {
                let found = placed.get(name)?.iter().find(|pod| pods::is_active(pod) && has_hash(pod, hash) == is_new)?;
                Some((found, pods::is_available(found, wait, now)))
            };
            (name, daemon(false), daemon(true))
        };
        let nodes: Vec<_> = suited.map(daemons).collect();
        let (rolling, desired) = (strategy.rolling_update.unwrap_or_default(), i32::try_from(nodes.len()).unwrap_or(i32::MAX));
        let of_all = |share: Option<IntOrString>| usize::try_from(scaled(share.as_ref(), desired, true, &IntOrString::Int(0))).unwrap_or(0);
        Self { nodes, surge: of_all(rolling.max_surge), unavailable: of_all(rolling.max_unavailable).max(1) }
    }

    /// Replaces old pods: all that are not available anyway, and as many others as may be.
    fn advance(&self, plan: &mut Plan, is_backing_off: impl Fn(&str) -> bool) {
        let (mut under_way, mut broken, mut candidates) = (0, Vec::new(), Vec::new());
        for (node, old, new) in self.nodes.iter().copied() {
            match (old, new) {
                // A successor that keeps failing holds its share of the surge.
                (Some(_), None) if self.surge > 0 && is_backing_off(node) => under_way += 1,
                (Some((old, true)), None) => candidates.push((node, old)),
                (Some((old, false)), None) => broken.push((node, old)),
                // One that is not ready may hold what its successor needs.
                (Some((old, _)), Some((_, is_up))) if is_up || !pods::is_ready(old) => plan.delete.push(old.clone()),
                (None, new) if self.surge > 0 || matches!(new, Some((_, true))) => {}
                _ => under_way += 1,
            }
        }
        if self.surge > 0 {
            let next = broken.into_iter().chain(candidates.into_iter().take(self.surge.saturating_sub(under_way)));
            plan.create.extend(next.map(|(node, _)| node.to_owned()));
        } else {
            let spare = self.unavailable.saturating_sub(under_way + broken.len());
            plan.delete.extend(broken.into_iter().chain(candidates.into_iter().take(spare)).map(|(_, old)| old.clone()));
        }
    }
}

/// The counts of the status.
pub(super) fn status(
    set: &DaemonSet,
    template: &PodTemplateSpec,
    nodes: &[Arc<Node>],
    owned: &[Arc<Pod>],
    hash: &str,
    now: Timestamp,
) -> DaemonSetStatus {
    let (placed, sample) = (by_node(owned), Pod { spec: template.spec.clone(), ..Pod::default() });
    let wait = set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
    let (mut desired, mut current, mut ready, mut available, mut updated, mut misplaced) = (0, 0, 0, 0, 0, 0);
    for node in nodes {
        let here = placed.get(node.metadata.name.as_deref().unwrap_or("")).map(Vec::as_slice).unwrap_or_default();
        if !suits(&sample, node).0 {
            misplaced += i32::from(!here.is_empty());
            continue;
        }
        desired += 1;
        let Some(pod) = here.first() else { continue };
        current += 1;
        ready += i32::from(pods::is_ready(pod));
        available += i32::from(pods::is_available(pod, wait, now));
        updated += i32::from(has_hash(pod, hash));
    }
    let some = |count: i32| Some(count).filter(|count| *count != 0);
    let old = set.status.clone().unwrap_or_default();
    DaemonSetStatus {
        desired_number_scheduled: desired,
        current_number_scheduled: current,
        number_misscheduled: misplaced,
        number_ready: ready,
        number_available: some(available),
        number_unavailable: some(desired - available),
        updated_number_scheduled: some(updated),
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
    fn every_suitable_node_gets_one() {
        let set = set();
        let template = daemon_template(&set, "h1");
        let nodes = [
            node("a", json!([])),
            node("tainted", json!([{"key": "x", "effect": "NoSchedule"}])),
            node("silent", json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}])),
            node("b", json!([])),
        ];
        let owned = [Arc::new(on(pod("p", "Running"), "b"))];
        let made = plan(&set, &template, &nodes, &owned, "h1", |_| false, at(0));
        assert_eq!(made.create, ["a", "silent"]);
        assert!(made.delete.is_empty());
        let status = status(&set, &template, &nodes, &owned, "h1", at(0));
        assert_eq!((status.desired_number_scheduled, status.current_number_scheduled, status.number_ready), (3, 1, 0));
    }

    #[test]
    fn surplus_ended_and_unwelcome_pods_go() {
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
            Pod { spec: pin(&template, "gone").spec, ..pod("unbound", "Pending") },
        ]
        .map(Arc::new)
        .into();
        let waiting = plan(&set, &template, &nodes, &owned, "h1", |node| node == "c", at(9));
        assert_eq!(names(&waiting.delete), ["a2", "b1", "unbound"]);
        let made = plan(&set, &template, &nodes, &owned, "h1", |_| false, at(10));
        assert_eq!(names(&made.delete), ["a2", "b1", "c1", "unbound"]);
        assert_eq!(names(&made.failed), ["c1"]);
        assert!(made.create.is_empty(), "c waits until its old pods are gone");
    }

    #[test]
    fn a_rolling_update_replaces_broken_pods_and_one_good_one() {
        let set = set();
        let template = daemon_template(&set, "h2");
        let nodes = ["a", "b", "c"].map(|name| node(name, json!([])));
        let old = |name: &str, node: &str| labelled(ready(on(pod(name, "Running"), node), 1), HASH, "h1");
        let all: Vec<_> = [old("a1", "a"), old("b1", "b"), old("c1", "c")].map(Arc::new).into();
        assert_eq!(names(&plan(&set, &template, &nodes, &all, "h2", |_| false, at(9)).delete), ["a1"]);
        let broken = labelled(on(pod("b1", "Running"), "b"), HASH, "h1");
        let all: Vec<_> = [old("a1", "a"), broken, old("c1", "c")].map(Arc::new).into();
        assert_eq!(names(&plan(&set, &template, &nodes, &all, "h2", |_| false, at(9)).delete), ["b1"]);
        let fresh = labelled(on(pod("a2", "Pending"), "a"), HASH, "h2");
        let all: Vec<_> = [fresh, old("b1", "b"), old("c1", "c")].map(Arc::new).into();
        assert!(plan(&set, &template, &nodes, &all, "h2", |_| false, at(9)).delete.is_empty());
    }

    #[test]
    fn in_a_surge_an_old_pod_goes_only_when_its_successor_is_available() {
        let mut set = set();
        set.spec.as_mut().unwrap().update_strategy =
            serde_json::from_value(json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}})).unwrap();
        let (template, nodes) = (daemon_template(&set, "h2"), ["a", "b"].map(|name| node(name, json!([]))));
        let daemon = |name: &str| labelled(on(pod(name, "Running"), &name[..1]), HASH, &format!("h{}", &name[1..]));
        let up = |name| ready(daemon(name), 1);
        for (owned, create, delete) in [
            (vec![up("a1"), up("b1")], "a", ""),
            (vec![up("a1"), daemon("a2"), up("b1")], "", ""),
            (vec![up("a1"), daemon("a2"), daemon("b1")], "b", ""),
            (vec![up("a1"), up("a2"), up("b1")], "b", "a1"),
            (vec![daemon("a1"), daemon("a2"), up("b2")], "", "a1"),
            (vec![daemon("a2"), up("b1")], "b", ""),
            (vec![up("a1"), labelled(on(pod("a2", "Failed"), "a"), HASH, "h2"), up("b1")], "", ""),
            (vec![up("a2"), up("b2")], "", ""),
        ] {
            let owned: Vec<_> = owned.into_iter().map(Arc::new).collect();
            let has_failed = |node: &str| owned.iter().any(|pod| pods::is_terminal(pod) && pods::node(pod) == Some(node));
            let made = plan(&set, &template, &nodes, &owned, "h2", has_failed, at(9));
            assert_eq!([made.create.concat(), names(&made.delete).concat()], [create, delete]);
        }
    }

    #[test]
    fn a_pinned_pod_is_found_by_its_node() {
        let template = pin(&daemon_template(&set(), "h"), "w7");
        let pod = Pod { spec: template.spec, ..Pod::default() };
        assert_eq!(target(&pod).as_deref(), Some("w7"));
    }
}
