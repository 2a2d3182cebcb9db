//! Incremental compilation gives the same result as a fresh one, at a cost that does not grow with the cluster.

use std::net::Ipv4Addr;

use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::{Config, RngSeed};
use tricorn_client::Key;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Service(Box<Service>),
    Slice(Box<EndpointSlice>),
    Node(Box<Node>),
    Sync,
}

/// Few names and addresses, so that objects often collide.
const NAMES: &[&str] = &["a", "b", "c", "d"];
const CLUSTER_IPS: &[&str] = &["10.43.0.5", "10.43.0.21", "10.43.1.5", "10.43.0.10", "None"];
const ADDRESSES: &[&str] = &["10.43.0.5", "10.43.0.10", "192.0.2.1", "192.0.2.2", "192.0.2.21"];
const ENDPOINTS: &[&str] =
    &["10.42.0.2@w1 zone=a", "10.42.0.3@w1 terminating", "10.42.1.2@w2 zone=b", "10.42.1.3@w2 unready", "10.42.1.4@w2 zone=a node=w1"];

fn any_service() -> impl Strategy<Value = Step> {
    let policy = || select(&["Cluster", "Local"][..]);
    let addresses = || subsequence(ADDRESSES, 0..3);
    // With 40 more ports, two Services are enough to split a chain.
    let parts = (select(NAMES), select(CLUSTER_IPS), policy(), policy(), addresses(), addresses(), select(&[0, 0, 40][..]), 0..8);
    parts.prop_map(|(name, cluster_ip, internal, external, external_ips, ingress, more_ports, flags): (_, _, _, _, _, _, i32, i32)| {
        let node_port = 30000 + flags % 2;
        let mut ports = vec![
            json!({ "name": "http", "port": 80, "nodePort": node_port }),
            json!({ "name": "udp", "protocol": "UDP", "port": 53, "nodePort": node_port }),
        ];
        ports.extend((0..more_ports).map(|n| json!({ "name": format!("p{n}"), "port": 1000 + n * 9, "nodePort": 31000 + n * 9 })));
        let spec = json!({
            "type": if flags < 6 { "LoadBalancer" } else { "ClusterIP" }, "ports": ports, "healthCheckNodePort": 32000 + flags % 2,
            "internalTrafficPolicy": internal, "externalTrafficPolicy": external, "externalIPs": external_ips, "ingress": ingress,
            "loadBalancerSourceRanges": if flags < 2 { vec!["192.0.2.0/24"] } else { Vec::new() },
            "sessionAffinity": if flags % 3 == 0 { "ClientIP" } else { "None" },
        });
        Step::Service(Box::new(service(name, cluster_ip, spec)))
    })
}

/// A slice may move to another Service.
fn any_slice() -> impl Strategy<Value = Step> {
    (select(NAMES), select(NAMES), subsequence(ENDPOINTS, 0..4)).prop_map(|(name, service, endpoints)| {
        let mut slice = slice(service, &endpoints);
        slice.metadata.name = Some(name.to_owned());
        Step::Slice(Box::new(slice))
    })
}

fn any_node() -> impl Strategy<Value = Step> {
    let parts = (select(&["w1", "w2"][..]), subsequence(&ADDRESSES[2..], 0..2), select(&["a", "b"][..]), select(&["", "80/TCP"][..]));
    parts.prop_map(|(name, addresses, zone, ports)| {
        let metadata =
            json!({ "labels": { "topology.kubernetes.io/zone": zone }, "annotations": { "tricorn.dev/listening-ports": ports } });
        Step::Node(Box::new(node(name, &addresses, metadata)))
    })
}

fn change<K: kube::Resource + Clone + Send + Sync + 'static>(informer: &Informer<K>, object: K, deletes: bool) {
    match informer.get(&Key::of(&object)) {
        Some(known) if deletes => informer.remove(K::clone(&known)),
        _ => informer.apply(object),
    }
}

proptest! {
    #![proptest_config(Config { cases: 100, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn the_state_after_random_changes_equals_a_fresh_one(
        steps in prop::collection::vec((prop_oneof![any_service(), any_slice(), any_node(), Just(Step::Sync)], prop::bool::weighted(0.25)), 40)
    ) {
        let sources = sources();
        let (mut model, mut listeners) = (Model::new(&sources, IpFamily::V4), BTreeMap::new());
        for (step, deletes) in steps.into_iter().chain([(Step::Sync, false)]) {
            match step {
                Step::Service(service) => change(&sources.services, *service, deletes),
                Step::Slice(slice) => change(sources.slices.informer(), *slice, deletes),
                Step::Node(node) => change(&sources.nodes, *node, deletes),
                Step::Sync => {
                    let mut fresh = Model::new(&sources, IpFamily::V4);
                    fresh.sync();
                    model.sync();
                    prop_assert_eq!(&model.chains, &fresh.chains);
                    prop_assert_eq!(model.state.no_local_endpoints, fresh.state.no_local_endpoints);
                    listeners.extend(model.state.take_listeners());
                    listeners.retain(|_, target| target.is_some());
                    prop_assert_eq!(&listeners, &fresh.state.take_listeners());
                    model.state.take_udp_frontends(true);
                    model.state.recheck_udp_frontends();
                    prop_assert_eq!(model.state.take_udp_frontends(true), fresh.state.take_udp_frontends(true));
                }
            }
        }
    }
}

#[test]
fn a_change_among_thousands_of_services_compiles_few_rules() {
    let mut model = Model::new(&sources(), IpFamily::V4);
    let sources = model.sources.clone();
    // All share the node's address, and every other one has no endpoints.
    let balanced = |n: u32| {
        let ports = json!([{ "name": "http", "port": n, "nodePort": 30000 + n }]);
        let cluster_ip = Ipv4Addr::from_bits(0x0a2b_0100 + n).to_string();
        service(&format!("s{n}"), &cluster_ip, json!({ "type": "LoadBalancer", "ports": ports, "ingress": ["192.0.2.1"] }))
    };
    for n in 1..=4000 {
        sources.services.apply(balanced(n));
        if n % 2 == 0 {
            sources.slices.informer().apply(slice(&format!("s{n}"), &["10.42.1.2@w2"]));
        }
    }
    assert!(model.sync() > 15_000);
    assert!(model.chains.values().all(|rules| rules.len() <= 66));

    let idle = model.sync();
    sources.slices.informer().apply(slice("s2", &["10.42.1.3@w2"]));
    assert_eq!(model.sync(), idle + 4);
    sources.nodes.apply(node("w2", &["192.0.2.2"], json!({})));
    assert_eq!(model.sync(), idle);
    sources.services.apply(balanced(4001));
    sources.services.remove(balanced(4));
    assert!(idle < 100 && model.sync() < 400);
}

#[test]
fn flows_are_checked_only_for_udp_services_that_changed() {
    let mut model = Model::new(&sources(), IpFamily::V4);
    let sources = model.sources.clone();
    let udp = |name, address| service(name, address, json!({ "ports": [{ "name": "udp", "protocol": "UDP", "port": 53 }] }));
    let mut checked = |wrote_rules| {
        model.sync();
        model.state.take_udp_frontends(wrote_rules).len()
    };
    sources.services.apply(udp("a", "10.43.0.5"));
    sources.services.apply(udp("b", "10.43.0.6"));
    sources.slices.informer().apply(slice("a", &["10.42.0.2@w1", "10.42.0.3@w1 terminating"]));
    assert_eq!(checked(true), 2);
    sources.services.apply(service("web", "10.43.0.7", json!({})));
    assert_eq!(checked(true), 0);
    sources.services.apply(udp("a", "10.43.0.5"));
    assert_eq!(checked(false), 0);
    // A terminating endpoint has left the rules before, but keeps its flows until it stops serving.
    sources.slices.informer().apply(slice("a", &["10.42.0.2@w1"]));
    assert_eq!(checked(false), 1);
}
