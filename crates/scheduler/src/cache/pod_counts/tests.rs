use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tricorn_client::Key;
use tricorn_client::scheduling::matches_node_affinity;

use super::*;
use crate::cache::{AffinityTerm, Cache, SpreadConstraint};
use crate::framework::{Filters, TieBreak, select_node};
use crate::testing::{default_profile, delta, info, node, pod, with};

const NODES: [&str; 5] = ["w1", "w2", "w3", "w4", "w5"];
const NAMESPACES: [&str; 2] = ["one", "two"];

fn pick<T: Clone>(rng: &mut StdRng, items: &[T]) -> T {
    items[rng.random_range(0..items.len())].clone()
}

fn random_labels(rng: &mut StdRng, keys: &[&str]) -> Value {
    keys.iter().filter_map(|key| Some((*key, pick(rng, &[Some("a"), Some("a"), Some("b"), Some("b"), None])?))).collect()
}

fn random_term(rng: &mut StdRng) -> Value {
    let selectors = [
        json!({"matchLabels": random_labels(rng, &["app", "tier"])}),
        json!({"matchLabels": {"app": "a"}}),
        json!({"matchExpressions": [{"key": "app", "operator": pick(rng, &["In", "NotIn"]), "values": pick(rng, &[&["a"][..], &["a", "b"]])}]}),
        json!({"matchExpressions": [{"key": "tier", "operator": pick(rng, &["Exists", "DoesNotExist"])}]}),
        Value::Null,
    ];
    json!({"topologyKey": pick(rng, &["host", "zone"]), "labelSelector": pick(rng, &selectors),
        "namespaces": pick(rng, &[&[][..], &[], &["one"], &NAMESPACES]),
        "namespaceSelector": pick(rng, &[Value::Null, Value::Null, json!({}), json!({"matchLabels": {"team": "a"}})])})
}

fn random_pod(rng: &mut StdRng, name: &str) -> Arc<PodInfo> {
    let mut pod = with(pod(name, 0, "0"), "/metadata/labels", random_labels(rng, &["app", "tier"]));
    pod["metadata"]["namespace"] = json!(pick(rng, &NAMESPACES));
    pod["metadata"]["deletionTimestamp"] = json!(rng.random_bool(0.1).then_some("2026-01-01T00:00:00Z"));
    pod["spec"]["nodeSelector"] = json!(rng.random_bool(0.2).then(|| json!({"pool": "a"})));
    for _ in 0..rng.random_range(0..3) {
        let (mut term, kind) = (random_term(rng), pick(rng, &["podAffinity", "podAntiAffinity"]));
        let (list, item) = match rng.random_range(0..3) {
            0 => (&mut pod["spec"]["affinity"][kind]["requiredDuringSchedulingIgnoredDuringExecution"], term),
            1 => (
                &mut pod["spec"]["affinity"][kind]["preferredDuringSchedulingIgnoredDuringExecution"],
                json!({"weight": 5, "podAffinityTerm": term}),
            ),
            _ => {
                (term["maxSkew"], term["minDomains"]) = (json!(1), json!(pick(rng, &[1, 3])));
                term["whenUnsatisfiable"] = json!(pick(rng, &["DoNotSchedule", "ScheduleAnyway"]));
                (&mut pod["spec"]["topologySpreadConstraints"], term)
            }
        };
        *list = list.as_array().into_iter().flatten().cloned().chain([item]).collect();
    }
    info(pod)
}

/// The cluster as plain lists, in which everything is counted anew each time.
#[derive(Default)]
struct Model {
    nodes: BTreeMap<&'static str, Arc<Node>>,
    pods: BTreeMap<Key, (&'static str, Arc<PodInfo>)>,
    namespaces: NamespaceLabels,
}

impl Model {
    fn change(&mut self, cache: &mut Cache, rng: &mut StdRng) {
        let (name, pod_name) = (pick(rng, &NODES), rng.random_range(0..6).to_string());
        let pod = random_pod(rng, &pod_name);
        match rng.random_range(0..12) {
            0..3 => {
                let labels = with(random_labels(rng, &["zone", "pool"]), "/host", json!(name));
                let node =
                    delta::<Node>(with(with(node(name), "/metadata/labels", labels), "/status/allocatable/pods", json!("99"))).object;
                cache.set_node(node.clone());
                self.nodes.insert(name, node);
            }
            3 => {
                cache.remove_node(name);
                self.nodes.remove(name);
            }
            4 => {
                let (name, labels) = (pick(rng, &NAMESPACES), serde_json::from_value(random_labels(rng, &["team"])).unwrap());
                cache.set_namespace(name, Some(&labels));
                self.namespaces.insert(name.to_owned(), labels);
            }
            5..7 => assert_eq!(cache.remove_pod(&pod.key).is_some(), self.pods.remove(&pod.key).is_some()),
            7 => self.pods.get(&pod.key).into_iter().for_each(|(node, same)| drop(cache.set_pod(Arc::new(PodInfo::clone(same)), node))),
            _ => {
                cache.set_pod(pod.clone(), name);
                self.pods.insert(pod.key.clone(), (name, pod));
            }
        }
    }

    fn rebuild(&self) -> Cache {
        let mut cache = Cache::default();
        self.nodes.values().for_each(|node| cache.set_node(node.clone()));
        self.namespaces.iter().for_each(|(name, labels)| assert!(cache.set_namespace(name, Some(labels))));
        self.pods.values().for_each(|(node, pod)| drop(cache.set_pod(pod.clone(), node)));
        cache
    }

    fn domain(&self, node: &str, key: &str) -> Option<&String> {
        self.nodes.get(node)?.labels().get(key)
    }

    /// Whether the pod's required pod affinity, anti-affinity, spreading and node selector allow the node.
    fn allows(&self, pod: &PodInfo, node: &str, nominated: &(&'static str, Arc<PodInfo>)) -> bool {
        let all = || self.pods.values().chain([nominated]);
        let selects = |term: &AffinityTerm, pod: &PodInfo| term.selector.matches(pod, &self.namespaces);
        let is_near = |at: &str, key: &str| self.domain(node, key).is_some() && self.domain(node, key) == self.domain(at, key);
        let repels =
            |a: &PodInfo, b: &PodInfo, at: &str| a.anti_affinity.iter().any(|term| selects(term, b) && is_near(at, &term.topology_key));
        let is_wanted = |other: &PodInfo| pod.affinity.iter().all(|term| selects(term, other));
        let wanted = || self.pods.values().filter(|(_, other)| is_wanted(other));
        let is_first =
            is_wanted(pod) && !wanted().any(|(at, _)| pod.affinity.iter().any(|term| self.domain(at, &term.topology_key).is_some()));
        let has_affinity = |key: &str| self.domain(node, key).is_some() && (is_first || wanted().any(|(at, _)| is_near(at, key)));
        let hard = || pod.spread.iter().filter(|constraint| constraint.hard);
        let is_spread = |SpreadConstraint { topology_key: key, selector, min_domains, max_skew, .. }: &SpreadConstraint| {
            let mut counts: BTreeMap<&String, i64> = BTreeMap::new();
            for (name, node) in &self.nodes {
                if matches_node_affinity(&pod.pod, node) && hard().all(|other| self.domain(name, &other.topology_key).is_some()) {
                    let pods = all().filter(|(at, other)| at == name && selector.matches(other, &self.namespaces));
                    *counts.entry(&node.labels()[key]).or_default() += pods.count() as i64;
                }
            }
            let minimum = counts.values().min().filter(|_| counts.len() >= min_domains.unwrap()).unwrap_or(&0);
            let incoming = i64::from(selector.matches(pod, &self.namespaces));
            self.domain(node, key).is_some_and(|domain| counts.get(domain).unwrap_or(&0) + incoming - minimum <= *max_skew)
        };
        matches_node_affinity(&pod.pod, &self.nodes[node])
            && !all().any(|(at, other)| repels(pod, other, at) || repels(other, pod, at))
            && pod.affinity.iter().all(|term| has_affinity(&term.topology_key))
            && hard().all(is_spread)
    }
}

#[test]
fn incremental_counts_equal_a_recount_after_each_change() {
    let mut verdicts = BTreeSet::new();
    for seed in 0..20 {
        let (mut rng, mut model, mut cache) = (StdRng::seed_from_u64(seed), Model::default(), Cache::default());
        let probes: Vec<_> = (0..6).map(|_| random_pod(&mut rng, "incoming")).collect();
        for step in 0..60 {
            model.change(&mut cache, &mut rng);
            let (rebuilt, nominated) = (model.rebuild(), (pick(&mut rng, &NODES), random_pod(&mut rng, "nominated")));
            for probe in &probes {
                for selector in probe.terms().map(|(_, term)| &term.selector).chain(probe.spread.iter().map(|one| &one.selector)) {
                    let (mut counted, mut recounted) = (BTreeMap::new(), BTreeMap::<&str, i64>::new());
                    cache.count_pods(selector, |node, pods| assert!(counted.insert(cache.nodes.at(node).name(), pods).is_none()));
                    let matching = model.pods.values().filter(|(_, pod)| selector.matches(pod, &model.namespaces));
                    matching.for_each(|(node, _)| *recounted.entry(node).or_default() += 1);
                    assert_eq!(counted, recounted, "seed {seed}, step {step}");
                }
                let held: i64 = cache.terms_selecting(probe).iter().flat_map(|term| term.pods.iter()).map(|(_, pods)| pods).sum();
                let terms = model.pods.values().flat_map(|(_, pod)| pod.terms());
                assert_eq!(held, terms.filter(|(_, term)| term.selector.matches(probe, &model.namespaces)).count() as i64);
                let best =
                    |cache| select_node(default_profile(), probe, cache, TieBreak::default(), None).map_err(|error| error.to_string());
                assert_eq!(best(&cache), best(&rebuilt), "seed {seed}, step {step}");
                cache.with_nominated(&[(nominated.0, &nominated.1)], |cache| {
                    let filters = Filters::new(default_profile(), probe, cache).unwrap();
                    for node in cache.nodes() {
                        let passes = filters.filter(node).is_ok();
                        assert_eq!(passes, model.allows(probe, node.name(), &nominated), "seed {seed}, step {step}");
                        verdicts.insert(passes);
                    }
                });
            }
        }
        model.pods.keys().for_each(|key| drop(cache.remove_pod(key)));
        assert!(cache.pod_counts.by_label.is_empty() && cache.pod_counts.terms.len() == 0, "seed {seed}");
    }
    assert_eq!(verdicts.len(), 2);
}

#[test]
fn unused_selectors_are_dropped() {
    let cache = Cache::default();
    for namespace in 0..2 * MAX_COUNTED_SELECTORS {
        cache.count_pods(&PodSelector::in_namespace(&namespace.to_string(), Some(Default::default())), |_, _| {});
    }
    assert!(cache.pod_counts.counted.borrow().selectors.len() <= MAX_COUNTED_SELECTORS);
}
