//! The values of one node label, which are called domains, as small integers.

use std::sync::Arc;

use ahash::HashMap;

use super::NodeId;

pub(crate) struct Topology {
    /// By node ID. It is `None` for a node that lacks the label or does not exist.
    domains: Vec<Option<u32>>,
    domain_count: usize,
}

impl Topology {
    /// Takes the label's value for each node ID.
    pub(super) fn new<'a>(values: impl Iterator<Item = Option<&'a str>>) -> Self {
        let mut numbers: HashMap<&str, u32> = HashMap::default();
        let number = |value: Option<&'a str>| {
            let next = numbers.len() as u32;
            Some(*numbers.entry(value?).or_insert(next))
        };
        let domains = values.map(number).collect();
        Self { domains, domain_count: numbers.len() }
    }

    pub(crate) fn domain(&self, node: NodeId) -> Option<usize> {
        self.domains.get(node as usize)?.map(|domain| domain as usize)
    }
}

/// A sum for each domain of a topology.
pub(crate) struct DomainSums {
    pub(crate) topology: Arc<Topology>,
    pub(crate) sums: Vec<i64>,
    /// The sum over all domains.
    pub(crate) total: i64,
}

impl DomainSums {
    pub(crate) fn new(topology: Arc<Topology>) -> Self {
        Self { sums: vec![0; topology.domain_count], topology, total: 0 }
    }

    /// Adds to the node's domain, if it has one.
    pub(crate) fn add(&mut self, node: NodeId, amount: i64) {
        if let Some(domain) = self.topology.domain(node) {
            self.sums[domain] += amount;
            self.total += amount;
        }
    }

    /// The sum of the node's domain, if it has one.
    pub(crate) fn get(&self, node: NodeId) -> Option<i64> {
        self.topology.domain(node).map(|domain| self.sums[domain])
    }
}
