//! Finds objects by their labels without scanning a namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::Selector;
use kube::{Resource, ResourceExt};
use tricorn_client::Index;

/// Index function for [`selected`]: one value for each label.
pub(crate) fn by_label<K: Resource>(object: &K) -> Vec<String> {
    index_values(object.meta().namespace.as_deref().unwrap_or_default(), object.labels()).collect()
}

fn index_values(namespace: &str, labels: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    labels.iter().map(move |(key, value)| format!("{namespace}/{key}={value}"))
}

/// The objects of a namespace (empty for cluster-scoped kinds) that have all of `labels`, found through the rarest label.
pub(crate) fn selected<K: Resource + Send + Sync + 'static>(
    index: &Index<K>,
    namespace: &str,
    labels: &BTreeMap<String, String>,
) -> Vec<Arc<K>> {
    let Some(rarest) = index_values(namespace, labels).min_by_key(|value| index.count(value)) else {
        return index.informer().in_namespace(namespace);
    };
    let mut objects = index.get(&rarest);
    objects.retain(|object| has_all(object.as_ref(), labels));
    objects
}

/// Whether `object` has all of `labels`.
pub(crate) fn has_all(object: &impl Resource, labels: &BTreeMap<String, String>) -> bool {
    labels.iter().all(|(key, value)| object.labels().get(key) == Some(value))
}

/// A workload's selector; `None` if it is invalid or empty, since no workload may claim everything.
pub(crate) fn workload_selector(selector: &LabelSelector) -> Option<Selector> {
    Selector::try_from(selector.clone()).ok().filter(|selector| !selector.selects_all())
}
