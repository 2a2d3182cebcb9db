use std::collections::HashMap;

use tricorn_client::Key;
use tricorn_client::load_balancers::{Assignment, Port, PortRanges};
use tricorn_meta::IpFamily::{V4, V6};

use super::super::node_addresses::{Host, MAX_ADDRESSES_PER_FAMILY};
use super::super::plan::{Cluster, plan};
use super::super::pool::Pool;
use super::super::request::{Mode, Options, Request};

fn host(number: usize, listening: &str) -> Host {
    let addresses = vec![format!("10.0.0.{number}").parse().unwrap(), format!("fd00::{number}").parse().unwrap()];
    Host { name: format!("w{number}"), addresses, listening: PortRanges::parse(listening).unwrap(), host_ports: HashMap::new() }
}

fn nodes() -> Cluster {
    Cluster { hosts: vec![host(1, ""), host(2, "")], ..Cluster::default() }
}

fn pool(text: &str) -> Cluster {
    Cluster { pool: Some(Pool::parse(text)), ..nodes() }
}

fn request(name: &str, ports: &str) -> Request {
    Request {
        key: Key::new("ns", name),
        families: vec![V4],
        prefers_dual_stack: false,
        ports: ports.split(' ').map(|port| Port::parse(port).unwrap()).collect(),
        options: Ok(Options::default()),
        local_nodes: None,
        current: None,
    }
}

fn asking(name: &str, address: &str) -> Request {
    Request { options: Ok(Options { mode: None, addresses: vec![address.parse().unwrap()] }), ..request(name, "80/TCP") }
}

/// Plans once and stores the assignments. Returns each Service's addresses, followed by its problem.
fn apply(requests: &mut [Request], cluster: &Cluster) -> Vec<String> {
    let outcomes = plan(requests, cluster);
    let mut lines = Vec::new();
    for (request, outcome) in requests.iter_mut().zip(outcomes) {
        let addresses = outcome.assignment.addresses().iter().map(ToString::to_string);
        let problem = outcome.problem.map(|problem| format!("{}: {}", problem.reason, problem.message.split(';').next().unwrap()));
        lines.push(addresses.chain(problem).collect::<Vec<_>>().join(" "));
        request.current = Some(outcome.assignment);
    }
    lines
}

const BOTH: &str = "10.0.0.1 10.0.0.2";

#[test]
fn a_port_stays_with_the_service_that_has_it_and_otherwise_goes_to_the_older() {
    let mut requests = vec![request("old", "81/TCP"), request("a", "80/TCP"), request("b", "80/TCP"), request("udp", "80/UDP")];
    requests.push(Request { families: vec![V6], ..request("v6", "80/TCP") });
    let taken = "PortInUse: port 80/TCP is in use by the Service ns/a on the nodes' addresses";
    assert_eq!(apply(&mut requests, &nodes()), [BOTH, BOTH, taken, BOTH, "fd00::1 fd00::2"]);

    requests[0].ports = requests[1].ports.clone();
    assert_eq!(apply(&mut requests, &nodes())[..3], [taken, BOTH, taken]);
    requests.remove(1);
    assert_eq!(apply(&mut requests, &nodes())[0], BOTH);
}

#[test]
fn a_local_service_keeps_its_port_while_it_has_no_endpoints() {
    let local = Request { local_nodes: Some([(V4, "w2".to_owned())].into()), ..request("local", "80/TCP") };
    let mut requests = vec![local];
    assert_eq!(apply(&mut requests, &nodes()), ["10.0.0.2"]);
    requests.insert(0, request("older", "80/TCP"));
    requests[1].local_nodes = Some([].into());
    for _ in 0..2 {
        let lines = apply(&mut requests, &nodes());
        assert!(lines[0].starts_with("PortInUse") && lines[1].starts_with("NoNodeAvailable"), "{lines:?}");
    }
}

#[test]
fn a_listener_keeps_a_new_service_pending_and_costs_a_served_one_only_its_node() {
    let (busy, mut requests) = (Cluster { hosts: vec![host(1, ""), host(2, "79-81/TCP")], ..nodes() }, [request("a", "80/TCP 443/TCP")]);
    let conflict = "PortInUse: port 80/TCP is in use by a program on node w2";
    assert_eq!(apply(&mut requests, &busy), [conflict]);
    assert_eq!(apply(&mut requests, &nodes()), [BOTH]);
    assert_eq!(apply(&mut requests, &busy), [format!("10.0.0.1 {conflict}, so that node does not serve the Service")]);
    assert_eq!(apply(&mut requests, &nodes()), [BOTH]);
}

#[test]
fn reserved_ports_are_refused_on_node_addresses_but_not_on_a_pool_address() {
    for port in ["22/TCP", "6443/TCP", "2379/TCP", "2380/TCP", "10250/TCP", "10256/TCP", "8472/UDP", "30000/UDP", "32767/SCTP"] {
        let line = apply(&mut [request("a", port)], &nodes()).remove(0);
        assert!(line.starts_with(&format!("PortInUse: port {port} is reserved")) && line.ends_with("on node w1"), "{line}");
        assert_eq!(apply(&mut [request("a", port)], &pool("10.0.0.200")), ["10.0.0.200"]);
    }
}

#[test]
fn the_number_of_node_addresses_is_bounded_and_new_nodes_displace_none() {
    let mut requests = [Request { families: vec![V6, V4], ..request("a", "80/TCP") }];
    let first = apply(&mut requests, &Cluster { hosts: (50..90).map(|number| host(number, "")).collect(), ..nodes() });
    assert!(first[0].starts_with("fd00::50 ") && first[0].split(' ').count() == 2 * MAX_ADDRESSES_PER_FAMILY);
    assert_eq!(apply(&mut requests, &Cluster { hosts: (1..90).map(|number| host(number, "")).collect(), ..nodes() }), first);
}

#[test]
fn the_pool_skips_what_is_taken_or_requested_and_reports_exhaustion() {
    let mut cluster = pool("10.0.0.1-10.0.0.9");
    cluster.taken.hosts.insert("10.0.0.1".parse().unwrap());
    cluster.taken.services.insert("10.0.0.2".parse().unwrap(), Key::new("ns", "foreign"));
    cluster.taken.ranges.push("10.0.0.4/30".parse().unwrap());
    let mut requests = ["a", "b", "c"].map(|name| request(name, "80/TCP")).to_vec();
    requests.push(asking("d", "10.0.0.3"));
    assert_eq!(apply(&mut requests, &cluster), ["10.0.0.8", "10.0.0.9", "PoolExhausted: the pool has no free IPv4 address", "10.0.0.3"]);
    for (address, obstacle) in [
        ("10.0.0.1", "belongs to a node or a server"),
        ("10.0.0.2", "belongs to the Service ns/foreign"),
        ("10.0.0.5", "is in the pod or Service range 10.0.0.4/30"),
        ("10.0.0.9", "belongs to the Service ns/b"),
        ("10.0.0.10", "is not in the pool"),
    ] {
        let mut requests = [&[asking("e", address)][..], &requests].concat();
        assert_eq!(apply(&mut requests, &cluster)[0], format!("AddressUnavailable: the requested address {address} {obstacle}"));
    }
}

#[test]
fn two_services_swap_addresses_without_ever_sharing_one() {
    let (cluster, mut requests) = (pool("10.0.0.200/31"), [asking("a", "10.0.0.200"), asking("b", "10.0.0.201")]);
    apply(&mut requests, &cluster);
    let [a, b] = &mut requests;
    std::mem::swap(&mut a.options, &mut b.options);
    assert!(apply(&mut requests, &cluster).iter().all(|line| line.starts_with("AddressUnavailable")));
    assert_eq!(apply(&mut requests, &cluster), ["10.0.0.201", "10.0.0.200"]);
}

#[test]
fn the_older_of_two_services_with_one_address_keeps_it() {
    let current = Some(Assignment::Pool(vec!["10.0.0.205".parse().unwrap()]));
    let mut requests = ["old", "new"].map(|name| Request { current: current.clone(), ..request(name, "80/TCP") });
    assert_eq!(apply(&mut requests, &pool("10.0.0.200/29")), ["10.0.0.205", "10.0.0.200"]);
}

#[test]
fn a_dual_stack_service_gets_the_families_that_the_pool_has() {
    let both = |name, prefers_dual_stack| Request { families: vec![V6, V4], prefers_dual_stack, ..request(name, "80/TCP") };
    assert_eq!(apply(&mut [both("a", false)], &pool("10.0.0.200 fd00:1::/64")), ["fd00:1::1 10.0.0.200"]);
    let lines = apply(&mut [both("prefers", true), both("requires", false)], &pool("10.0.0.200/31"));
    assert_eq!(lines, ["10.0.0.200", "10.0.0.201 PoolExhausted: the pool has no free IPv6 address"]);
}

#[test]
fn mistakes_in_the_pool_or_an_annotation_take_no_service_offline() {
    let on_nodes = Request { options: Ok(Options { mode: Some(Mode::Nodes), addresses: Vec::new() }), ..request("nodes", "80/TCP") };
    let mut requests = vec![request("pooled", "80/TCP"), on_nodes];
    assert_eq!(apply(&mut requests, &pool("10.0.0.200/29")), ["10.0.0.200", BOTH]);
    requests[1].options = Err("typo".to_owned());
    requests.push(request("new", "81/TCP"));
    let lines = apply(&mut requests, &pool("10.0.0.200/99"));
    assert!(lines[0].starts_with("10.0.0.200 InvalidPool") && lines[2].starts_with("InvalidPool"), "{lines:?}");
    assert_eq!(lines[1], format!("{BOTH} InvalidRequest: typo"));
}

#[test]
fn without_a_pool_only_a_nodes_address_can_be_requested() {
    assert_eq!(apply(&mut [asking("a", "10.0.0.2")], &nodes()), ["10.0.0.2"]);
    assert!(apply(&mut [asking("a", "10.0.0.200")], &nodes())[0].starts_with("NoNodeAvailable"));
}
