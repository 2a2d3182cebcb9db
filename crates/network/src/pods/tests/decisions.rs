//! The choice of routes and of the MTU.

use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use proptest::prelude::*;
use tricorn_client::Change;

use super::{list, node};
use crate::pods::nodes::{ALWAYS_TUNNEL_LABEL, Claims, Member, ON_LINK_ANNOTATION};
use crate::pods::plan::{Path, Plan, Uplink, pod_mtu};
use crate::pods::{affects_routes, tunnel};

const RANGES: &str = "10.42.0.0/16 fd42::/56";

fn uplinks(addresses: &str, mtu: u32) -> Vec<Uplink> {
    list::<IpNet>(addresses).iter().map(|own| Uplink { address: own.addr(), link: Some(2), mtu, on_link: vec![own.trunc()] }).collect()
}

/// The plan of the node `a`, which has these addresses.
fn plan(addresses: &str, nodes: &[Node]) -> Plan {
    Plan::new(&nodes.iter().map(Member::of).collect::<Vec<_>>(), "a", &uplinks(addresses, 1500), &list(RANGES))
}

fn paths(addresses: &str, nodes: &[Node]) -> String {
    let describe = |path: Path| match path {
        Path::Direct { gateway, .. } => format!("direct {gateway}"),
        Path::Tunnel(peer) => format!("tunnel {peer}"),
    };
    plan(addresses, nodes).routes.into_values().map(describe).collect::<Vec<_>>().join(", ")
}

#[test]
fn each_family_is_routed_directly_on_a_shared_link_and_tunnelled_otherwise() {
    let both = "192.0.2.1/24 2001:db8::1/64";
    for (own, peer, expected) in [
        (both, "192.0.2.2 2001:db8::2", "direct 192.0.2.2, direct 2001:db8::2"),
        (both, "2001:db8:1::2 198.51.100.2", "tunnel 198.51.100.2, tunnel 198.51.100.2"),
        (both, "192.0.2.2 2001:db8:1::2", "direct 192.0.2.2, tunnel 192.0.2.2"),
        (both, "192.0.2.2", "direct 192.0.2.2, tunnel 192.0.2.2"),
        (both, "2001:db8::2", "tunnel 2001:db8::2, direct 2001:db8::2"),
        ("192.0.2.1/32", "192.0.2.2", "tunnel 192.0.2.2, tunnel 192.0.2.2"),
        ("192.0.2.1/24", "2001:db8::2", ""),
    ] {
        assert_eq!(paths(own, &[node("b", peer, "10.42.1.0/24 fd42:0:0:1::/64")]), expected, "{own} to {peer}");
    }
}

#[test]
fn a_peer_that_does_not_see_this_node_on_its_link_is_tunnelled() {
    for (on_link, expected) in
        [("192.0.2.0/24", "direct"), ("nonsense,192.0.0.0/16", "direct"), ("192.0.2.128/25", "tunnel"), ("", "tunnel")]
    {
        let mut peer = node("b", "192.0.2.200", "10.42.1.0/24");
        peer.metadata.annotations = Some([(ON_LINK_ANNOTATION.to_owned(), on_link.to_owned())].into());
        assert_eq!(paths("192.0.2.1/24", &[peer]), format!("{expected} 192.0.2.200"), "{on_link}");
    }
}

#[test]
fn the_label_on_either_node_forces_the_tunnel() {
    for labelled in 0..2 {
        let mut nodes = [node("a", "192.0.2.1", "10.42.0.0/24"), node("b", "192.0.2.2", "10.42.1.0/24")];
        nodes[labelled].metadata.labels = Some([(ALWAYS_TUNNEL_LABEL.to_owned(), "true".to_owned())].into());
        assert_eq!(paths("192.0.2.1/24", &nodes), "tunnel 192.0.2.2");
    }
}

#[test]
fn a_bad_pod_cidr_or_address_costs_only_its_own_route() {
    let cidrs = ["0.0.0.0/0", "192.0.2.0/24", "10.42.0.128/25", "10.42.0.0/17", "10.42.9.0/31"].map(|cidr| ("192.0.2.3", cidr));
    let addresses = ["127.0.0.1", "0.0.0.0", "224.0.0.1", "10.42.1.5", "192.0.2.1", "fe80::1"].map(|address| (address, "10.42.9.0/24"));
    for (address, cidr) in cidrs.into_iter().chain(addresses) {
        let nodes = [node("c", address, cidr), node("b", "192.0.2.2", "10.42.1.0/24"), node("a", "192.0.2.1", "10.42.0.0/24")];
        let plan = plan("192.0.2.1/24", &nodes);
        assert_eq!(plan.routes.keys().copied().collect::<Vec<_>>(), list::<IpNet>("10.42.1.0/24"), "{address} {cidr}");
        assert_eq!(plan.rejected.keys().collect::<Vec<_>>(), ["c"], "{address} {cidr}");
        assert_eq!(plan.own_cidrs, list::<IpNet>("10.42.0.0/24"));
    }
}

#[test]
fn the_older_node_keeps_a_disputed_pod_cidr() {
    let mut nodes = [node("a", "192.0.2.1", "10.42.0.0/24"), node("b", "192.0.2.2", "10.42.0.0/24")];
    for (node, time) in nodes.iter_mut().zip(["2026-02-01T00:00:00Z", "2026-01-01T00:00:00Z"]) {
        node.metadata.creation_timestamp = serde_json::from_value(time.into()).unwrap();
    }
    let plan = plan("192.0.2.1/24", &nodes);
    assert_eq!((plan.own_cidrs.len(), plan.routes.len()), (0, 1));
    assert_eq!(plan.rejected["a"], "its pod CIDR 10.42.0.0/24 overlaps 10.42.0.0/24 of the older node b");
}

proptest! {
    #[test]
    fn a_claim_succeeds_unless_it_overlaps_an_earlier_one(cidrs in prop::collection::vec((any::<u8>(), 18..=26u8), 0..40)) {
        let ranges = list(RANGES);
        let (mut claims, mut taken) = (Claims::new(&ranges), Vec::<IpNet>::new());
        for (third, length) in cidrs {
            let cidr = IpNet::new([10, 42, third, 0].into(), length).unwrap().trunc();
            let is_free = !taken.iter().any(|other| other.contains(&cidr) || cidr.contains(other));
            prop_assert_eq!(claims.claim(cidr, "a").is_ok(), is_free);
            taken.extend(is_free.then_some(cidr));
        }
    }
}

#[test]
fn a_heartbeat_does_not_start_a_sync() {
    let old = Arc::new(node("b", "192.0.2.2", "10.42.1.0/24"));
    let mut heartbeat = Node::clone(&old);
    heartbeat.metadata.resource_version = Some("2".to_owned());
    heartbeat.status.as_mut().unwrap().conditions = Some(vec![NodeCondition::default()]);
    assert!(!affects_routes(&Change::Updated { old: old.clone(), new: Arc::new(heartbeat) }));
    assert!(affects_routes(&Change::Updated { old: old.clone(), new: Arc::new(node("b", "192.0.2.3", "10.42.1.0/24")) }));
    assert!(affects_routes(&Change::Deleted(old)));
}

#[test]
fn the_mtu_is_reduced_by_the_tunnel_overhead() {
    let mtu = |configured, addresses, link, ranges| pod_mtu(configured, &uplinks(addresses, link), &list(ranges));
    assert_eq!(mtu(None, "192.0.2.1/24", 1500, RANGES), Ok(1450));
    assert_eq!(mtu(None, "192.0.2.1/24 2001:db8::1/64", 1400, RANGES), Ok(1330));
    assert_eq!(mtu(None, "192.0.2.1/24", 1280, "10.42.0.0/16"), Ok(1230));
    assert_eq!(mtu(None, "192.0.2.1/24", 1280, RANGES), Ok(1280));
    assert_eq!(mtu(Some(9000), "192.0.2.1/24", 1500, RANGES), Ok(9000));
    assert_eq!(mtu(Some(1200), "192.0.2.1/24", 1500, RANGES), Err("--pod-mtu is 1200, and must be from 1280 to 65465".to_owned()));
}

#[test]
fn the_mac_address_is_the_same_in_every_release() {
    assert_eq!(tunnel::mac([192, 0, 2, 1].into()), [0x36, 0xfc, 0xff, 0x24, 0xbf, 0x62]);
}
