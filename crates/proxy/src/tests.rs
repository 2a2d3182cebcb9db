//! Tests of the whole proxy, fed through informers without an API server.
#![allow(clippy::unwrap_used)]

mod incremental;
mod kernel;
mod network;
mod rules;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use prometheus_client::registry::Registry;
use serde_json::{Value, from_value, json};
use tricorn_client::Informer;
use tricorn_meta::IpFamily;
use tricorn_network::kernel::iptables::Table;

use crate::ProxyConfig;
use crate::health::Health;
use crate::metrics::Metrics;
use crate::sources::{Sources, Tracker};
use crate::state::State;

/// The node w1 of a dual-stack cluster.
fn config() -> ProxyConfig {
    ProxyConfig {
        node_name: "w1".to_owned(),
        node_addresses: vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()],
        cluster_ranges: vec!["10.42.0.0/16".parse().unwrap(), "fd42::/56".parse().unwrap()],
        service_ranges: vec!["10.43.0.0/16".parse().unwrap(), "fd43::/112".parse().unwrap()],
        dns_address: Some("10.43.0.10".parse().unwrap()),
        health_port: None,
    }
}

fn sources() -> Sources {
    let (services, slices, nodes) = (Informer::new(), Informer::new(), Informer::new());
    services.replace_all(Vec::new());
    slices.replace_all(Vec::new());
    nodes.replace_all(vec![node("w1", &[], json!({}))]);
    Sources::new(services, &slices, nodes)
}

fn merged(mut object: Value, fields: &Value) -> Value {
    object.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    object
}

fn node(name: &str, addresses: &[&str], metadata: Value) -> Node {
    let addresses: Vec<Value> = addresses.iter().map(|address| json!({ "type": "InternalIP", "address": address })).collect();
    from_value(json!({ "metadata": merged(json!({ "name": name }), &metadata), "status": { "addresses": addresses } })).unwrap()
}

/// A Service in `default` with the port http, 80/TCP, unless `spec` says otherwise. `spec.ingress` lists the addresses of its status.
fn service(name: &str, cluster_ip: &str, spec: Value) -> Service {
    let ingress: Vec<Value> = spec["ingress"].as_array().into_iter().flatten().map(|ip| json!({ "ip": ip })).collect();
    let spec = merged(json!({ "clusterIPs": [cluster_ip], "ports": [{ "name": "http", "port": 80 }] }), &spec);
    let status = json!({ "loadBalancer": { "ingress": ingress } });
    from_value(json!({ "metadata": { "namespace": "default", "name": name }, "spec": spec, "status": status })).unwrap()
}

/// A slice with the ports http, udp and sctp, all 8080. Each endpoint is `IP@NODE`, and then any of `unready`, `terminating`, `zone=Z` and
/// `node=N`. An empty one is of IPv4.
fn slice(service: &str, endpoints: &[impl AsRef<str>]) -> EndpointSlice {
    let family = if endpoints.iter().any(|text| text.as_ref().contains(':')) { "IPv6" } else { "IPv4" };
    let endpoint = |text: &str| {
        let mut words = text.split(' ');
        let (ip, node) = words.next().unwrap().split_once('@').unwrap();
        let mut endpoint = json!({ "addresses": [ip], "nodeName": node });
        for word in words {
            match word.split_once('=') {
                Some(("zone", zone)) => endpoint["hints"]["forZones"] = json!([{ "name": zone }]),
                Some((_, node)) => endpoint["hints"]["forNodes"] = json!([{ "name": node }]),
                None => endpoint["conditions"] = json!({ "ready": false, "serving": word != "unready", "terminating": word != "unready" }),
            }
        }
        endpoint
    };
    let ports = [("http", "TCP"), ("udp", "UDP"), ("sctp", "SCTP")];
    let slice = json!({
        "metadata": { "namespace": "default", "name": format!("{service}-{family}"), "labels": { "kubernetes.io/service-name": service } },
        "addressType": family,
        "ports": ports.map(|(name, protocol)| json!({ "name": name, "port": 8080, "protocol": protocol })),
        "endpoints": endpoints.iter().map(|text| endpoint(text.as_ref())).collect::<Vec<_>>(),
    });
    from_value(slice).unwrap()
}

/// The proxy of one family, with a map in place of the kernel.
struct Model {
    sources: Sources,
    tracker: Tracker,
    state: State,
    chains: BTreeMap<(Table, String), Vec<String>>,
}

impl Model {
    fn new(sources: &Sources, family: IpFamily) -> Self {
        let (config, metrics) = (config(), Metrics::register(&mut Registry::default(), IpFamily::ALL.into_iter()));
        let tracker = Tracker::new(sources, config.node_name.clone(), Health::new(config.families()), metrics);
        Self { sources: sources.clone(), tracker, state: State::new(config.of_family(family)), chains: BTreeMap::new() }
    }

    /// Applies the changes so far, and returns how many rules were compiled.
    fn sync(&mut self) -> usize {
        let mut compiled = 0;
        for (table, chain, rules) in self.state.update(&self.sources, &self.tracker.take()) {
            compiled += rules.as_ref().map_or(0, Vec::len);
            match rules {
                Some(rules) => drop(self.chains.insert((table, chain), rules)),
                None => assert!(self.chains.remove(&(table, chain)).is_some()),
            }
        }
        compiled
    }

    /// All rules of a table that contain `text`, each after the name of its chain.
    fn find(&self, table: Table, text: &str) -> Vec<String> {
        let chains = self.chains.iter().filter(|((of, _), _)| *of == table);
        let rules = chains.flat_map(|((_, chain), rules)| rules.iter().map(move |rule| format!("{chain} {rule}")));
        rules.filter(|rule| rule.contains(text)).collect()
    }
}
