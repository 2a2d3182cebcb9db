//! Pod affinity terms, parsed once and matched often.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt};

/// Labels of namespaces by name.
pub(crate) type NamespaceLabels = BTreeMap<String, BTreeMap<String, String>>;

/// Returns `None` for an absent or invalid selector, which matches nothing.
pub(crate) fn parse_selector(selector: Option<&LabelSelector>) -> Option<Selector> {
    selector.and_then(|selector| Selector::try_from(selector.clone()).ok())
}

/// One pod affinity or anti-affinity term.
#[derive(Clone, Debug)]
pub(crate) struct AffinityTerm {
    selector: Option<Selector>,
    namespaces: BTreeSet<String>,
    namespace_selector: Option<Selector>,
    pub(crate) topology_key: String,
}

impl AffinityTerm {
    /// Parses a term of `pod`.
    pub(crate) fn of(term: &PodAffinityTerm, pod: &Pod) -> Self {
        // The API server merged `matchLabelKeys` into the selector when the pod was created.
        let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.extend(pod.metadata.namespace.clone());
        }
        Self {
            selector: parse_selector(term.label_selector.as_ref()),
            namespaces,
            namespace_selector: parse_selector(term.namespace_selector.as_ref()),
            topology_key: term.topology_key.clone(),
        }
    }

    /// Whether the term selects `pod`.
    pub(crate) fn matches(&self, pod: &Pod, namespaces: &NamespaceLabels) -> bool {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or("");
        let empty = BTreeMap::new();
        let by_label = || {
            let labels = namespaces.get(namespace).unwrap_or(&empty);
            self.namespace_selector.as_ref().is_some_and(|selector| selector.matches(labels))
        };
        let labels = pod.metadata.labels.as_ref().unwrap_or(&empty);
        self.selector.as_ref().is_some_and(|selector| selector.matches(labels)) && (self.namespaces.contains(namespace) || by_label())
    }
}
