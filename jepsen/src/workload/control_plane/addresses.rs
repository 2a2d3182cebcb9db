//! Services compete for a few cluster IPs and node ports while their holders go, and nodes come and go.

use super::Generator;
use super::requests::{create, delete, live, patch, unique};
use crate::check::control_plane::{Kind, Request, State};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use std::ops::Range;

const NAMESPACE: &str = "addresses";
const MAX_SERVICES: usize = 4;
const MAX_SPARE_NODES: usize = 3;
const SPARE: &str = "spare";
/// The requested cluster IPs, counted from that of the `kubernetes` Service.
const ADDRESS_OFFSETS: Range<u32> = 20..23;
const NODE_PORTS: Range<u16> = 30_000..30_003;

pub(super) struct Addresses;

fn contested_address(view: &State, rng: &mut StdRng) -> Option<Ipv4Addr> {
    let first: Ipv4Addr = view.within("default", Kind::Service).next()?.spec["clusterIPs"][0].as_str()?.parse().ok()?;
    Some(Ipv4Addr::from_bits(first.to_bits() + rng.random_range(ADDRESS_OFFSETS)))
}

/// A spec with no node port, with any, or with a contested one.
fn ports(rng: &mut StdRng) -> Value {
    match rng.random_range(0..4) {
        0 => json!({"type": "ClusterIP", "ports": [{"port": 80}]}),
        1 => json!({"type": "NodePort", "ports": [{"port": 80}]}),
        _ => json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": rng.random_range(NODE_PORTS)}]}),
    }
}

fn new_service(spec: &Value, rng: &mut StdRng) -> Request {
    create(Kind::Service, NAMESPACE, &unique("service", rng), json!({"spec": spec}))
}

/// A node without a kubelet, which gets no pods.
fn new_node(pod_cidrs: &Value, rng: &mut StdRng) -> Request {
    let spec = json!({"unschedulable": true, "podCIDR": pod_cidrs[0], "podCIDRs": pod_cidrs});
    create(Kind::Node, "", &unique(SPARE, rng), json!({"spec": spec}))
}

fn churn_nodes(view: &State, rng: &mut StdRng) -> Vec<Request> {
    let spares: Vec<_> = view.of(Kind::Node).filter(|node| node.name().starts_with(SPARE)).collect();
    let mut requests: Vec<Request> = spares.sample(rng, 1).map(|node| delete(node)).collect();
    if spares.len() < MAX_SPARE_NODES {
        requests.extend((0..2).map(|_| new_node(&Value::Null, rng)));
    }
    requests
}

impl Generator for Addresses {
    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request> {
        if rng.random_bool(0.25) {
            return churn_nodes(view, rng);
        }
        let (services, mut spec) = (live(view, NAMESPACE, Kind::Service), ports(rng));
        let mut requests = Vec::from_iter(
            services.choose(rng).map(
                |service| {
                    if rng.random_bool(0.7) { delete(service) } else { patch(service.path(), json!({"spec": spec})) }
                },
            ),
        );
        if services.len() < MAX_SERVICES {
            spec["clusterIP"] = json!(contested_address(view, rng).filter(|_| rng.random_bool(0.7)));
            requests.extend((0..2).map(|_| new_service(&spec, rng)));
        }
        requests
    }

    /// Gives a node the range of another, from a stale view. No client can make the API server give two Services one address.
    fn planted_bug(&self, view: &State, rng: &mut StdRng) -> Option<Vec<Request>> {
        Some(vec![new_node(&view.of(Kind::Node).next()?.spec["podCIDRs"], rng)])
    }
}
