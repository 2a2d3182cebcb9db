//! Finds the selectors that may match a pod without trying all of them. Each is filed under a namespace and a label that it requires.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use tricorn_meta::label_selector::{LabelSelector, Requirement};

use super::pod::{Endpoint, Labels};
use super::spec::{Namespaces, Selector};

/// A requirement that lists more values is filed under its key alone, since namespace values and pod values multiply.
const MAX_INDEXED_VALUES: usize = 16;

/// Something that is true of a pod or of its namespace.
#[derive(Clone, Copy, Hash)]
enum Fact<'a> {
    Always,
    Name(&'a str),
    Key(&'a str),
    Label(&'a str, &'a str),
}

/// Names of things that have selectors.
#[derive(Default)]
pub struct Index {
    hasher: RandomState,
    /// By the hash of a fact about the namespace and one about the pod. A collision only adds a candidate.
    buckets: HashMap<u64, HashSet<Arc<str>>>,
    buckets_of: HashMap<Arc<str>, Vec<u64>>,
}

impl Index {
    /// Makes `name` a candidate for every pod that `selector` matches.
    pub fn insert(&mut self, name: &Arc<str>, selector: &Selector) {
        let namespace_choices = match &selector.namespaces {
            Namespaces::Named(name) => vec![vec![Fact::Name(name)]],
            Namespaces::Matching(labels) => required_facts(labels),
        };
        // Selectors often share one label and differ in another. Taking the emptiest buckets files them under the one that differs.
        let emptiest = |choices: Vec<Vec<u64>>| {
            let load = |buckets: &Vec<u64>| buckets.iter().filter_map(|bucket| self.buckets.get(bucket)).map(HashSet::len).sum::<usize>();
            choices.into_iter().min_by_key(load).unwrap_or_default()
        };
        let pod_choices = required_facts(&selector.pods);
        let by_pod = pod_choices.iter().map(|pod| self.combine(&namespace_choices[0], pod));
        let by_namespace = namespace_choices.iter().map(|namespace| self.combine(namespace, &pod_choices[0]));
        let buckets = emptiest(by_pod.chain(by_namespace).collect());
        for bucket in &buckets {
            self.buckets.entry(*bucket).or_default().insert(name.clone());
        }
        self.buckets_of.entry(name.clone()).or_default().extend(buckets);
    }

    /// Removes `name` with all its selectors.
    pub fn remove(&mut self, name: &str) {
        for bucket in self.buckets_of.remove(name).into_iter().flatten() {
            if let Some(names) = self.buckets.get_mut(&bucket)
                && names.remove(name)
                && names.is_empty()
            {
                self.buckets.remove(&bucket);
            }
        }
    }

    /// Every name with a selector that matches `endpoint`, and perhaps some others.
    pub fn candidates(&self, endpoint: &Endpoint) -> BTreeSet<Arc<str>> {
        let mut namespace = vec![Fact::Always, Fact::Name(&endpoint.pod.namespace)];
        namespace.extend(endpoint.namespace_labels.iter().flat_map(|labels| facts(labels)));
        let pod: Vec<Fact> = facts(&endpoint.pod.labels).chain([Fact::Always]).collect();
        // Labels multiply too, so for a pod with very many it is cheaper to try every name.
        if namespace.len() * pod.len() > self.buckets_of.len() {
            return self.buckets_of.keys().cloned().collect();
        }
        self.combine(&namespace, &pod).iter().filter_map(|bucket| self.buckets.get(bucket)).flatten().cloned().collect()
    }

    fn combine(&self, namespace: &[Fact], pod: &[Fact]) -> Vec<u64> {
        namespace.iter().flat_map(|namespace| pod.iter().map(move |pod| self.hasher.hash_one((namespace, pod)))).collect()
    }
}

fn facts(labels: &Labels) -> impl Iterator<Item = Fact<'_>> {
    labels.iter().flat_map(|(key, value)| [Fact::Key(key), Fact::Label(key, value)])
}

/// One or more lists of facts. Whatever the selector matches has a fact of each list.
fn required_facts(selector: &LabelSelector) -> Vec<Vec<Fact<'_>>> {
    let mut choices = Vec::new();
    for requirement in selector.requirements() {
        match requirement {
            Requirement::In(key, values) if values.len() <= MAX_INDEXED_VALUES => {
                choices.push(values.iter().map(|value| Fact::Label(key, value)).collect());
            }
            Requirement::In(key, _) | Requirement::Exists(key) => choices.push(vec![Fact::Key(key)]),
            _ => {}
        }
    }
    if choices.is_empty() {
        choices.push(vec![Fact::Always]);
    }
    choices
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::policy::pod::PodInfo;

    #[test]
    fn among_many_selectors_a_pod_has_few_candidates_and_all_that_match() {
        let parse = |text: &str| LabelSelector::parse(text).unwrap();
        let (mut index, mut selectors) = (Index::default(), Vec::new());
        for i in 0..1000 {
            selectors.push(Selector { namespaces: Namespaces::Named("shop".into()), pods: parse(&format!("app=web,id={i}")) });
            selectors.push(Selector { namespaces: Namespaces::Named(format!("other-{i}")), pods: parse("") });
            selectors.push(Selector { namespaces: Namespaces::Matching(parse(&format!("env=prod,team={i}"))), pods: parse("") });
        }
        selectors.push(Selector { namespaces: Namespaces::Matching(parse("env!=test")), pods: parse("id,!old") });
        selectors.push(Selector { namespaces: Namespaces::Matching(parse("")), pods: parse("id in (6,7)") });
        selectors.iter().for_each(|selector| index.insert(&selector.id().into(), selector));
        let labels = |pairs: [(&str, &str); 2]| Labels::from(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let endpoint = Endpoint {
            pod: Arc::new(PodInfo { namespace: "shop".into(), labels: labels([("app", "web"), ("id", "7")]), ..PodInfo::default() }),
            namespace_labels: Some(Arc::new(labels([("env", "prod"), ("team", "9")]))),
            is_local: false,
            bridge_port: None,
        };

        let candidates = index.candidates(&endpoint);
        let matching: Vec<String> = selectors.iter().filter(|selector| selector.matches(&endpoint)).map(Selector::id).collect();
        assert_eq!(matching.len(), 4);
        assert!(matching.iter().all(|id| candidates.contains(id.as_str())));
        assert!(candidates.len() <= 6, "{candidates:?}");

        selectors.iter().for_each(|selector| index.remove(&selector.id()));
        assert!(index.buckets.is_empty());
    }
}
