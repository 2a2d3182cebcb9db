//! `metrics.k8s.io` through the whole server, with a function in place of the kubelets.

use super::*;
use crate::testing::{TABLE, TestApi, within};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

const ROOT: &str = "/apis/metrics.k8s.io/v1beta1";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

fn stats(name: &str) -> Value {
    json!({"name": name, "cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 250_000_000}, "memory": {"workingSetBytes": 1 << 20}})
}

fn names(list: &Value) -> Vec<&str> {
    list["items"].as_array().unwrap().iter().map(|item| text(item, "metadata.name")).collect()
}

#[tokio::test]
async fn nodes_and_running_pods_report_their_usage() {
    let mut api = TestApi::start().await;
    let reported = Arc::new(Mutex::new(Vec::new()));
    let pods = reported.clone();
    let fetch: Fetch = Box::new(move |node| {
        let summary = json!({"node": stats(""), "pods": *pods.lock()});
        Box::pin(async move { if node == "up" { Ok(serde_json::from_value(summary).unwrap()) } else { Err("refused".to_owned()) } })
    });
    let server = Arc::get_mut(&mut api.server).unwrap();
    server.resource_metrics = Some(ResourceMetrics::with_fetch(server.storage.clone(), fetch));
    for node in ["up", "down"] {
        api.create("/api/v1/nodes", &json!({"metadata": {"name": node}})).await;
    }
    api.create("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await;
    for (name, node, phase) in [("a", "up", "Running"), ("b", "up", "Running"), ("done", "up", "Failed"), ("elsewhere", "down", "Running")]
    {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}]});
        let pod = json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
        let pod = api.create("/api/v1/namespaces/default/pods", &pod).await;
        api.patch(&format!("/api/v1/namespaces/default/pods/{name}/status"), &json!({"status": {"phase": phase}})).await;
        reported.lock().push(json!({"podRef": pod["metadata"], "containers": [stats("c"), stats("d")]}));
    }

    // `kubectl top` prefers protobuf.
    let (_, nodes) = api.get(&format!("{ROOT}/nodes"), "application/vnd.kubernetes.protobuf, */*").await;
    assert_eq!((names(&nodes), &nodes["kind"]), (vec!["up"], &json!("NodeMetricsList")));
    assert_eq!(nodes["items"][0]["usage"], json!({"cpu": "250m", "memory": "1Mi"}));
    for (path, expected) in [
        ("pods", &["a", "b"][..]),
        ("namespaces/default/pods?labelSelector=app%3Db", &["b"]),
        ("pods?fieldSelector=metadata.name%3Da", &["a"]),
        ("namespaces/other/pods", &[]),
    ] {
        assert_eq!(names(&api.get(&format!("{ROOT}/{path}"), "").await.1), expected, "{path}");
    }
    let (_, table) = api.get(&format!("{ROOT}/namespaces/default/pods/a"), TABLE).await;
    assert_eq!(table["rows"][0]["cells"], json!(["a", "500m", "2Mi", "10s"]));
    for (path, code) in [("nodes/up", 200), ("nodes/down", 404), ("pods/a", 404), ("namespaces/default/nodes", 404), ("pods?watch=1", 405)]
    {
        assert_eq!(api.get(&format!("{ROOT}/{path}"), "").await.0, code, "{path}");
    }
    api.stop().await;
}

/// The entries of `metrics.k8s.io` in aggregated discovery, each as its freshness and number of resources.
async fn discovered(api: &TestApi) -> Vec<(String, usize)> {
    let (_, all) = api.get("/apis", AGGREGATED).await;
    let versions = list(&all, "items").iter().filter(|group| group["metadata"]["name"] == GROUP).flat_map(|group| list(group, "versions"));
    versions.map(|version| (text(version, "freshness").to_owned(), list(version, "resources").len())).collect()
}

#[tokio::test]
async fn it_gives_way_to_an_api_service_and_returns_when_that_is_deleted() {
    let api = TestApi::start().await;
    let aggregator = &api.server.aggregator;
    aggregator.revision.send_replace(0);
    let following = AbortOnDropHandle::new(tokio::spawn(aggregator.clone().run()));
    within(aggregator.revision.subscribe().wait_for(|at| *at > 0)).await.unwrap();
    let services = "/apis/apiregistration.k8s.io/v1/apiservices";
    let spec = json!({"group": GROUP, "version": VERSION, "groupPriorityMinimum": 100, "versionPriority": 100,
        "insecureSkipTLSVerify": true, "service": {"namespace": "default", "name": "metrics-server"}});
    api.create(services, &json!({"metadata": {"name": "v1beta1.metrics.k8s.io"}, "spec": spec})).await;
    assert_eq!(discovered(&api).await, [("Stale".to_owned(), 0)]);
    assert_eq!(api.send(http::Method::GET, &format!("{ROOT}/nodes"), "", None).await.0, 503);

    api.delete(&format!("{services}/v1beta1.metrics.k8s.io")).await;
    assert_eq!(discovered(&api).await, [("Current".to_owned(), 2)]);
    assert_eq!(api.get(ROOT, "").await.1["resources"][1]["kind"], "PodMetrics");
    assert_eq!(api.get("/apis/metrics.k8s.io", "").await.1["preferredVersion"]["version"], VERSION);
    assert_eq!(api.get(&format!("{ROOT}/nodes"), "").await.0, 200);
    drop(following);
    api.stop().await;
}

#[tokio::test]
async fn it_can_be_switched_off() {
    let api = TestApi::with(|config| config.resource_metrics = false).await;
    assert!(discovered(&api).await.is_empty());
    assert_eq!(api.send(http::Method::GET, &format!("{ROOT}/nodes"), "", None).await.0, 404);
    api.stop().await;
}
