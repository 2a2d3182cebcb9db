//! Finds objects by their labels, and selectors by the labels that they match, without scanning a namespace.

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

/// The index values of an object whose selector requires these labels, for [`selecting`]: each prefix of the sorted labels, and the whole
/// list followed by a semicolon. They form a trie, so a label that many selectors share costs nothing.
pub(crate) fn by_required_labels(owner: &impl Resource, required: Option<&BTreeMap<String, String>>) -> Vec<String> {
    let (mut prefix, mut values) = (owner.namespace().unwrap_or_default(), Vec::new());
    for (key, value) in required.into_iter().flatten() {
        prefix = format!("{prefix},{key}={value}");
        values.push(prefix.clone());
    }
    values.push(prefix + ";");
    values
}

/// The objects in the namespace of `object` that require only labels which it has. The caller checks any `matchExpressions`.
pub(crate) fn selecting<K>(index: &Index<K>, object: &impl Resource) -> Vec<Arc<K>> {
    let (mut found, mut prefixes) = (Vec::new(), vec![(object.namespace().unwrap_or_default(), object.labels().iter())]);
    while let Some((prefix, mut rest)) = prefixes.pop() {
        while let Some((key, value)) = rest.next() {
            let longer = [prefix.as_str(), ",", key, "=", value].concat();
            if index.count(&longer) > 0 {
                prefixes.push((longer, rest.clone()));
            }
        }
        found.extend(index.get(&(prefix + ";")));
    }
    found
}

/// Whether `object` has all of `labels`.
pub(crate) fn has_all(object: &impl Resource, labels: &BTreeMap<String, String>) -> bool {
    labels.iter().all(|(key, value)| object.labels().get(key) == Some(value))
}

/// A workload's selector; `None` if it is invalid or empty, since no workload may claim everything.
pub(crate) fn workload_selector(selector: &LabelSelector) -> Option<Selector> {
    Selector::try_from(selector.clone()).ok().filter(|selector| !selector.selects_all())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use tricorn_client::Informer;

    use super::*;

    #[test]
    fn exactly_the_selectors_that_match_are_found() {
        // Each of three labels is absent or has one of two values. An object's labels stand for its selector too.
        let object = |namespace: &str, number: u32| {
            let mut pod = Pod::default();
            (pod.metadata.namespace, pod.metadata.name) = (Some(namespace.to_owned()), Some(format!("{number:02}")));
            let digits = [("a", number % 3), ("b", number / 3 % 3), ("c", number / 9)].into_iter().filter(|(_, digit)| *digit > 0);
            pod.labels_mut().extend(digits.map(|(key, digit)| (key.to_owned(), digit.to_string())));
            pod
        };
        let cache = Informer::<Pod>::new();
        (0..27).flat_map(|number| [object("ns", number), object("other", number)]).for_each(|pod| cache.apply(pod));
        let index = cache.index(|pod: &Pod| by_required_labels(pod, Some(pod.labels())));
        for pod in cache.in_namespace("ns") {
            let (mut found, mut expected) = (selecting(&index, pod.as_ref()), cache.in_namespace("ns"));
            found.sort_by_key(|one| one.name_any());
            expected.retain(|one| has_all(pod.as_ref(), one.labels()));
            assert_eq!(found, expected);
        }
    }
}
