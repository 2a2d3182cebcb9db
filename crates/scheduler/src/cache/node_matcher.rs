//! Evaluates a node selector at most once for each node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use k8s_openapi::api::core::v1::NodeSelector;
use tricorn_client::scheduling::matches_selector;

use super::NodeInfo;

const UNKNOWN: u8 = 0;
const MATCH: u8 = 1;
const MISMATCH: u8 = 2;

pub(crate) struct NodeMatcher {
    labels: Option<BTreeMap<String, String>>,
    selector: Option<NodeSelector>,
    /// By node ID.
    results: Vec<AtomicU8>,
}

impl NodeMatcher {
    pub(super) fn new(labels: Option<&BTreeMap<String, String>>, selector: Option<&NodeSelector>, node_ids: usize) -> Self {
        Self { labels: labels.cloned(), selector: selector.cloned(), results: (0..node_ids).map(|_| AtomicU8::new(UNKNOWN)).collect() }
    }

    pub(super) fn is_for(&self, labels: Option<&BTreeMap<String, String>>, selector: Option<&NodeSelector>) -> bool {
        self.labels.as_ref() == labels && self.selector.as_ref() == selector
    }

    /// The only nodes that can match, if each term lists some by name.
    pub(super) fn node_names(&self) -> Option<Vec<&String>> {
        let mut names = Vec::new();
        for term in &self.selector.as_ref()?.node_selector_terms {
            let by_name = term.match_fields.iter().flatten().find(|field| field.key == "metadata.name" && field.operator == "In")?;
            names.extend(by_name.values.iter().flatten());
        }
        Some(names)
    }

    /// Rejects all other nodes without looking at them.
    pub(super) fn limit_to<'a>(&self, nodes: impl Iterator<Item = &'a NodeInfo>) {
        self.results.iter().for_each(|result| result.store(MISMATCH, Relaxed));
        nodes.for_each(|node| self.results[node.id as usize].store(UNKNOWN, Relaxed));
    }

    pub(crate) fn matches(&self, node: &NodeInfo) -> bool {
        let Some(result) = self.results.get(node.id as usize) else { return false };
        if result.load(Relaxed) == UNKNOWN {
            let matches = self.labels.iter().flatten().all(|(key, value)| node.labels().get(key) == Some(value))
                && self.selector.as_ref().is_none_or(|selector| matches_selector(selector, &node.node));
            result.store(if matches { MATCH } else { MISMATCH }, Relaxed);
        }
        result.load(Relaxed) == MATCH
    }
}
