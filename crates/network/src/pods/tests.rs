//! Tests of the pod network: its decisions, and real packets between network namespaces.

#![allow(clippy::unwrap_used)]

mod decisions;
mod lab;
mod packets;
mod repair;

use k8s_openapi::api::core::v1::Node;
use serde_json::json;

/// Parses a list that is separated by spaces.
fn list<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> Vec<T> {
    text.split_whitespace().map(|item| item.parse().unwrap()).collect()
}

fn node(name: &str, addresses: &str, pod_cidrs: &str) -> Node {
    let addresses = addresses.split_whitespace().map(|address| json!({"type": "InternalIP", "address": address}));
    let addresses: Vec<_> = [json!({"type": "Hostname", "address": name})].into_iter().chain(addresses).collect();
    let node = json!({"metadata": {"name": name}, "spec": {"podCIDRs": list::<String>(pod_cidrs)}, "status": {"addresses": addresses}});
    serde_json::from_value(node).unwrap()
}
