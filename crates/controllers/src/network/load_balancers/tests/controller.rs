use std::collections::BTreeSet;

use futures::future::join_all;
use k8s_openapi::api::core::v1::{ConfigMap, Event, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use serde_json::{Value, json};
use tricorn_client::load_balancers::{Assignment, CLASS, LISTENING_PORTS, LOCAL_EXTERNAL_IPS, condition, ingress};

use super::super::CLEARED_DELAY;
use super::super::request::{ADDRESSES, MODE};
use crate::Config;
use crate::framework::harness::Harness;

const CONTROLLER: [&str; 1] = ["load-balancer-controller"];
const POOL: &str = "kube-system/tricorn-load-balancer";

async fn add_node(h: &Harness, number: u8, metadata: Value) {
    let name = format!("w{number}");
    h.create::<Node>(json!({"metadata": {"name": name}})).await;
    h.patch::<Node>(&name, json!({"metadata": metadata})).await;
    let addresses = json!([{"type": "InternalIP", "address": format!("192.0.2.{number}")}]);
    h.patch_status::<Node>(&name, json!({"status": {"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]}})).await;
}

fn listening(ports: &str) -> Value {
    json!({"annotations": {LISTENING_PORTS: ports}})
}

async fn add_service(h: &Harness, name: &str, port: u16, mut spec: Value) -> Service {
    (spec["type"], spec["ports"]) = (json!("LoadBalancer"), json!([{"port": port}]));
    h.create(json!({"metadata": {"name": name}, "spec": spec})).await
}

async fn add_pool(h: &Harness, addresses: &str) {
    let metadata = json!({"namespace": "kube-system", "name": "tricorn-load-balancer"});
    h.create::<ConfigMap>(json!({"metadata": metadata, "data": {"addresses": addresses}})).await;
    h.wait_idle().await;
}

fn published(service: &Service) -> String {
    ingress(service).iter().map(|ingress| ingress.ip.clone().unwrap()).collect::<Vec<_>>().join(" ")
}

async fn addresses(h: &Harness, name: &str) -> String {
    h.wait_idle().await;
    published(&h.get(name).await.unwrap())
}

async fn set_ingress(h: &Harness, name: &str, ingress: Value) {
    h.patch_status::<Service>(name, json!({"status": {"loadBalancer": {"ingress": ingress}}})).await;
}

#[tokio::test]
async fn a_service_follows_the_nodes_and_waits_for_its_port() {
    let h = Harness::start(&CONTROLLER).await;
    add_node(&h, 1, listening("")).await;
    add_node(&h, 2, listening("22/TCP,80/TCP")).await;
    add_node(&h, 3, json!({})).await;
    let excluded = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    add_node(&h, 4, json!({"annotations": {LISTENING_PORTS: ""}, "labels": excluded})).await;
    h.wait_idle().await;
    add_service(&h, "web", 80, json!({})).await;
    assert_eq!(addresses(&h, "web").await, "");
    assert!(h.wait_event("PortInUse").await.message.unwrap().starts_with("port 80/TCP is in use by a program on node w2"));

    h.patch::<Node>("w2", json!({"metadata": listening("22/TCP")})).await;
    assert_eq!(addresses(&h, "web").await, "192.0.2.1 192.0.2.2");
    assert_eq!(ingress(&h.get("web").await.unwrap())[0].ip_mode.as_deref(), Some("VIP"));

    let container = json!({"name": "c", "image": "i", "ports": [{"containerPort": 8080, "hostPort": 80}]});
    h.create::<Pod>(json!({"metadata": {"name": "p"}, "spec": {"nodeName": "w1", "containers": [container]}})).await;
    assert_eq!(addresses(&h, "web").await, "192.0.2.2");
    h.set_phase("p", "Succeeded").await;
    h.patch_status::<Node>("w2", json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}})).await;
    assert_eq!(addresses(&h, "web").await, "192.0.2.1");

    h.patch::<Node>("w1", json!({"metadata": {"annotations": {LOCAL_EXTERNAL_IPS: "198.51.100.1"}}})).await;
    assert_eq!(addresses(&h, "web").await, "198.51.100.1");

    h.patch::<Service>("web", json!({"spec": {"type": "NodePort"}})).await;
    h.wait_for::<Service>("web", |service| condition(service).is_none() && ingress(service).is_empty()).await;
}

#[tokio::test]
async fn a_node_cannot_offer_the_address_of_a_pod_or_service() {
    let h = Harness::start(&CONTROLLER).await;
    h.create::<ServiceCIDR>(json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.61.0.0/24"]}})).await;
    add_node(&h, 1, listening("")).await;
    for (number, address) in [(2, "10.61.0.1"), (3, "10.42.0.5")] {
        add_node(&h, number, json!({"annotations": {LISTENING_PORTS: "", LOCAL_EXTERNAL_IPS: address}})).await;
    }
    add_service(&h, "web", 443, json!({})).await;
    assert_eq!(addresses(&h, "web").await, "192.0.2.1");
}

#[tokio::test]
async fn a_local_service_has_the_nodes_with_ready_endpoints() {
    let h = Harness::start(&CONTROLLER).await;
    add_node(&h, 1, listening("")).await;
    add_node(&h, 2, listening("")).await;
    add_service(&h, "web", 80, json!({"externalTrafficPolicy": "Local"})).await;
    assert_eq!(addresses(&h, "web").await, "");
    let endpoint = |node: &str, ready: bool| json!({"addresses": ["10.42.0.2"], "nodeName": node, "conditions": {"ready": ready}});
    let metadata = json!({"name": "web-1", "labels": {"kubernetes.io/service-name": "web"}});
    let endpoints = [endpoint("w1", false), endpoint("w2", true)];
    h.create::<EndpointSlice>(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints})).await;
    assert_eq!(addresses(&h, "web").await, "192.0.2.2");
    h.patch::<EndpointSlice>("web-1", json!({"endpoints": [endpoint("w1", true)]})).await;
    assert_eq!(addresses(&h, "web").await, "192.0.2.1");
}

#[tokio::test]
async fn pool_addresses_are_distinct_and_outlive_a_leader_and_a_broken_config_map() {
    let mut h = Harness::start(&CONTROLLER).await;
    add_node(&h, 1, listening("")).await;
    add_pool(&h, "10.42.0.0/16, 10.43.0.0/16, 192.0.2.1-192.0.2.21").await;
    let names: Vec<String> = (0..21).map(|number| format!("s{number}")).collect();
    join_all(names.iter().map(|name| add_service(&h, name, 80, json!({})))).await;
    h.wait_idle().await;
    let before = h.list::<Service>().await;
    let given: BTreeSet<String> = before.iter().map(published).filter(|addresses| !addresses.is_empty()).collect();
    assert_eq!(given, (2..=21).map(|number| format!("192.0.2.{number}")).collect());
    let pending = h.wait_event("PoolExhausted").await.involved_object.name.unwrap();
    // No Service was given an address and then another.
    let ensured = |events: &[Event]| events.iter().filter(|event| event.reason.as_deref() == Some("EnsuredLoadBalancer")).count();
    assert_eq!(ensured(&h.wait_list::<Event>(|events| ensured(events) >= 20).await), 20);

    h.restart().await;
    h.wait_idle().await;
    assert_eq!(h.list::<Service>().await, before);
    h.patch::<ConfigMap>(POOL, json!({"data": {"addresses": "192.0.2.300"}})).await;
    h.restart().await;
    assert!(h.wait_event("InvalidPool").await.message.unwrap().contains("192.0.2.300"));
    h.wait_idle().await;
    assert!(h.list::<Service>().await.iter().map(published).eq(before.iter().map(published)));

    h.patch::<ConfigMap>(POOL, json!({"data": {"addresses": "192.0.2.1-192.0.2.21"}})).await;
    let served = before.iter().find(|service| !ingress(service).is_empty()).unwrap();
    h.delete::<Service>(&served.name_any()).await;
    assert_eq!(addresses(&h, &pending).await, published(served));
}

#[tokio::test]
async fn a_service_can_ask_for_an_address_or_for_the_nodes() {
    let h = Harness::start(&CONTROLLER).await;
    add_node(&h, 1, listening("")).await;
    add_pool(&h, "192.0.2.200/29").await;
    add_service(&h, "web", 80, json!({"loadBalancerIP": "192.0.2.205", "loadBalancerClass": CLASS})).await;
    assert_eq!(addresses(&h, "web").await, "192.0.2.205");
    for (annotations, expected) in [
        (json!({ADDRESSES: " 192.0.2.206,"}), "192.0.2.206"),
        (json!({ADDRESSES: "192.0.2.x"}), "192.0.2.206"),
        (json!({ADDRESSES: null, MODE: "nodes"}), "192.0.2.1"),
    ] {
        h.patch::<Service>("web", json!({"metadata": {"annotations": annotations}, "spec": {"loadBalancerIP": null}})).await;
        assert_eq!(addresses(&h, "web").await, expected);
    }
    h.wait_event("InvalidRequest").await;
}

#[tokio::test]
async fn the_status_of_another_implementation_is_left_alone() {
    let h = Harness::start(&CONTROLLER).await;
    add_pool(&h, "192.0.2.200/29").await;
    let classed = add_service(&h, "classed", 80, json!({"loadBalancerClass": "example.com/internal-vip"})).await;
    add_service(&h, "taken", 80, json!({})).await;
    assert_eq!(addresses(&h, "taken").await, "192.0.2.200");
    assert_eq!(h.get::<Service>("classed").await.unwrap().resource_version(), classed.resource_version());

    set_ingress(&h, "taken", json!([{"ip": "192.0.2.201"}])).await;
    h.wait_for::<Service>("taken", |service| condition(service).is_none()).await;
    set_ingress(&h, "classed", json!([{"ip": "192.0.2.200"}])).await;
    add_service(&h, "web", 80, json!({})).await;
    assert_eq!([addresses(&h, "taken").await, addresses(&h, "web").await], ["192.0.2.201", "192.0.2.202"]);

    set_ingress(&h, "web", Value::Null).await;
    h.wait_event("StatusCleared").await;
    assert_eq!(addresses(&h, "web").await, "");
    h.advance(CLEARED_DELAY).await;
    assert_eq!(addresses(&h, "web").await, "192.0.2.202");
}

#[tokio::test]
async fn when_disabled_it_removes_only_its_own_addresses() {
    let h = Harness::with_config(&CONTROLLER, Config { load_balancer: false, ..Config::default() }).await;
    add_node(&h, 1, listening("")).await;
    let mut ours = add_service(&h, "ours", 80, json!({})).await;
    Assignment::Pool(vec!["192.0.2.200".parse().unwrap()]).write(&mut ours, Time(h.clock.now()));
    h.objects.update_status(&ours).await.unwrap();
    add_service(&h, "foreign", 81, json!({})).await;
    set_ingress(&h, "foreign", json!([{"ip": "192.0.2.201"}])).await;
    assert_eq!([addresses(&h, "ours").await, addresses(&h, "foreign").await], ["", "192.0.2.201"]);
    assert_eq!(condition(&h.get("ours").await.unwrap()), None);
}
