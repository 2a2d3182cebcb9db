//! Selects pods by namespace and labels, and finds the selectors that match a pod without trying them all.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use ahash::{HashMap, RandomState};
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Expression, Selector, SelectorExt};

use super::PodInfo;

/// Labels of namespaces by name.
pub(crate) type NamespaceLabels = BTreeMap<String, BTreeMap<String, String>>;

/// Returns `None` for an absent or invalid selector, which matches nothing.
pub(crate) fn parse_selector(selector: Option<&LabelSelector>) -> Option<Selector> {
    selector.and_then(|selector| Selector::try_from(selector.clone()).ok())
}

/// A hash for indexes whose hits are checked, so that a collision only costs time.
pub(super) fn index_hash(value: impl Hash) -> u32 {
    RandomState::with_seeds(1, 2, 3, 4).hash_one(value) as u32
}

/// The namespaces that are named, and those that match the selector.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Namespaces {
    names: BTreeSet<String>,
    selector: Option<Selector>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodSelector {
    labels: Vec<Expression>,
    /// The pod must be in each of these sets.
    namespaces: Vec<Namespaces>,
    skips_terminating: bool,
}

impl PodSelector {
    /// Without `labels` it matches no pod.
    fn new(labels: Option<Selector>, namespaces: Namespaces, skips_terminating: bool) -> Self {
        let namespaces = vec![if labels.is_some() { namespaces } else { Namespaces::default() }];
        Self { labels: labels.into_iter().flatten().collect(), namespaces, skips_terminating }
    }

    /// Selects among the pods of one namespace that are not terminating.
    pub(crate) fn in_namespace(namespace: &str, labels: Option<Selector>) -> Self {
        Self::new(labels, Namespaces { names: [namespace.to_owned()].into(), selector: None }, true)
    }

    /// Selects the pods that all terms select.
    pub(crate) fn all_of(terms: &[AffinityTerm]) -> Self {
        let selectors = || terms.iter().map(|term| &term.selector);
        Self {
            labels: selectors().flat_map(|selector| selector.labels.clone()).collect(),
            namespaces: selectors().flat_map(|selector| selector.namespaces.clone()).collect(),
            skips_terminating: false,
        }
    }

    pub(crate) fn matches(&self, pod: &PodInfo, namespaces: &NamespaceLabels) -> bool {
        let (namespace, no_labels) = (&pod.key.namespace, BTreeMap::new());
        let by_label = |selector: &Selector| selector.matches(namespaces.get(namespace).unwrap_or(&no_labels));
        self.namespaces.iter().all(|set| set.names.contains(namespace) || set.selector.as_ref().is_some_and(by_label))
            && self.labels.iter().all(|expression| expression.matches(pod.labels()))
            && !(self.skips_terminating && pod.is_terminating())
    }

    pub(super) fn expressions(&self) -> &[Expression] {
        &self.labels
    }

    pub(super) fn reads_namespace_labels(&self) -> bool {
        self.namespaces.iter().any(|set| set.selector.is_some())
    }

    /// The namespace that every matching pod is in, if there is one.
    pub(super) fn only_namespace(&self) -> Option<&str> {
        let single = self.namespaces.iter().find(|set| set.selector.is_none() && set.names.len() == 1)?;
        single.names.first().map(String::as_str)
    }

    /// The labels that every matching pod has.
    pub(super) fn required_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.iter().filter_map(required_label)
    }

    fn bucket(&self) -> u32 {
        index_hash((self.only_namespace(), self.required_labels().last()))
    }
}

/// The key and value of the label without which the expression does not match.
pub(crate) fn required_label(expression: &Expression) -> Option<(&str, &str)> {
    match expression {
        Expression::Equal(key, value) => Some((key, value)),
        Expression::In(key, values) if values.len() == 1 => Some((key, values.first()?)),
        _ => None,
    }
}

impl Hash for PodSelector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.namespaces.iter().for_each(|set| set.names.hash(state));
        for expression in &self.labels {
            match expression {
                Expression::Equal(key, value) | Expression::NotEqual(key, value) => (key, value).hash(state),
                Expression::In(key, values) | Expression::NotIn(key, values) => (key, values).hash(state),
                Expression::Exists(key) | Expression::DoesNotExist(key) => key.hash(state),
            }
        }
    }
}

/// One pod affinity or anti-affinity term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct AffinityTerm {
    pub(crate) selector: PodSelector,
    pub(crate) topology_key: String,
}

impl AffinityTerm {
    /// Parses a term of `pod`.
    pub(crate) fn of(term: &PodAffinityTerm, pod: &Pod) -> Self {
        // The API server merged `matchLabelKeys` into the selector when the pod was created.
        let mut names: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
        if names.is_empty() && term.namespace_selector.is_none() {
            names.extend(pod.metadata.namespace.clone());
        }
        let namespaces = Namespaces { names, selector: parse_selector(term.namespace_selector.as_ref()) };
        let selector = PodSelector::new(parse_selector(term.label_selector.as_ref()), namespaces, false);
        Self { selector, topology_key: term.topology_key.clone() }
    }
}

/// A map from selectors to values. Each selector is filed under its namespace and one label that it requires.
#[derive(Clone, Default)]
pub(super) struct SelectorMap<V> {
    buckets: HashMap<u32, HashMap<PodSelector, V>>,
    len: usize,
}

impl<V: Default> SelectorMap<V> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Calls `change` on the selector's value, which starts as the default. The entry is kept if `change` returns true.
    pub(super) fn update(&mut self, selector: &PodSelector, change: impl FnOnce(&mut V) -> bool) {
        let at = selector.bucket();
        let bucket = self.buckets.entry(at).or_default();
        if !bucket.contains_key(selector) {
            bucket.insert(selector.clone(), V::default());
            self.len += 1;
        }
        if !bucket.get_mut(selector).is_some_and(change) {
            bucket.remove(selector);
            self.len -= 1;
        }
        if bucket.is_empty() {
            self.buckets.remove(&at);
        }
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&PodSelector, &V) -> bool) {
        self.buckets.retain(|_, bucket| {
            bucket.retain(|selector, value| keep(selector, value));
            !bucket.is_empty()
        });
        self.len = self.buckets.values().map(HashMap::len).sum();
    }

    pub(super) fn matching<'a>(&'a self, pod: &PodInfo, namespaces: &NamespaceLabels) -> Vec<(&'a PodSelector, &'a V)> {
        let entries = self.buckets_of(pod).into_iter().filter_map(|at| self.buckets.get(&at)).flatten();
        entries.filter(|(selector, _)| selector.matches(pod, namespaces)).collect()
    }

    pub(super) fn change_matching(&mut self, pod: &PodInfo, namespaces: &NamespaceLabels, mut change: impl FnMut(&mut V)) {
        for at in self.buckets_of(pod) {
            let entries = self.buckets.get_mut(&at).into_iter().flatten();
            entries.filter(|(selector, _)| selector.matches(pod, namespaces)).for_each(|(_, value)| change(value));
        }
    }

    /// The buckets that can hold a selector which matches the pod, each once.
    fn buckets_of(&self, pod: &PodInfo) -> Vec<u32> {
        if self.buckets.is_empty() {
            return Vec::new();
        }
        let labels = pod.labels().iter().map(|(key, value)| Some((key.as_str(), value.as_str()))).chain([None]);
        let all = labels.flat_map(|label| [Some(pod.key.namespace.as_str()), None].map(|namespace| index_hash((namespace, label))));
        let mut found: Vec<u32> = all.filter(|at| self.buckets.contains_key(at)).collect();
        found.sort_unstable();
        found.dedup();
        found
    }
}
