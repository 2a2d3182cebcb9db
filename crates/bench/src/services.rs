//! Creates the Services that the DNS and proxy benchmarks measure with.

use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, PostParams};
use serde_json::{Value, from_value, json};

/// Objects that are created at the same time.
pub(crate) const CREATORS: usize = 32;
/// The port of every Service.
pub(crate) const PORT: u16 = 80;
/// The node of every endpoint. In a large cluster, nearly all endpoints are on another node than the proxy's.
pub(crate) const REMOTE_NODE: &str = "bench-remote";

/// Creates the Services of these numbers, each with an EndpointSlice of two endpoints. Returns their cluster IPs, in order.
pub async fn create(kubeconfig: &Path, numbers: Range<usize>) -> Result<Vec<IpAddr>> {
    let client: kube::Client = crate::api::config(kubeconfig).await?.try_into()?;
    let create = async |number: usize| {
        let endpoints = [2, 3].map(|first| IpAddr::from([10, 42, (number / 100 % 256) as u8, (number % 100 * 2 + first) as u8]));
        create_one(&client, &name(number), &endpoints, PORT).await
    };
    stream::iter(numbers).map(create).buffered(CREATORS).try_collect().await
}

/// Creates a Service and an EndpointSlice of the same name, and returns the cluster IP.
pub(crate) async fn create_one(client: &kube::Client, name: &str, endpoints: &[IpAddr], endpoint_port: u16) -> Result<IpAddr> {
    let services = Api::<Service>::namespaced(client.clone(), "default");
    let slices = Api::<EndpointSlice>::namespaced(client.clone(), "default");
    let endpoints = Vec::from_iter(endpoints.iter().map(|address| json!({"addresses": [address], "nodeName": REMOTE_NODE})));
    let metadata = json!({"name": name, "labels": {"kubernetes.io/service-name": name}});
    let slice = from_value(json!({"metadata": metadata, "addressType": "IPv4", "ports": ports(endpoint_port), "endpoints": endpoints}))?;
    let service = from_value(json!({"metadata": {"name": name}, "spec": {"ports": ports(PORT)}}))?;
    let service = services.create(&PostParams::default(), &service).await.with_context(|| format!("create Service {name}"))?;
    slices.create(&PostParams::default(), &slice).await.with_context(|| format!("create EndpointSlice {name}"))?;
    service.spec.and_then(|spec| spec.cluster_ip?.parse().ok()).with_context(|| format!("Service {name} has no cluster IP"))
}

pub(crate) fn name(number: usize) -> String {
    format!("service-{number}")
}

/// The `ports` of a Service or an EndpointSlice.
pub(crate) fn ports(port: u16) -> Value {
    json!([{"name": "http", "port": port, "protocol": "TCP"}])
}
