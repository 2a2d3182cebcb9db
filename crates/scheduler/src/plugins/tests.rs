use std::sync::Arc;

use serde_json::{Value, json};
use tricorn_client::Key;

use crate::cache::{Cache, PodInfo, Templates};
use crate::framework::{TieBreak, select_node};
use crate::testing::{default_profile, delta};

fn cluster(nodes: Value, pods: Value) -> Cache {
    let mut cluster = Cache::default();
    for node in nodes.as_array().unwrap() {
        let mut node = node.clone();
        let name = node["metadata"]["name"].as_str().unwrap().to_owned();
        node["metadata"]["labels"]["kubernetes.io/hostname"] = json!(name);
        if node["status"].is_null() {
            node["status"] = json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}});
        }
        cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
    }
    for pod in pods.as_array().unwrap() {
        let node = pod["spec"]["nodeName"].as_str().unwrap().to_owned();
        cluster.set_pod(Arc::new(info(pod.clone())), &node);
    }
    cluster.set_namespace("default", Some(&[("team".to_owned(), "a".to_owned())].into()));
    cluster
}

fn info(mut pod: Value) -> PodInfo {
    pod["metadata"]["namespace"] = json!("default");
    if pod["spec"]["containers"].is_null() {
        pod["spec"]["containers"] = json!([{"name": "a"}]);
    }
    PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap()), &mut Templates::default())
}

fn node(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {}}})
}

fn zoned(name: &str, zone: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"zone": zone}}})
}

fn schedule(pod: Value, cluster: &Cache) -> Result<String, String> {
    select_node(default_profile(), &info(pod), cluster, TieBreak::default(), None).map_err(|error| error.to_string())
}

fn requesting_cpu(cpu: &str) -> Value {
    json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}})
}

#[test]
fn the_fit_error_lists_each_rejection_reason() {
    let mut tainted = node("w1");
    tainted["spec"] = json!({"taints": [{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]});
    let mut cordoned = node("w2");
    cordoned["spec"] = json!({"unschedulable": true});
    let full = json!({"metadata": {"name": "w3", "labels": {}}, "status": {"allocatable": {"cpu": "1", "memory": "1Gi", "pods": "0"}}});
    let cluster = cluster(json!([tainted, cordoned, full]), json!([]));
    assert_eq!(
        schedule(requesting_cpu("2"), &cluster).unwrap_err(),
        "0/3 nodes are available: 1 Insufficient cpu, 1 Too many pods, 1 node(s) had untolerated taint(s), \
         1 node(s) were unschedulable."
    );
    assert_eq!(schedule(requesting_cpu("1"), &Cache::default()).unwrap_err(), "no nodes available to schedule pods");
}

#[test]
fn the_least_allocated_node_is_preferred() {
    let busy = json!({"metadata": {"name": "b"}, "spec": {"nodeName": "w1",
        "containers": [{"name": "a", "resources": {"requests": {"cpu": "2", "memory": "4Gi"}}}]}});
    let cluster = cluster(json!([node("w1"), node("w2")]), json!([busy]));
    assert_eq!(schedule(requesting_cpu("1"), &cluster).unwrap(), "w2");
    assert_eq!(schedule(requesting_cpu("3"), &cluster).unwrap(), "w2");
    let error = schedule(requesting_cpu("5"), &cluster).unwrap_err();
    assert_eq!(error, "0/2 nodes are available: 2 Insufficient cpu.");
}

#[test]
fn node_selectors_and_tolerations_filter_nodes() {
    let mut special = json!({"metadata": {"name": "w1", "labels": {"disk": "ssd"}}});
    special["spec"] = json!({"taints": [{"key": "only", "value": "ssd", "effect": "NoSchedule"}]});
    let cluster = cluster(json!([special, node("w2")]), json!([]));
    assert_eq!(schedule(requesting_cpu("1"), &cluster).unwrap(), "w2");
    let mut selective = requesting_cpu("1");
    selective["spec"]["nodeSelector"] = json!({"disk": "ssd"});
    assert_eq!(
        schedule(selective.clone(), &cluster).unwrap_err(),
        "0/2 nodes are available: 1 node(s) didn't match Pod's node affinity/selector, 1 node(s) had untolerated taint(s)."
    );
    selective["spec"]["tolerations"] = json!([{"key": "only", "operator": "Exists"}]);
    assert_eq!(schedule(selective, &cluster).unwrap(), "w1");
}

#[test]
fn host_ports_conflict_only_on_overlapping_addresses() {
    let with_port = |name: &str, ip: &str| {
        json!({"metadata": {"name": name}, "spec": {"nodeName": "w1", "containers": [
        {"name": "a", "ports": [{"containerPort": 80, "hostPort": 80, "hostIP": ip, "protocol": "TCP"}]}]}})
    };
    let cluster = cluster(json!([node("w1")]), json!([with_port("b", "10.0.0.1")]));
    let mut pod = with_port("p", "10.0.0.2");
    pod["spec"]["nodeName"] = Value::Null;
    assert_eq!(schedule(pod, &cluster).unwrap(), "w1");
    let mut pod = with_port("p", "");
    pod["spec"]["nodeName"] = Value::Null;
    assert_eq!(
        schedule(pod, &cluster).unwrap_err(),
        "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports."
    );
}

fn web(name: &str, node: Option<&str>) -> Value {
    let mut pod = json!({"metadata": {"name": name, "labels": {"app": "web"}}, "spec": {}});
    if let Some(node) = node {
        pod["spec"]["nodeName"] = json!(node);
    }
    pod
}

#[test]
fn do_not_schedule_enforces_max_skew() {
    let nodes = json!([zoned("a1", "a"), zoned("a2", "a"), zoned("b1", "b"), node("nowhere")]);
    let cluster = cluster(nodes, json!([web("x", Some("a1")), web("y", Some("a2")), web("z", Some("b1"))]));
    let mut pod = web("p", None);
    pod["spec"]["topologySpreadConstraints"] = json!([{"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}}}]);
    assert_eq!(schedule(pod.clone(), &cluster).unwrap(), "b1");
    let mut full = cluster.clone();
    let mut cordoned = zoned("b1", "b");
    cordoned["spec"] = json!({"unschedulable": true});
    full.set_node(Arc::new(serde_json::from_value(cordoned).unwrap()));
    assert_eq!(
        schedule(pod, &full).unwrap_err(),
        "0/4 nodes are available: 1 node(s) didn't match pod topology spread constraints (missing required label), \
         1 node(s) were unschedulable, 2 node(s) didn't match pod topology spread constraints."
    );
}

#[test]
fn schedule_anyway_follows_the_node_affinity_policy() {
    let mut nodes = json!([zoned("a1", "a"), zoned("b1", "b"), zoned("old", "a")]);
    (0..2).for_each(|at| nodes[at]["metadata"]["labels"]["pool"] = json!("new"));
    let cluster = cluster(nodes, json!([web("x", Some("old")), web("y", Some("old")), web("z", Some("b1"))]));
    let mut pod = web("p", None);
    pod["spec"]["nodeSelector"] = json!({"pool": "new"});
    pod["spec"]["topologySpreadConstraints"] = json!([{"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": {"app": "web"}}}]);
    assert_eq!(schedule(pod.clone(), &cluster).unwrap(), "a1");
    pod["spec"]["topologySpreadConstraints"][0]["nodeAffinityPolicy"] = json!("Ignore");
    assert_eq!(schedule(pod, &cluster).unwrap(), "b1");
}

#[test]
fn pods_of_a_service_are_spread_by_default() {
    let mut cluster = cluster(json!([node("w1"), node("w2")]), json!([web("x", Some("w1")), other("y", "w2")]));
    cluster.services.apply(&delta(json!({"metadata": {"name": "web", "namespace": "default"}, "spec": {"selector": {"app": "web"}}})));
    for random in 0..4 {
        assert_eq!(select_node(default_profile(), &info(web("p", None)), &cluster, TieBreak { start: 0, random }, None).unwrap(), "w2");
    }
}

fn other(name: &str, node: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"nodeName": node}})
}

#[test]
fn preferences_decide_between_equal_nodes() {
    let (mut tainted, mut with_image) = (node("w1"), node("w2"));
    tainted["spec"] = json!({"taints": [{"key": "busy", "effect": "PreferNoSchedule"}]});
    assert_eq!(schedule(web("p", None), &cluster(json!([tainted, node("w2")]), json!([]))).unwrap(), "w2");

    let images = json!([{"names": ["db:latest"], "sizeBytes": 900_000_000}]);
    with_image["status"] = json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}, "images": images});
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "image": "db"}]}});
    assert_eq!(schedule(pod, &cluster(json!([node("w1"), with_image]), json!([]))).unwrap(), "w2");

    let zones = cluster(json!([zoned("w1", "a"), zoned("w2", "b")]), json!([other("y", "w1"), web("x", Some("w2"))]));
    let preference = json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": ["b"]}]});
    let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}});
    for (kind, preferred, expected) in [
        ("nodeAffinity", json!({"weight": 1, "preference": preference}), "w2"),
        ("podAffinity", json!({"weight": 1, "podAffinityTerm": term}), "w2"),
        ("podAntiAffinity", json!({"weight": 1, "podAffinityTerm": term}), "w1"),
    ] {
        let mut pod = web("p", None);
        pod["spec"]["affinity"] = json!({kind: {"preferredDuringSchedulingIgnoredDuringExecution": [preferred]}});
        for random in 0..2 {
            assert_eq!(
                select_node(default_profile(), &info(pod.clone()), &zones, TieBreak { start: 0, random }, None).unwrap(),
                expected,
                "{kind}"
            );
        }
    }
}

#[test]
fn required_pod_affinity_and_anti_affinity_filter_nodes() {
    let nodes = json!([zoned("a1", "a"), zoned("b1", "b")]);
    let cluster = cluster(nodes, json!([web("x", Some("b1"))]));
    let term = json!([{"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}}]);
    let with = |kind: &str, name: &str| {
        let mut pod = web(name, None);
        pod["spec"]["affinity"] = json!({kind: {"requiredDuringSchedulingIgnoredDuringExecution": term}});
        pod
    };
    assert_eq!(schedule(with("podAffinity", "p"), &cluster).unwrap(), "b1");
    assert_eq!(schedule(with("podAntiAffinity", "p"), &cluster).unwrap(), "a1");
    let mut both = cluster.clone();
    both.set_pod(Arc::new(info(with("podAntiAffinity", "first"))), "a1");
    assert_eq!(
        schedule(with("podAntiAffinity", "p"), &both).unwrap_err(),
        "0/2 nodes are available: 2 node(s) didn't match pod anti-affinity rules."
    );
    assert_eq!(
        schedule(web("plain", None), &{
            let mut only = both.clone();
            only.remove_node("b1");
            only
        })
        .unwrap_err(),
        "0/1 nodes are available: 1 node(s) didn't satisfy existing pods anti-affinity rules."
    );
}

#[test]
fn the_first_pod_that_matches_its_own_affinity_is_scheduled() {
    let cluster = cluster(json!([zoned("a1", "a"), node("nowhere")]), json!([]));
    let mut pod = web("p", None);
    pod["spec"]["affinity"] = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}}]}});
    assert_eq!(schedule(pod.clone(), &cluster).unwrap(), "a1");
    pod["metadata"]["labels"]["app"] = json!("other");
    assert_eq!(schedule(pod, &cluster).unwrap_err(), "0/2 nodes are available: 2 node(s) didn't match pod affinity rules.");
}

#[test]
fn namespaces_are_selected_by_label() {
    let cluster = cluster(json!([node("w1"), node("w2")]), json!([web("x", Some("w1"))]));
    for (team, expected) in [("a", "w1"), ("b", "none")] {
        let mut pod = json!({"metadata": {"name": "p", "labels": {}}, "spec": {}});
        pod["spec"]["affinity"] = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}},
             "namespaceSelector": {"matchLabels": {"team": team}}}]}});
        assert_eq!(schedule(pod, &cluster).unwrap_or("none".into()), expected);
    }
}

#[test]
fn removing_a_pod_frees_its_resources_and_ports() {
    let pod = json!({"metadata": {"name": "b"}, "spec": {"nodeName": "w1",
        "containers": [{"name": "a", "ports": [{"containerPort": 1, "hostPort": 1}], "resources": {"requests": {"cpu": "3"}}}]}});
    let mut cluster = cluster(json!([node("w1")]), json!([pod]));
    assert!(schedule(requesting_cpu("2"), &cluster).is_err());
    let port = cluster.nodes().next().unwrap().pods[0].ports[0].clone();
    assert!(cluster.remove_pod(&Key::new("default", "b")).is_some());
    assert_eq!(schedule(requesting_cpu("4"), &cluster).unwrap(), "w1");
    let info = cluster.nodes().next().unwrap();
    assert!(!info.is_port_in_use(&port) && info.pods.is_empty());
    assert_eq!(info.requested.milli_cpu, 0);
}

#[test]
fn removing_pods_repairs_a_saturated_sum() {
    let bound = |name: &str, memory: &str| json!({"metadata": {"name": name}, "spec": {"nodeName": "w1", "containers": [{"name": "a", "resources": {"requests": {"memory": memory}}}]}});
    let mut cluster = cluster(json!([node("w1")]), json!([bound("a", "1Gi"), bound("b", "7Ei"), bound("c", "7Ei")]));
    for name in ["b", "c"] {
        assert!(cluster.remove_pod(&Key::new("default", name)).is_some());
    }
    assert_eq!(cluster.nodes().next().unwrap().requested.memory, 1 << 30);
}

#[test]
fn a_saturated_node_does_not_score_as_empty() {
    let huge = json!({"metadata": {"name": "a"}, "spec": {"nodeName": "w1", "containers": [{"name": "a", "resources": {"requests": {"memory": "8Ei"}}}]}});
    assert_eq!(schedule(web("p", None), &cluster(json!([node("w1"), node("w2")]), json!([huge]))).unwrap(), "w2");
}
