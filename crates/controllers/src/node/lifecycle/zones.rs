//! Limits how fast the nodes of each zone are evicted. Pure.
//!
//! The numbers are upstream's defaults of `--node-eviction-rate`, `--unhealthy-zone-threshold`, `--large-cluster-size-threshold` and
//! `--secondary-node-eviction-rate`.

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use tokio::time::Instant;

/// A node with this label does not count towards the health of its zone or of the cluster. It is still evicted.
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-disruption";
const NORMAL_INTERVAL: Duration = Duration::from_secs(10);
const SLOW_INTERVAL: Duration = Duration::from_secs(100);
/// A zone is partly disrupted if at least this many of its nodes, and this share of them, are not ready, and at least one is.
const DISRUPTED_NODES: usize = 3;
const DISRUPTED_PERCENT: usize = 55;
/// A partly disrupted zone is evicted slowly if it has more nodes than this, and otherwise not at all.
const LARGE_ZONE_NODES: usize = 50;

/// The node's region and zone. Nodes without these labels are one zone.
pub(super) fn zone(node: &Node) -> String {
    let [region, zone] = ["region", "zone"].map(|name| {
        let label = |prefix: &str| node.labels().get(&format!("{prefix}.kubernetes.io/{name}"));
        label("failure-domain.beta").or_else(|| label("topology")).map_or("", String::as_str)
    });
    format!("{region}/{zone}")
}

pub(super) fn is_counted(node: &Node) -> bool {
    !node.labels().contains_key(EXCLUDE_LABEL)
}

/// The counted nodes of a zone or of the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Health {
    pub(super) ready: usize,
    pub(super) not_ready: usize,
}

impl Health {
    pub(super) fn is_fully_disrupted(self) -> bool {
        self.ready == 0 && self.not_ready > 0
    }

    /// The minimum time between the evictions of two nodes of a zone; `None` stops them. If most of a zone is not ready, a fault of the
    /// network is likelier than one of so many nodes. If all of it is, the zone is down and its pods should move to the others.
    fn eviction_interval(self) -> Option<Duration> {
        let nodes = self.ready + self.not_ready;
        if self.ready > 0 && self.not_ready >= DISRUPTED_NODES && self.not_ready * 100 >= nodes * DISRUPTED_PERCENT {
            (nodes > LARGE_ZONE_NODES).then_some(SLOW_INTERVAL)
        } else {
            Some(NORMAL_INTERVAL)
        }
    }
}

/// For each zone, the node that was last allowed a NoExecute taint, and when.
#[derive(Default)]
pub(super) struct Limiter(HashMap<String, (String, Instant)>);

impl Limiter {
    /// Whether the node may be evicted now. A node that has been allowed can ask again, since writing its taint may have failed.
    pub(super) fn allow(&mut self, zone: String, health: Health, node: &str, now: Instant) -> bool {
        let Some(interval) = health.eviction_interval() else { return false };
        self.0.retain(|_, (_, at)| now - *at < SLOW_INTERVAL);
        if let Some((last, _)) = self.0.get(&zone).filter(|(_, at)| now - *at < interval) {
            return last == node;
        }
        self.0.insert(zone, (node.to_owned(), now));
        true
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn evictions_slow_down_or_stop_where_most_but_not_all_nodes_of_a_zone_are_not_ready() {
        for (not_ready, ready, seconds) in
            [(1, 1, Some(10)), (2, 1, Some(10)), (5, 5, Some(10)), (3, 1, None), (28, 22, None), (50, 1, Some(100)), (3, 0, Some(10))]
        {
            assert_eq!(Health { ready, not_ready }.eviction_interval(), seconds.map(Duration::from_secs), "{not_ready} and {ready}");
        }
    }

    #[test]
    fn each_zone_has_its_own_rate() {
        let (mut limiter, start) = (Limiter::default(), Instant::now());
        for (zone, node, seconds, expected) in
            [("a", "a1", 0, true), ("b", "b1", 0, true), ("a", "a2", 9, false), ("a", "a1", 9, true), ("a", "a2", 10, true)]
        {
            let allowed = limiter.allow(zone.to_owned(), Health { ready: 5, not_ready: 2 }, node, start + Duration::from_secs(seconds));
            assert_eq!(allowed, expected, "{node} at {seconds}");
        }
    }

    #[test]
    fn a_zone_includes_its_region_and_the_older_labels_come_first() {
        let labels = json!({"topology.kubernetes.io/region": "r", "topology.kubernetes.io/zone": "new", "failure-domain.beta.kubernetes.io/zone": "old"});
        assert_eq!(zone(&serde_json::from_value(json!({"metadata": {"labels": labels}})).unwrap()), "r/old");
    }
}
