//! The node controllers under their role.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use serde_json::json;

use super::taints;
use crate::Config;
use crate::framework::harness::Harness;
use crate::framework::pods;

const CONTROLLER: &str = "node-controller";
/// Long enough that no node's grace period expires just because the test runs slowly.
const GRACE: Duration = Duration::from_hours(1);

async fn start() -> Harness {
    Harness::with_config(&[CONTROLLER], Config { node_monitor_grace: GRACE, ..Config::default() }).await
}

async fn post_ready(h: &Harness, name: &str) {
    let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": Time(h.clock.now())});
    h.patch_status::<Node>(name, json!({"status": {"conditions": [ready]}})).await;
    h.wait_for::<Node>(name, |node| taints(node).is_empty()).await;
}

async fn add_node(h: &Harness, name: &str) {
    h.create::<Node>(json!({"metadata": {"name": name}})).await;
    post_ready(h, name).await;
}

async fn add_pod(h: &Harness, name: &str, node: &str, tolerated_seconds: Option<u64>) {
    let toleration = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": tolerated_seconds});
    let spec = json!({"nodeName": node, "tolerations": [toleration], "containers": [{"name": "c", "image": "i"}]});
    h.create::<Pod>(json!({"metadata": {"name": name}, "spec": spec})).await;
    h.set_ready(name, true).await;
}

fn is_evicting(node: &Node) -> bool {
    taints(node).iter().any(|taint| taint.effect == "NoExecute")
}

#[tokio::test]
async fn a_node_of_a_dual_stack_cluster_gets_a_pod_cidr_of_each_family() {
    let cluster_ranges = ["fd00:42::/56", "10.42.0.0/16"].map(|range| range.parse().unwrap()).to_vec();
    let mut h = Harness::with_config(&[CONTROLLER], Config { cluster_ranges, node_monitor_grace: GRACE, ..Config::default() }).await;
    for (name, expected) in [("w1", ["fd00:42::/64", "10.42.0.0/24"]), ("w2", ["fd00:42:0:1::/64", "10.42.1.0/24"])] {
        h.create::<Node>(json!({"metadata": {"name": name}})).await;
        let node = h.wait_for::<Node>(name, |node| json!(node.spec)["podCIDR"] == expected[0]).await;
        assert_eq!(json!(node.spec)["podCIDRs"], json!(expected));
        h.restart().await;
    }
}

#[tokio::test]
async fn each_node_gets_a_pod_cidr_that_no_other_has() {
    let mut h = start().await;
    let add = async |h: &Harness, name: &str| {
        h.create::<Node>(json!({"metadata": {"name": name}})).await;
        let cidr = |node: &Node| node.spec.as_ref()?.pod_cidr.clone();
        cidr(&h.wait_for(name, |node| cidr(node).is_some()).await).unwrap()
    };
    assert_eq!([add(&h, "w2").await, add(&h, "w3").await], ["10.42.0.0/24", "10.42.1.0/24"]);
    h.restart().await;
    assert_eq!(add(&h, "w1").await, "10.42.2.0/24");
    h.delete::<Node>("w2").await;
    assert_eq!(add(&h, "w4").await, "10.42.0.0/24");
}

#[tokio::test]
async fn pods_of_an_unreachable_node_are_marked_not_ready_and_evicted_when_their_toleration_ends() {
    let h = start().await;
    add_node(&h, "silent").await;
    add_node(&h, "healthy").await;
    add_pod(&h, "evicted", "silent", Some(600)).await;
    add_pod(&h, "tolerant", "silent", None).await;
    h.advance(GRACE / 2).await;
    let spec = json!({"renewTime": MicroTime(h.clock.now())});
    h.create::<Lease>(json!({"metadata": {"name": "healthy", "namespace": "kube-node-lease"}, "spec": spec})).await;
    h.advance(GRACE / 2).await;

    h.wait_for("silent", is_evicting).await;
    assert!(!pods::is_deleting(&h.wait_for::<Pod>("evicted", |pod| !pods::is_ready(pod)).await));
    h.advance(Duration::from_secs(600)).await;
    let evicted = h.wait_for("evicted", pods::is_deleting).await;
    assert_eq!(pods::condition(&evicted, "DisruptionTarget").unwrap().reason.as_deref(), Some("DeletionByTaintManager"));
    assert!(!pods::is_deleting(&h.get("tolerant").await.unwrap()));
    assert_eq!(taints(&h.get("healthy").await.unwrap()), []);
    post_ready(&h, "silent").await;
}

#[tokio::test]
async fn nothing_is_evicted_while_no_node_is_ready() {
    let h = start().await;
    add_node(&h, "w1").await;
    add_node(&h, "w2").await;
    h.advance(GRACE).await;
    h.wait_list::<Node>(|nodes| nodes.iter().all(|node| taints(node).len() == 1 && !is_evicting(node))).await;
    h.advance(Duration::from_secs(60)).await;
    assert!(!h.list::<Node>().await.iter().any(is_evicting));

    post_ready(&h, "w1").await;
    h.wait_for("w2", is_evicting).await;
}

/// Adds ready nodes with these labels.
async fn add_nodes(h: &Harness, names: &[&str], labels: serde_json::Value) {
    for name in names {
        h.create::<Node>(json!({"metadata": {"name": name, "labels": labels}})).await;
        post_ready(h, name).await;
    }
}

/// Lets the grace period of all other nodes expire.
async fn keep_alive_only(h: &Harness, names: &[&str]) {
    h.advance(GRACE / 2).await;
    for name in names {
        post_ready(h, name).await;
    }
    h.advance(GRACE / 2).await;
    h.wait_list::<Node>(|nodes| nodes.iter().filter(|node| taints(node).is_empty()).count() == names.len()).await;
}

/// The number of nodes with a NoExecute taint, after each of three intervals of the rate limit.
async fn evictions_over_time(h: &Harness) -> Vec<usize> {
    let mut counts = Vec::new();
    for _ in 0..3 {
        h.advance(Duration::from_secs(10)).await;
        h.wait_idle().await;
        counts.push(h.list::<Node>().await.iter().filter(|node| is_evicting(node)).count());
    }
    counts
}

#[tokio::test]
async fn a_lost_zone_is_evicted_although_it_had_most_of_the_nodes() {
    let h = start().await;
    add_nodes(&h, &["a1", "a2", "a3"], json!({"topology.kubernetes.io/zone": "a"})).await;
    add_nodes(&h, &["b1", "b2"], json!({"topology.kubernetes.io/zone": "b"})).await;
    keep_alive_only(&h, &["b1", "b2"]).await;
    let counts = evictions_over_time(&h).await;
    assert!(counts[0] < 3 && counts[2] == 3, "{counts:?}");
}

#[tokio::test]
async fn evictions_stop_in_a_small_zone_that_has_lost_most_of_its_nodes() {
    let h = start().await;
    add_nodes(&h, &["w1", "w2", "w3", "w4", "w5"], json!({})).await;
    keep_alive_only(&h, &["w4", "w5"]).await;
    // The first node may be evicted before the others are found to be silent.
    assert!(evictions_over_time(&h).await[2] <= 1);
}

#[tokio::test]
async fn excluded_nodes_do_not_count_but_are_evicted() {
    let h = start().await;
    add_nodes(&h, &["e1", "e2", "e3"], json!({"node.kubernetes.io/exclude-disruption": ""})).await;
    add_nodes(&h, &["w1"], json!({})).await;
    keep_alive_only(&h, &["w1"]).await;
    assert_eq!(evictions_over_time(&h).await[2], 3);
}

#[tokio::test]
async fn a_new_node_gets_the_beta_labels_the_ttl_and_an_event() {
    let h = Harness::with_config(&[CONTROLLER, "ttl-controller"], Config { node_monitor_grace: GRACE, ..Config::default() }).await;
    h.create::<Node>(json!({"metadata": {"name": "w1", "labels": {"kubernetes.io/os": "linux"}}})).await;
    h.wait_for::<Node>("w1", |node| json!(node.metadata.labels)["beta.kubernetes.io/os"] == "linux").await;
    h.wait_for::<Node>("w1", |node| json!(node.metadata.annotations)["node.alpha.kubernetes.io/ttl"] == "0").await;
    h.wait_event("RegisteredNode").await;
}
