//! Why a pod fits on no node, in upstream's format.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::cache::NodeId;

/// Why a Filter rejected a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    /// The first is stored apart, so that most rejections allocate nothing.
    reason: Cow<'static, str>,
    more_reasons: Vec<Cow<'static, str>>,
    /// Whether removing pods from the node could change the result.
    pub(crate) resolvable: bool,
}

impl Rejection {
    /// Preemption may help.
    pub(crate) fn unschedulable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { reason: reason.into(), more_reasons: Vec::new(), resolvable: true }
    }

    /// Preemption cannot help.
    pub(crate) fn unresolvable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { reason: reason.into(), more_reasons: Vec::new(), resolvable: false }
    }

    /// Adds the reasons of `self` to a result, which is then resolvable only if both are.
    pub(crate) fn add_to(self, result: &mut Result<(), Self>) {
        let Err(earlier) = result else { return *result = Err(self) };
        earlier.resolvable &= self.resolvable;
        earlier.more_reasons.extend([self.reason].into_iter().chain(self.more_reasons));
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FitError {
    node_count: usize,
    /// The reason of a plugin that rejected all nodes at once.
    pre_filter: Option<String>,
    /// The number of nodes that were rejected for each reason.
    reasons: BTreeMap<Cow<'static, str>, usize>,
    resolvable_nodes: Vec<NodeId>,
    /// The plugins that rejected a node. Their events requeue the pod.
    pub(crate) plugins: BTreeSet<&'static str>,
    /// The message of PostFilter, which is appended.
    pub(crate) post_filter: Option<String>,
    /// See [`super::Filter::error`]. It takes the place of all reasons.
    pub(crate) filter_error: Option<String>,
}

impl FitError {
    pub(crate) fn new(node_count: usize) -> Self {
        Self { node_count, ..Self::default() }
    }

    pub(super) fn from_pre_filter(node_count: usize, plugin: &'static str, reason: String) -> Self {
        Self { pre_filter: Some(reason), plugins: [plugin].into(), ..Self::new(node_count) }
    }

    pub(crate) fn record(&mut self, node: NodeId, plugin: &'static str, rejection: Rejection) {
        if rejection.resolvable {
            self.resolvable_nodes.push(node);
        }
        self.plugins.insert(plugin);
        self.count(rejection.reason, 1);
        rejection.more_reasons.into_iter().for_each(|reason| self.count(reason, 1));
    }

    /// Adds a number of nodes that were rejected for one reason.
    pub(crate) fn count(&mut self, reason: Cow<'static, str>, nodes: usize) {
        if nodes > 0 {
            *self.reasons.entry(reason).or_insert(0) += nodes;
        }
    }

    /// The nodes that might pass the filters with fewer pods on them.
    pub(crate) fn resolvable_nodes(&self) -> &[NodeId] {
        &self.resolvable_nodes
    }
}

impl fmt::Display for FitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(error) = &self.filter_error {
            return f.write_str(error);
        }
        if self.node_count == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        let mut parts: Vec<String> = self.reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        parts.extend(self.pre_filter.clone());
        parts.sort();
        write!(f, "0/{} nodes are available: {}.", self.node_count, parts.join(", "))?;
        self.post_filter.iter().try_for_each(|text| write!(f, " {text}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_has_upstreams_format() {
        let mut error = FitError::new(3);
        error.record(1, "NodeResourcesFit", Rejection::unschedulable("Insufficient cpu"));
        for node in [2, 3] {
            error.record(node, "TaintToleration", Rejection::unresolvable("node(s) had untolerated taint(s)"));
        }
        error.post_filter = Some("preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling.".into());
        assert_eq!(
            error.to_string(),
            "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had untolerated taint(s). \
             preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling."
        );
        assert_eq!(FitError::default().to_string(), "no nodes available to schedule pods");
    }
}
