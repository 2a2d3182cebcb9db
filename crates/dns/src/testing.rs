//! What the tests of this crate share: a small cluster, and replies as text.

use std::net::SocketAddr;
use std::sync::Arc;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, Record, RecordType};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, from_value, json};

use crate::custom::Hosts;
use crate::forward::Forwarder;
use crate::resolver::Resolver;
use crate::zone::Zone;

/// A name that does not end with a dot is in the cluster domain.
pub(crate) fn name(text: &str) -> Name {
    Name::from_ascii(if text.ends_with('.') { text.to_owned() } else { format!("{text}.cluster.local.") }).unwrap()
}

pub(crate) fn query(text: &str, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name(text), record_type));
    message
}

/// A reply as `CODE answer, answer + additional [SOA]`, with sorted records and without the cluster domain.
pub(crate) fn summary(reply: &Message) -> String {
    let section = |records: &[Record]| {
        let mut all: Vec<String> = records.iter().map(|record| record.data.to_string().replace(".cluster.local.", "")).collect();
        all.sort();
        all.join(", ")
    };
    let additionals = if reply.additionals.is_empty() { String::new() } else { format!(" + {}", section(&reply.additionals)) };
    let soa = if reply.authorities.iter().any(|record| record.record_type() == RecordType::SOA) { " [SOA]" } else { "" };
    format!("{}{additionals}{soa}", format!("{:?} {}", reply.response_code, section(&reply.answers)).trim_end())
}

pub(crate) fn service(name: &str, spec: Value) -> Arc<Service> {
    Arc::new(from_value(json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec})).unwrap())
}

pub(crate) fn slice(name: &str, service: &str, ports: Value, endpoints: Value) -> Arc<EndpointSlice> {
    let metadata = json!({"namespace": "ns", "name": name, "labels": {"kubernetes.io/service-name": service}});
    Arc::new(from_value(json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints})).unwrap())
}

/// A resolver that has not synced and forwards to `upstreams`.
pub(crate) fn empty_resolver(upstreams: &[SocketAddr]) -> Resolver {
    let ranges = vec!["10.42.0.0/16".parse().unwrap(), "10.43.0.0/16".parse().unwrap()];
    let zone = Zone::new(name("cluster.local."), [10, 43, 0, 10].into(), ranges).unwrap();
    Resolver { zone, hosts: Hosts::default(), forwarder: Arc::new(Forwarder::new(&[], upstreams).unwrap()) }
}

/// A resolver with one Service of each kind in the namespace `ns`.
pub(crate) fn resolver(upstreams: &[SocketAddr]) -> Resolver {
    let mut resolver = empty_resolver(upstreams);
    let ports = json!([{"name": "http", "port": 80}, {"name": "stats", "port": 8125, "protocol": "UDP"}]);
    let external = |target: &str| json!({"type": "ExternalName", "externalName": target});
    for (name, spec) in [
        ("web", json!({"clusterIP": "10.43.1.1", "clusterIPs": ["10.43.1.1"], "ports": ports})),
        ("dual", json!({"clusterIP": "10.43.1.2", "clusterIPs": ["10.43.1.2", "fd00::2"], "ports": [{"port": 80}]})),
        ("db", json!({"clusterIP": "None", "clusterIPs": ["None"], "ports": [{"name": "sql", "port": 1}]})),
        ("peers", json!({"clusterIP": "None"})),
        ("empty", json!({"clusterIP": "None"})),
        ("big", json!({"clusterIP": "None"})),
        ("outside", external("www.example.test")),
        ("broken", external("missing.example.test.")),
        ("inside", external("web.ns.svc.cluster.local")),
        ("chain", external("inside.ns.svc.cluster.local")),
        ("dangling", external("none.ns.svc.cluster.local")),
        ("loop", external("loop.ns.svc.cluster.local")),
        ("long", external(&"a".repeat(64))),
    ] {
        resolver.zone.set_service(&service(name, spec), true);
    }
    let sql = json!([{"name": "sql", "port": 5432}]);
    let db_0 = json!({"addresses": ["10.42.0.5"], "hostname": "db-0", "conditions": {"ready": true}});
    let not_ready = json!({"addresses": ["10.42.0.7"], "hostname": "db-2", "conditions": {"ready": false}});
    for slice in [
        slice("db-a", "db", sql.clone(), json!([db_0, {"addresses": ["10.42.0.6"]}, not_ready])),
        slice("db-b", "db", sql, json!([db_0])),
        slice("peers-a", "peers", json!([]), json!([{"addresses": ["10.42.0.5"]}])),
        slice("empty-a", "empty", json!([]), json!([not_ready])),
        slice("web-a", "web", ports, json!([{"addresses": ["10.42.0.9"], "hostname": "web-0"}])),
        slice("orphan-a", "orphan", json!([]), json!([{"addresses": ["10.42.0.11"]}])),
        slice("big-a", "big", json!([]), (0..200).map(|number| json!({"addresses": [format!("10.42.1.{number}")]})).collect()),
    ] {
        resolver.zone.set_slice(&slice, true);
    }
    resolver.zone.set_synced();
    resolver
}
