//! The plugins that are off by default, and their selection.

use crate::fake_cluster::{FakeCluster, TestRequest, admit_with, pod};
use serde_json::{Value, json};
use tricorn_admission::{Chain, PluginSelection};

fn selection(enabled: &[&str], disabled: &[&str]) -> Result<PluginSelection, String> {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    PluginSelection::new(owned(enabled), owned(disabled))
}

fn chain(enabled: &[&str], disabled: &[&str]) -> Chain {
    Chain::new(&selection(enabled, disabled).unwrap(), Box::new(|_, _, _, _, _| {}))
}

/// The admitted object, or the message of the rejection.
async fn admit(plugin: &str, cluster: &FakeCluster, request: TestRequest<'_>) -> Result<Value, String> {
    admit_with(&chain(&[plugin], &[]), cluster, request).await.map(|(object, _)| object).map_err(|status| status.message().to_owned())
}

fn pod_with(field: &str, value: Value) -> Value {
    let mut pod = pod("p");
    pod["spec"][field] = value;
    pod
}

#[test]
fn plugins_are_enabled_and_disabled_by_name() {
    let names = chain(&["AlwaysPullImages"], &["PodSecurity", "ResourceQuota"]).names();
    assert_eq!(["AlwaysPullImages", "PodSecurity", "ResourceQuota"].map(|name| names.contains(&name)), [true, false, false]);
    assert!(selection(&["EventRateLimit"], &[]).unwrap_err().contains("\"EventRateLimit\" is unknown or not implemented"));
    assert!(selection(&[], &["podsecurity"]).unwrap_err().starts_with("--disable-admission-plugins"));
    assert!(selection(&["Priority"], &["Priority"]).unwrap_err().contains("is in both"));
}

#[tokio::test]
async fn always_pull_images_changes_only_pods_with_new_images() {
    let (cluster, with_volume) = (FakeCluster::new(), pod_with("volumes", json!([{"name": "v", "image": {"reference": "i"}}])));
    let created = admit("AlwaysPullImages", &cluster, TestRequest::create("", "pods", with_volume)).await.unwrap();
    assert_eq!(
        [&created["spec"]["containers"][0]["imagePullPolicy"], &created["spec"]["volumes"][0]["image"]["pullPolicy"]],
        ["Always"; 2]
    );
    let updated = admit("AlwaysPullImages", &cluster, TestRequest::update("", "pods", "", pod("p"), pod("p"))).await.unwrap();
    assert_eq!(updated["spec"]["containers"][0].get("imagePullPolicy"), None);
}

#[tokio::test]
async fn external_ips_can_be_kept_and_removed_but_not_added() {
    let service = |addresses: &[&str]| json!({"metadata": {"namespace": "a", "name": "s"}, "spec": {"externalIPs": addresses}});
    let update = async |old, new| {
        admit("DenyServiceExternalIPs", &FakeCluster::new(), TestRequest::update("", "services", "", service(old), service(new))).await
    };
    assert!(update(&["192.0.2.1", "192.0.2.2"], &["192.0.2.2"]).await.is_ok());
    let why = "services \"s\" is forbidden: Use of external IPs is denied by admission control";
    assert_eq!(update(&["192.0.2.1"], &["192.0.2.2"]).await.unwrap_err(), why);
}

#[tokio::test]
async fn extended_resources_are_tolerated_once() {
    let requests = json!({"cpu": "1", "example.org/gpu": "1", "kubernetes.io/other": "1"});
    let mut pod = pod_with("containers", json!([{"name": "c", "image": "i", "resources": {"requests": requests}}]));
    for _ in 0..2 {
        pod = admit("ExtendedResourceToleration", &FakeCluster::new(), TestRequest::create("", "pods", pod)).await.unwrap();
    }
    // After the two default tolerations.
    assert_eq!(
        pod["spec"]["tolerations"].as_array().unwrap()[2..],
        [json!({"key": "example.org/gpu", "operator": "Exists", "effect": "NoSchedule"})]
    );
}

#[tokio::test]
async fn hard_anti_affinity_is_allowed_only_by_host() {
    for (key, is_allowed) in [("kubernetes.io/hostname", true), ("topology.kubernetes.io/zone", false)] {
        let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": key}]}});
        let request = TestRequest::create("", "pods", pod_with("affinity", affinity));
        assert_eq!(admit("LimitPodHardAntiAffinityTopology", &FakeCluster::new(), request).await.is_ok(), is_allowed, "{key}");
    }
}

#[tokio::test]
async fn a_namespace_adds_to_the_node_selector_of_its_pods() {
    let create = async |annotation: &str, selector: Value| {
        let annotations = json!({"scheduler.alpha.kubernetes.io/node-selector": annotation});
        let cluster = FakeCluster::new();
        cluster.put("", "namespaces", json!({"metadata": {"name": "a", "annotations": annotations}}));
        admit("PodNodeSelector", &cluster, TestRequest::create("", "pods", pod_with("nodeSelector", selector))).await
    };
    assert_eq!(
        create("a=1, b=2", json!({"b": "2", "c": "3"})).await.unwrap()["spec"]["nodeSelector"],
        json!({"a": "1", "b": "2", "c": "3"})
    );
    assert!(create("a=1", json!({"a": "2"})).await.unwrap_err().ends_with("conflicts with its namespace node label selector"));
    assert!(create("a", json!({})).await.unwrap_err().ends_with("is not a list of key=value labels"));
}
