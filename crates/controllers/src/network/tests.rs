//! The controllers of Services under their roles.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::time::Duration;

use k8s_openapi::api::core::v1::{Endpoints, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::ResourceExt;
use serde_json::{Value, json};
use tricorn_client::Deletion;

use super::trigger_time::TRIGGER_TIME;
use crate::framework::harness::Harness;

const CONTROLLERS: [&str; 3] = ["endpoint-controller", "endpointslice-controller", "endpointslicemirroring-controller"];
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const HEADLESS: &str = "service.kubernetes.io/headless";

/// A pod with the label `app=web`, the subdomain `web` and a port named `http`.
async fn add_pod(h: &Harness, name: &str, ip: &str, port: i32, ready: bool) {
    let container = json!({"name": "c", "image": "i", "ports": [{"name": "http", "containerPort": port}]});
    let spec = json!({"nodeName": "w1", "hostname": name, "subdomain": "web", "containers": [container]});
    h.create::<Pod>(json!({"metadata": {"name": name, "labels": {"app": "web"}}, "spec": spec})).await;
    h.patch_status::<Pod>(name, json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}})).await;
    h.set_ready(name, ready).await;
}

/// The slices of the Service `web`, once the controllers are idle.
async fn slices(h: &Harness) -> Vec<EndpointSlice> {
    h.wait_idle().await;
    let mut slices = h.list::<EndpointSlice>().await;
    slices.retain(|slice| slice.labels()["kubernetes.io/service-name"] == "web");
    slices
}

/// Each endpoint of those slices, as `address:port` followed by its conditions that are true.
async fn endpoints(h: &Harness) -> Vec<String> {
    let mut all = Vec::new();
    for slice in slices(h).await {
        for endpoint in slice.endpoints.iter().flatten() {
            let mut words = vec![format!("{}:{}", endpoint.addresses[0], json!(slice.ports)[0]["port"])];
            let conditions = json!(endpoint.conditions);
            words.extend(["ready", "serving", "terminating"].into_iter().filter(|name| conditions[name] == true).map(str::to_owned));
            all.push(words.join(" "));
        }
    }
    all.sort();
    all
}

async fn subsets(h: &Harness) -> Value {
    json!(h.get::<Endpoints>("web").await.unwrap().subsets)
}

#[tokio::test]
async fn endpoints_and_slices_follow_the_selected_pods() {
    let h = Harness::start(&CONTROLLERS).await;
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]});
    h.create::<Service>(json!({"metadata": {"name": "web"}, "spec": spec})).await;
    assert_eq!((slices(&h).await.len(), endpoints(&h).await.len(), subsets(&h).await), (1, 0, Value::Null));

    add_pod(&h, "a", "10.42.0.2", 8080, true).await;
    add_pod(&h, "b", "10.42.0.3", 8080, false).await;
    add_pod(&h, "c", "10.42.0.4", 9090, true).await;
    assert_eq!(endpoints(&h).await, ["10.42.0.2:8080 ready serving", "10.42.0.3:8080", "10.42.0.4:9090 ready serving"]);
    let both = subsets(&h).await;
    assert_eq!(
        [&both[0]["addresses"][0]["ip"], &both[0]["notReadyAddresses"][0]["ip"], &both[1]["addresses"][0]["ip"]],
        ["10.42.0.2", "10.42.0.3", "10.42.0.4"]
    );

    h.objects.delete::<Pod>(Some("default"), "a", &Deletion::default()).await.unwrap();
    h.patch::<Pod>("b", json!({"metadata": {"labels": null}})).await;
    h.set_phase("c", "Failed").await;
    assert_eq!((endpoints(&h).await, subsets(&h).await), (vec!["10.42.0.2:8080 serving terminating".to_owned()], Value::Null));

    h.delete::<EndpointSlice>(&slices(&h).await[0].name_any()).await;
    assert_eq!(endpoints(&h).await.len(), 1);
    h.delete::<Service>("web").await;
    h.wait_gone::<Endpoints>("web").await;
}

#[tokio::test]
async fn a_headless_service_publishes_what_dns_needs() {
    let h = Harness::start(&CONTROLLERS).await;
    h.create::<Node>(json!({"metadata": {"name": "w1", "labels": {"topology.kubernetes.io/zone": "z"}}})).await;
    h.wait_idle().await;
    add_pod(&h, "web-0", "10.42.0.2", 8080, false).await;
    for name in ["web", "other"] {
        let spec = json!({"selector": {"app": "web"}, "clusterIP": "None", "publishNotReadyAddresses": true});
        h.create::<Service>(json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    assert_eq!(endpoints(&h).await, ["10.42.0.2:null ready"]);
    let (slice, legacy) = (slices(&h).await.remove(0), h.get::<Endpoints>("web").await.unwrap());
    assert!(slice.labels().contains_key(HEADLESS) && legacy.labels().contains_key(HEADLESS));
    let endpoint = &json!(slice.endpoints)[0];
    assert_eq!([&endpoint["hostname"], &endpoint["nodeName"], &endpoint["zone"]], ["web-0", "w1", "z"]);
    assert_eq!(subsets(&h).await[0]["addresses"][0]["hostname"], "web-0");
    // The pod's subdomain is another Service.
    let other = &json!(h.get::<Endpoints>("other").await.unwrap().subsets)[0]["addresses"][0];
    assert_eq!((other["ip"].as_str(), other["hostname"].as_str()), (Some("10.42.0.2"), None));
}

#[tokio::test]
async fn endpoints_of_a_service_without_a_selector_are_mirrored() {
    let h = Harness::start(&CONTROLLERS).await;
    let subsets = |ip| json!([{"addresses": [{"ip": ip, "hostname": "db"}], "ports": [{"port": 5432}]}]);
    let annotations = json!({"note": "kept", "kubectl.kubernetes.io/last-applied-configuration": "{}"});
    let metadata = json!({"name": "web", "labels": {"team": "a"}, "annotations": annotations});
    let source: Endpoints = h.create(json!({"metadata": metadata, "subsets": subsets("10.1.2.3")})).await;
    assert_eq!(slices(&h).await, []);

    h.create::<Service>(json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 5432}]}})).await;
    assert_eq!(endpoints(&h).await, ["10.1.2.3:5432 ready"]);
    let slice = slices(&h).await.remove(0);
    assert_eq!([&slice.labels()[MANAGED_BY], &slice.labels()["team"]], ["endpointslicemirroring-controller.k8s.io", "a"]);
    assert_eq!(
        (json!(slice.annotations()), Some(&slice.owner_references()[0].uid)),
        (json!({"note": "kept"}), source.metadata.uid.as_ref())
    );
    assert_eq!(json!(slice.endpoints)[0]["hostname"], "db");

    h.patch::<Endpoints>("web", json!({"subsets": subsets("10.2.3.4")})).await;
    assert_eq!((endpoints(&h).await, slices(&h).await[0].uid()), (vec!["10.2.3.4:5432 ready".to_owned()], slice.uid()));
    for (skip, count) in [("true", 0), ("false", 1)] {
        h.patch::<Endpoints>("web", json!({"metadata": {"labels": {"endpointslice.kubernetes.io/skip-mirror": skip}}})).await;
        assert_eq!(slices(&h).await.len(), count);
    }
    h.delete::<Endpoints>("web").await;
    assert_eq!(slices(&h).await, []);
}

#[tokio::test]
async fn the_slice_controllers_hand_over_when_the_selector_changes_and_leave_a_users_slice_alone() {
    let h = Harness::start(&CONTROLLERS).await;
    add_pod(&h, "a", "10.42.0.2", 8080, true).await;
    h.create::<Service>(json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}})).await;
    for (selector, manager) in [(json!({"app": "web"}), "endpointslice"), (Value::Null, "endpointslicemirroring")].iter().cycle().take(4) {
        h.patch::<Service>("web", json!({"spec": {"selector": selector}})).await;
        let managers = Vec::from_iter(slices(&h).await.iter().map(|slice| slice.labels()[MANAGED_BY].clone()));
        assert_eq!(managers, [format!("{manager}-controller.k8s.io")]);
    }
    // Users copy a generated slice, labels and all, to write their own.
    let labels = json!({"kubernetes.io/service-name": "web", MANAGED_BY: "endpointslice-controller.k8s.io"});
    h.create::<EndpointSlice>(json!({"metadata": {"name": "copy", "labels": labels}, "addressType": "IPv4", "endpoints": []})).await;
    assert_eq!(slices(&h).await.len(), 2);
}

#[tokio::test]
async fn each_family_has_its_slices_and_the_primary_has_the_endpoints() {
    let cluster_ranges = ["fd00:42::/56", "10.42.0.0/16"].map(|range| range.parse().unwrap()).to_vec();
    let h = Harness::with_config(&CONTROLLERS, crate::Config { cluster_ranges, ..crate::Config::default() }).await;
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}], "ipFamilyPolicy": "RequireDualStack"});
    let service: Service = h.create(json!({"metadata": {"name": "web"}, "spec": spec})).await;
    assert_eq!(slices(&h).await.len(), 2, "an empty one for each family");
    let created = service.metadata.creation_timestamp.unwrap().0.to_string();
    assert_eq!(h.get::<Endpoints>("web").await.unwrap().annotations()[TRIGGER_TIME], created);
    assert!(slices(&h).await.iter().all(|slice| slice.annotations()[TRIGGER_TIME] == created));

    add_pod(&h, "a", "10.42.0.2", 80, true).await;
    assert_eq!((endpoints(&h).await, subsets(&h).await), (vec!["10.42.0.2:80 ready serving".to_owned()], Value::Null));
    h.patch_status::<Pod>("a", json!({"status": {"podIPs": [{"ip": "10.42.0.2"}, {"ip": "fd00:42::2"}]}})).await;
    assert_eq!(endpoints(&h).await, ["10.42.0.2:80 ready serving", "fd00:42::2:80 ready serving"]);
    assert_eq!(subsets(&h).await[0]["addresses"][0]["ip"], "fd00:42::2");

    h.patch::<Service>("web", json!({"spec": {"ipFamilyPolicy": "SingleStack"}})).await;
    assert_eq!(Vec::from_iter(slices(&h).await.into_iter().map(|slice| slice.address_type)), ["IPv6"]);
}

#[tokio::test]
async fn hints_follow_the_service_and_the_zones_of_nodes() {
    let h = Harness::start(&CONTROLLERS).await;
    let in_zone = |zone: &str| json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}});
    let status = json!({"allocatable": {"cpu": "2"}, "conditions": [{"type": "Ready", "status": "True"}]});
    for name in ["w1", "w2"] {
        h.create::<Node>(json!({"metadata": {"name": name}, "status": status})).await;
    }
    add_pod(&h, "a", "10.42.0.2", 80, true).await;
    add_pod(&h, "b", "10.42.0.3", 80, true).await;
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}], "trafficDistribution": "PreferSameNode"});
    h.create::<Service>(json!({"metadata": {"name": "web"}, "spec": spec})).await;
    let hints = async || Value::from_iter(slices(&h).await[0].endpoints.iter().flatten().map(|endpoint| json!(endpoint.hints)));
    let (node, [a, b]) = (json!([{"name": "w1"}]), ["a", "b"].map(|zone| json!([{"name": zone}])));
    assert_eq!(hints().await[0], json!({"forNodes": node}));
    h.patch::<Node>("w1", in_zone("a")).await;
    assert_eq!(hints().await[0], json!({"forNodes": node, "forZones": a}));
    h.patch::<Service>("web", json!({"spec": {"trafficDistribution": "PreferClose"}})).await;
    assert_eq!(hints().await, json!([{"forZones": a}, {"forZones": a}]));

    h.patch::<Service>("web", json!({"metadata": {"annotations": {"service.kubernetes.io/topology-mode": "Auto"}}})).await;
    assert_eq!(hints().await, json!([null, null]), "w2 has no zone");
    h.wait_event("TopologyAwareHintsDisabled").await;
    h.patch::<Node>("w2", in_zone("b")).await;
    assert_eq!(hints().await, json!([{"forZones": a}, {"forZones": b}]));
    h.wait_event("TopologyAwareHintsEnabled").await;
    h.delete::<Node>("w2").await;
    assert_eq!(hints().await, json!([null, null]));
}

#[tokio::test]
async fn an_endpoint_gets_the_zone_of_a_node_that_is_seen_after_its_pod() {
    let h = Harness::start(&CONTROLLERS).await;
    add_pod(&h, "a", "10.42.0.2", 80, true).await;
    h.create::<Service>(json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}})).await;
    let zone = async || json!(slices(&h).await[0].endpoints)[0]["zone"].clone();
    assert_eq!(zone().await, Value::Null);
    h.create::<Node>(json!({"metadata": {"name": "w1", "labels": {"topology.kubernetes.io/zone": "a"}}})).await;
    assert_eq!(zone().await, "a");
}

#[tokio::test]
async fn a_service_cidr_stays_while_a_service_needs_it() {
    let h = Harness::start(&["service-cidrs-controller"]).await;
    let is_ready = |status| move |range: &ServiceCIDR| json!(range.status)["conditions"][0]["status"] == status;
    h.create::<ServiceCIDR>(json!({"metadata": {"name": "extra"}, "spec": {"cidrs": ["10.99.0.0/24"]}})).await;
    h.wait_for("extra", is_ready("True")).await;
    h.create::<Service>(json!({"metadata": {"name": "web"}, "spec": {"clusterIP": "10.99.0.5", "ports": [{"port": 80}]}})).await;
    h.delete::<ServiceCIDR>("extra").await;
    h.wait_for("extra", is_ready("False")).await;
    h.delete::<Service>("web").await;
    h.advance(Duration::from_secs(10)).await;
    h.wait_gone::<ServiceCIDR>("extra").await;
}
