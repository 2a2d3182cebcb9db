//! Cluster IPs in clusters with IPv6.

use super::*;

async fn cluster_with(ranges: &[&str]) -> TestApi {
    let ranges: Vec<IpNet> = ranges.iter().map(|range| range.parse().unwrap()).collect();
    TestApi::with(|config| config.service_ranges = ranges).await
}

fn service(name: &str, mut spec: Value) -> Value {
    spec["ports"] = json!([{"port": 80}]);
    json!({"metadata": {"name": name}, "spec": spec})
}

async fn addresses(api: &TestApi) -> Vec<String> {
    allocated(api, &api.server.pipeline.allocator.addresses).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_gains_and_loses_its_secondary_address_with_its_policy() {
    let api = cluster_with(&["fd00:43::/64", "10.43.0.0/16"]).await;
    let path = format!("{SERVICES}/a");
    let created = api.create(SERVICES, &service("a", json!({}))).await;
    let primary = created["spec"]["clusterIP"].as_str().unwrap();
    assert!(primary.starts_with("fd00:43:") && created["spec"]["ipFamilies"] == json!(["IPv6"]), "{created}");
    let (_, record) = api.get(&format!("/apis/networking.k8s.io/v1/ipaddresses/{primary}"), "application/json").await;
    assert_eq!(record["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"], "IPv6");

    let (code, dual) = api.patch(&path, &json!({"spec": {"ipFamilyPolicy": "RequireDualStack"}})).await;
    assert_eq!((code, &dual["spec"]["ipFamilies"]), (200, &json!(["IPv6", "IPv4"])), "{dual}");
    assert_eq!(addresses(&api).await, [dual["spec"]["clusterIPs"][1].as_str().unwrap(), primary]);

    for refused in
        [json!({"ipFamilies": ["IPv4", "IPv6"]}), json!({"clusterIPs": [primary, "10.43.0.7"]}), json!({"clusterIP": "fd00:43::7"})]
    {
        assert_eq!(api.patch(&path, &json!({"spec": refused})).await.0, 422, "{refused}");
        assert_eq!(addresses(&api).await.len(), 2, "{refused}");
    }

    let (code, single) = api.patch(&path, &json!({"spec": {"ipFamilyPolicy": "SingleStack"}})).await;
    assert_eq!((code, &single["spec"]["clusterIPs"], &single["spec"]["ipFamilies"]), (200, &json!([primary]), &json!(["IPv6"])));
    assert_eq!(addresses(&api).await, [primary]);

    for (spec, count) in [
        (json!({"type": "ExternalName", "externalName": "example.org"}), 0),
        (json!({"type": "ClusterIP", "ipFamilyPolicy": "PreferDualStack"}), 2),
    ] {
        let (code, response) = api.patch(&path, &json!({"spec": spec})).await;
        assert_eq!((code, addresses(&api).await.len()), (200, count), "{response}");
    }
    assert_eq!(api.delete(&path).await.0, 200);
    assert!(addresses(&api).await.is_empty());
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_spelling_of_an_address_is_the_same_address() {
    let api = cluster_with(&["fd00:43::/112"]).await;
    api.create(SERVICES, &service("a", json!({"clusterIP": "FD00:43:0::5"}))).await;
    assert_eq!(addresses(&api).await, ["fd00:43::5"]);
    let (code, response) = api.post(SERVICES, &service("b", json!({"clusterIP": "fd00:43::5"}))).await;
    assert!(code == 422 && response["message"].as_str().unwrap().ends_with("provided IP is already allocated"), "{response}");
    assert_eq!(api.delete(&format!("{SERVICES}/a")).await.0, 200);
    assert!(addresses(&api).await.is_empty());
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_secondary_range_leaks_nothing_and_can_be_extended() {
    let api = cluster_with(&["10.43.0.0/16", "fd00:43::/127"]).await;
    let dual = |name| service(name, json!({"ipFamilyPolicy": "RequireDualStack"}));
    assert_eq!(api.create(SERVICES, &dual("a")).await["spec"]["clusterIPs"][1], "fd00:43::1");
    assert_eq!((api.post(SERVICES, &dual("b")).await.0, addresses(&api).await.len()), (500, 2));
    range(&api, "more", "10.61.0.0/30", "True").await;
    assert!(api.create(SERVICES, &dual("b")).await["spec"]["clusterIPs"][1].as_str().unwrap().starts_with("fd00::"));
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_range_lists_both_families() {
    let api = cluster_with(&["fd00:43::/112", "10.43.0.0/16"]).await;
    default_range::reconcile(&api.server.pipeline.allocator, None, &mut false).await.unwrap();
    let (_, range) = api.get(&format!("{RANGES}/kubernetes"), "application/json").await;
    assert_eq!(range["spec"]["cidrs"], json!(["fd00:43::/112", "10.43.0.0/16"]));
    api.stop().await;
}
