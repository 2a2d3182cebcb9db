//! Counts pods by node for affinity and spreading. The counts follow each change of a pod, so a scheduling cycle visits no pod.

#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::pod_selector::{SelectorMap, index_hash};
use super::{Counts, NamespaceLabels, NodeId, Nodes, PodInfo, PodSelector};

/// At this many counted selectors, those that the last half as many reads did not use are dropped. They are counted again if needed.
const MAX_COUNTED_SELECTORS: usize = 4096;
/// Stands in the label index for a label that every pod has.
const ANY_LABEL: u32 = 0;

pub(crate) type NodeCounts = Counts<NodeId>;

/// Which list of a pod's affinity a term is from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TermKind {
    Affinity,
    AntiAffinity,
    /// With its weight, which is negative for anti-affinity.
    Preferred(i64),
}

/// The pods that have one term.
#[derive(Clone)]
pub(crate) struct TermHolders {
    pub(crate) kind: TermKind,
    pub(crate) topology_key: String,
    pub(crate) pods: NodeCounts,
}

#[derive(Clone, Default)]
struct Counted {
    pods: Option<NodeCounts>,
    last_read: usize,
}

#[derive(Clone, Default)]
struct CountedSelectors {
    selectors: SelectorMap<Counted>,
    reads: usize,
}

#[derive(Clone, Default)]
pub(super) struct PodCounts {
    /// The number of pods by hash of a label, hash of the namespace and node. It tells where to look for the first count of a selector.
    by_label: BTreeMap<(u32, u32, NodeId), i32>,
    /// The selectors that cycles have asked for.
    counted: RefCell<CountedSelectors>,
    /// The affinity terms of the pods.
    terms: SelectorMap<Vec<TermHolders>>,
}

impl PodCounts {
    /// Counts a pod that was added to a node (`delta` is 1) or removed from it (-1).
    pub(super) fn add(&mut self, pod: &PodInfo, node: NodeId, delta: i32, namespaces: &NamespaceLabels) {
        let namespace = index_hash(pod.key.namespace.as_str());
        for label in pod.labels().iter().map(|(key, value)| index_hash((key.as_str(), value.as_str()))).chain([ANY_LABEL]) {
            let count = self.by_label.entry((label, namespace, node)).or_default();
            *count += delta;
            if *count == 0 {
                self.by_label.remove(&(label, namespace, node));
            }
        }
        let delta = i64::from(delta);
        let count = |counted: &mut Counted| counted.pods.iter_mut().for_each(|pods| pods.add(&node, delta));
        self.counted.get_mut().selectors.change_matching(pod, namespaces, count);
        for (kind, term) in pod.terms() {
            self.terms.update(&term.selector, |all| {
                let at = all.iter().position(|known| known.kind == kind && known.topology_key == term.topology_key).unwrap_or_else(|| {
                    all.push(TermHolders { kind, topology_key: term.topology_key.clone(), pods: NodeCounts::default() });
                    all.len() - 1
                });
                all[at].pods.add(&node, delta);
                all.retain(|holders| !holders.pods.is_empty());
                !all.is_empty()
            });
        }
    }

    pub(super) fn namespace_labels_changed(&mut self) {
        self.counted.get_mut().selectors.retain(|selector, _| !selector.reads_namespace_labels());
    }

    /// Calls `visit` with each node that has matching pods, and their number.
    pub(super) fn visit(&self, selector: &PodSelector, nodes: &Nodes, namespaces: &NamespaceLabels, mut visit: impl FnMut(NodeId, i64)) {
        let CountedSelectors { selectors, reads } = &mut *self.counted.borrow_mut();
        *reads += 1;
        if selectors.len() >= MAX_COUNTED_SELECTORS {
            selectors.retain(|_, counted| *reads - counted.last_read <= MAX_COUNTED_SELECTORS / 2);
        }
        selectors.update(selector, |counted| {
            counted.last_read = *reads;
            let pods = counted.pods.get_or_insert_with(|| self.count(selector, nodes, namespaces));
            pods.iter().for_each(|(node, count)| visit(*node, count));
            true
        });
    }

    /// Looks only at the nodes that have the rarest of the labels that the selector requires.
    fn count(&self, selector: &PodSelector, nodes: &Nodes, namespaces: &NamespaceLabels) -> NodeCounts {
        let (first, last) = selector.only_namespace().map(index_hash).map_or((0, u32::MAX), |namespace| (namespace, namespace));
        let with_label = |label: u32| -> Vec<NodeId> {
            self.by_label.range((label, first, NodeId::MIN)..=(label, last, NodeId::MAX)).map(|((_, _, node), _)| *node).collect()
        };
        let rarest = selector.required_labels().map(|label| with_label(index_hash(label))).min_by_key(Vec::len);
        let mut candidates = rarest.unwrap_or_else(|| with_label(ANY_LABEL));
        candidates.sort_unstable();
        candidates.dedup();
        let mut counts = NodeCounts::default();
        for node in candidates {
            nodes.at(node).pods.iter().filter(|pod| selector.matches(pod, namespaces)).for_each(|_| counts.increment(&node));
        }
        counts
    }

    pub(super) fn terms_selecting<'a>(&'a self, pod: &PodInfo, namespaces: &NamespaceLabels) -> Vec<&'a TermHolders> {
        self.terms.matching(pod, namespaces).into_iter().flat_map(|(_, holders)| holders).collect()
    }
}
