//! Rejects nodes on which one of the pod's host ports is in use.

use crate::cache::{Cache, PodInfo, Template};
use crate::framework::{Plugin, PodChange, PreFilterResult, Rejection, filter_with};

pub(super) struct NodePorts;

impl Plugin for NodePorts {
    fn name(&self) -> &'static str {
        "NodePorts"
    }

    fn requeues_on_pod(&self, change: &PodChange, rejected: &Template) -> bool {
        change.removed().is_some_and(|gone| gone.ports.iter().any(|freed| rejected.ports.iter().any(|wanted| wanted.port == freed.port)))
            || change.may_allow_preemption(rejected)
    }

    fn pre_filter<'a>(&self, pod: &'a PodInfo, _: &'a Cache) -> PreFilterResult<'a> {
        if pod.ports.is_empty() {
            return Ok(None);
        }
        filter_with(|info| {
            let free = !pod.ports.iter().any(|port| info.is_port_in_use(port));
            free.ok_or_else(|| Rejection::unschedulable("node(s) didn't have free ports for the requested pod ports"))
        })
    }
}
