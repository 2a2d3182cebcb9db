//! Required pod affinity and anti-affinity, of the pod and of those that are there.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Node;

use crate::cluster::Cluster;
use crate::fit_error::{Check, Rejection};
use crate::pod_info::PodInfo;
use crate::terms::{AffinityTerm, Namespaces, labels};

/// A label's key and value, and with them all nodes that have it.
type Domain<'a> = (&'a str, &'a str);

/// Domains that have pods of some sort, and how many.
#[derive(Default)]
struct Domains<'a>(HashMap<Domain<'a>, i64>);

impl<'a> Domains<'a> {
    fn count<'t>(&mut self, node: &'a Node, terms: impl Iterator<Item = &'t AffinityTerm>, by: i64) {
        for domain in terms.filter_map(|term| domain(node, term)) {
            let pods = self.0.entry(domain).or_insert(0);
            *pods += by;
            if *pods == 0 {
                self.0.remove(&domain);
            }
        }
    }

    fn has(&self, node: &Node, term: &AffinityTerm) -> bool {
        domain(node, term).is_some_and(|domain| self.0.contains_key(&domain))
    }
}

/// Where the pod must not go because of others, where it must not go by its own wish, and where it must.
pub(super) struct Neighbours<'a> {
    pod: &'a PodInfo,
    namespaces: &'a Namespaces,
    keep_out: Domains<'a>,
    avoided: Domains<'a>,
    /// Domains of the affinity terms in which a pod matches all of them.
    wanted: Domains<'a>,
    /// The pod matches its own affinity terms, so it may be the first of its kind.
    suits_itself: bool,
}

fn domain<'a>(node: &'a Node, term: &AffinityTerm) -> Option<Domain<'a>> {
    labels(node).get_key_value(&term.topology_key).map(|(key, value)| (key.as_str(), value.as_str()))
}

impl<'a> Neighbours<'a> {
    pub(super) fn new(pod: &'a PodInfo, cluster: &'a Cluster) -> Self {
        let namespaces = cluster.namespaces.as_ref();
        let suits_itself = pod.affinity.iter().all(|term| term.matches(&pod.pod, namespaces));
        let (keep_out, avoided, wanted) = Default::default();
        let mut neighbours = Self { pod, namespaces, keep_out, avoided, wanted, suits_itself };
        let asks = !pod.affinity.is_empty() || !pod.anti_affinity.is_empty();
        if asks || cluster.has_caring_pods() {
            for info in cluster.nodes() {
                let Some(node) = &info.node else { continue };
                for other in if asks { &info.pods } else { &info.caring } {
                    neighbours.count(other, node, 1);
                }
            }
        }
        neighbours
    }

    /// See [`super::Filters::count`].
    pub(super) fn count(&mut self, other: &PodInfo, node: &'a Node, by: i64) {
        let (pod, namespaces) = (self.pod, self.namespaces);
        self.keep_out.count(node, other.anti_affinity.iter().filter(|term| term.matches(&pod.pod, namespaces)), by);
        self.avoided.count(node, pod.anti_affinity.iter().filter(|term| term.matches(&other.pod, namespaces)), by);
        if pod.affinity.iter().all(|term| term.matches(&other.pod, namespaces)) {
            self.wanted.count(node, pod.affinity.iter(), by);
        }
    }

    pub(super) fn check(&self, node: &Node) -> Result<(), Rejection> {
        if !self.pod.affinity.iter().all(|term| self.wanted.has(node, term)) {
            let has_keys = self.pod.affinity.iter().all(|term| domain(node, term).is_some());
            let may_be_first = self.wanted.0.is_empty() && self.suits_itself && has_keys;
            if !may_be_first {
                let reason = "node(s) didn't match pod affinity rules";
                return Err(Rejection::new(Check::InterPodAffinity, reason, false));
            }
        }
        if self.pod.anti_affinity.iter().any(|term| self.avoided.has(node, term)) {
            let reason = "node(s) didn't match pod anti-affinity rules";
            return Err(Rejection::new(Check::InterPodAffinity, reason, true));
        }
        if !self.keep_out.0.is_empty()
            && labels(node).iter().any(|(key, value)| self.keep_out.0.contains_key(&(key.as_str(), value.as_str())))
        {
            let reason = "node(s) didn't satisfy existing pods anti-affinity rules";
            return Err(Rejection::new(Check::InterPodAffinity, reason, true));
        }
        Ok(())
    }
}
