//! Objects for the tests of this module.
#![allow(clippy::unwrap_used)]

use std::net::IpAddr;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::PolicyConfig;

/// The node that the tests enforce policies on.
pub const NODE: &str = "here";

pub fn config(ranges: &[&str]) -> PolicyConfig {
    let cluster_ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
    PolicyConfig { node_name: NODE.to_owned(), cluster_ranges, dns_address: Some(address("10.43.0.10")) }
}

pub fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub fn parse<T: DeserializeOwned>(object: &Value) -> T {
    serde_json::from_value(object.clone()).unwrap()
}

pub fn policy(namespace: &str, name: &str, version: u64, spec: Value) -> NetworkPolicy {
    parse(&json!({"metadata": {"namespace": namespace, "name": name, "resourceVersion": version.to_string()}, "spec": spec}))
}

/// A policy's spec that lets the pods labelled `app=to` accept connections only from those labelled `app=from`.
pub fn allow(from: &str, to: &str) -> Value {
    let app = |name: &str| json!({"podSelector": {"matchLabels": {"app": name}}});
    json!({"podSelector": app(to)["podSelector"], "ingress": [{"from": [app(from)]}]})
}

/// A pod of the namespace `shop` whose name is also its uid and its `app` label. It is running if it has addresses.
pub fn pod(name: &str, node: &str, addresses: &[&str]) -> Value {
    let container = json!({"name": "main", "containerID": "containerd://1", "state": {"running": {}}, "image": "", "imageID": "", "ready": true, "restartCount": 0});
    let listed: Vec<Value> = addresses.iter().map(|address| json!({"ip": address})).collect();
    json!({
        "metadata": {"namespace": "shop", "name": name, "uid": name, "resourceVersion": "1", "labels": {"app": name}},
        "spec": {"nodeName": node, "containers": []},
        "status": if listed.is_empty() { json!({}) } else { json!({"podIPs": listed, "containerStatuses": [container]}) },
    })
}
