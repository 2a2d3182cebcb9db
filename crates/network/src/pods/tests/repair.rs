//! Changes of Nodes, failures, repairs and cleanup, in the kernel.

use std::io::{Read, Write};
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tricorn_client::Informer;

use super::lab::{DUAL_STACK, Host, IPV4, IPV6, Lab, TIMEOUT, connect, source, udp, words};
use super::{list, node};
use crate::Readiness;
use crate::pods::nodes::{Member, ON_LINK_ANNOTATION};
use crate::pods::sync::{Synced, Syncer};
use crate::pods::{TUNNEL_PORT, cleanup, cni, keep_in_sync};

const ROUTES: &str = "ip route show proto 184";
/// All that the pod network installs.
const STATE: &str =
    "ip route show proto 184; ip -6 route show proto 184; ip neighbour show nud permanent | sort; bridge fdb show | grep dst | sort
                     ip -brief link show type vxlan; ipset save | cut -d ' ' -f 1-3 | sort
                     for tables in iptables ip6tables; do $tables-save | grep '^-A.*TRICORN' | sort; done";

fn one_host(ranges: &str, addresses: &str) -> Option<Lab> {
    let mut lab = Lab::new(ranges, 1500, 1500)?;
    lab.add_host(0, addresses);
    Some(lab)
}

fn sync_with(host: &mut Host, peers: &[Node]) -> crate::Result<Synced> {
    let members: Vec<Member> = peers.iter().chain([&host.node]).map(Member::of).collect();
    host.sync(&members)
}

#[test]
fn routes_and_tunnel_entries_follow_the_nodes() {
    let Some(mut lab) = one_host(DUAL_STACK, "192.0.2.10/24 2001:db8:a::10/64") else { return };
    let host = &mut lab.hosts[0];
    host.netns.sh("ip route add 10.42.9.0/24 via 192.0.2.9");
    let peer = |addresses| [node("b", addresses, "10.42.1.0/24 fd42:0:0:1::/64")];
    let entries = "ip neighbour show nud permanent | wc -l; bridge fdb show | grep -o 'dst [^ ]*' || true";
    for (addresses, route, expected) in [
        ("192.0.2.20 2001:db8:a::20", "via 192.0.2.20 dev eth0", "0"),
        ("198.51.100.20", "via 10.42.1.0 dev tricorn-vx4 onlink", "2 dst 198.51.100.20"),
        ("198.51.100.21", "via 10.42.1.0 dev tricorn-vx4 onlink", "2 dst 198.51.100.21"),
        ("2001:db8:b::20", "via 10.42.1.0 dev tricorn-vx6 onlink", "2 dst 2001:db8:b::20"),
        ("192.0.2.21 2001:db8:a::21", "via 192.0.2.21 dev eth0", "0"),
    ] {
        sync_with(host, &peer(addresses)).unwrap();
        assert_eq!(words(&host.netns, ROUTES), format!("10.42.1.0/24 {route}"));
        assert_eq!(words(&host.netns, "ip -6 route show proto 184 | wc -l"), "1");
        assert_eq!(words(&host.netns, entries), expected);
    }
    sync_with(host, &[]).unwrap();
    assert_eq!(words(&host.netns, "ip route show root 10.42.0.0/16; ip -6 route show proto 184"), "10.42.9.0/24 via 192.0.2.9 dev eth0");
}

#[test]
fn the_bridge_gets_its_route_back_when_its_pod_cidr_returns() {
    let Some(mut lab) = one_host(DUAL_STACK, "192.0.2.10/24 2001:db8:a::10/64") else { return };
    lab.sync();
    let (host, cidrs) = (&mut lab.hosts[0], "10.42.0.0/24 fd42::/64");
    let _pod = host.add_pod();
    let links = "for address in 10.42.0.9 fd42::9; do ip route get $address | grep -o 'dev [^ ]*'; done";
    let synced = host.sync(&[Member::of(&node("b", "192.0.2.20 2001:db8:a::20", cidrs))]).unwrap();
    assert!(synced.cidr_problem.unwrap().starts_with("Node host0 has no pod CIDR yet"));
    assert_eq!(words(&host.netns, links), "dev eth0 dev eth0");
    sync_with(host, &[]).unwrap();
    assert_eq!(words(&host.netns, links), "dev cni0 dev cni0");

    host.node = node("host0", "192.0.2.10", "10.42.5.0/24 fd42:0:0:5::/64");
    sync_with(host, &[]).unwrap();
    assert_eq!(words(&host.netns, "ip address show dev cni0 scope global | grep -c inet || true"), "0");
}

#[test]
fn a_bad_peer_is_not_a_failure_but_a_tunnel_that_cannot_start_is() {
    let Some(mut lab) = one_host(IPV4, "192.0.2.10/24") else { return };
    let host = &mut lab.hosts[0];
    let squatter = udp(&host.netns, [0, 0, 0, 0].into(), TUNNEL_PORT);
    let peers =
        [node("b", "192.0.2.255", "10.42.1.0/24"), node("c", "192.0.2.20", "10.42.2.0/24"), node("d", "198.51.100.20", "10.42.3.0/24")];
    let error = sync_with(host, &peers).unwrap_err().to_string();
    assert!(error.starts_with("start the VXLAN device tricorn-vx4 on UDP port 8472: Address already in use"), "{error}");
    assert_eq!(words(&host.netns, ROUTES), "10.42.2.0/24 via 192.0.2.20 dev eth0");
    assert_eq!(host.conflist(), None);
    assert_eq!(sync_with(host, &peers[..2]).unwrap().cidr_problem, None);
    assert_eq!(host.conflist().unwrap()["plugins"][0]["mtu"], 1450);
    drop(squatter);
}

#[test]
fn a_restart_changes_nothing_a_flush_is_repaired_and_cleanup_leaves_only_the_hosts_own() {
    let Some(mut lab) = one_host(DUAL_STACK, "192.0.2.10/24 2001:db8:a::10/64") else { return };
    let host = &mut lab.hosts[0];
    let peers = [node("b", "198.51.100.20", "10.42.1.0/24 fd42:0:0:1::/64"), node("c", "192.0.2.20", "10.42.2.0/24")];
    sync_with(host, &peers).unwrap();
    let (installed, index) = (words(&host.netns, STATE), words(&host.netns, "ip link show tricorn-vx4"));

    host.syncer = Syncer::new(host.config.clone());
    sync_with(host, &peers).unwrap();
    assert_eq!((words(&host.netns, STATE), words(&host.netns, "ip link show tricorn-vx4")), (installed.clone(), index));

    host.netns.sh("ip link delete tricorn-vx4; ip route flush proto 184; iptables -w -t mangle -F; ipset flush");
    host.netns.block_on(host.syncer.verify());
    sync_with(host, &peers).unwrap();
    assert_eq!(words(&host.netns, STATE), installed);

    for _ in 0..2 {
        host.netns.block_on(cleanup(&host.config.cni_conf_dir)).unwrap();
        assert_eq!((words(&host.netns, STATE), host.conflist()), (String::new(), None));
    }
    assert!(words(&host.netns, "iptables -w -S FORWARD").contains("-j REJECT"));
}

#[test]
fn an_upgraded_node_adopts_its_old_rules_and_reaches_a_node_of_the_earlier_release() {
    let Some(mut lab) = one_host(IPV4, "192.0.2.10/24") else { return };
    lab.add_host(0, "192.0.2.11/24");
    let pods = [0, 1].map(|number| {
        let (host, other) = (&lab.hosts[number], 1 - number);
        cni::write(&host.config, &Member::of(&host.node).pod_cidrs, 1500).unwrap();
        host.netns.sh(&format!(
            "ip route add 10.42.{other}.0/24 via 192.0.2.1{other} proto 184; iptables -w -F FORWARD; iptables -w -P FORWARD DROP
             iptables -w -N TRICORN-FORWARD; iptables -w -A FORWARD -j TRICORN-FORWARD
             iptables -w -A TRICORN-FORWARD -s {IPV4} -j ACCEPT; iptables -w -A TRICORN-FORWARD -d {IPV4} -j ACCEPT"
        ));
        host.add_pod()
    });
    let (mut client, mut server) = connect(&pods[0].netns, &pods[1].netns, pods[1].addresses[0]);

    let old = lab.hosts[1].node.clone();
    sync_with(&mut lab.hosts[0], &[old]).unwrap();
    let (host, new_pod) = (&lab.hosts[0], lab.hosts[0].add_pod());
    assert_eq!(new_pod.addresses, list::<IpAddr>("10.42.0.3"));
    assert_eq!(words(&host.netns, ROUTES), "10.42.1.0/24 via 192.0.2.11 dev eth0");
    assert_eq!(words(&host.netns, "iptables -w -S FORWARD | grep -c TRICORN-FORWARD"), "1");
    assert_eq!(source(&pods[1].netns, &new_pod.netns, new_pod.addresses[0]), pods[1].addresses[0]);
    client.write_all(&[7; 8000]).unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    server.read_exact(&mut [0; 8000]).unwrap();
}

#[test]
fn five_thousand_nodes_behind_the_tunnel_get_routes() {
    let Some(mut lab) = one_host("10.0.0.0/8", "192.0.2.10/24") else { return };
    let peer =
        |n: u32| node(&format!("n{n}"), &format!("198.18.{}.{}", n / 250, n % 250 + 1), &format!("10.{}.{}.0/24", 100 + n / 250, n % 250));
    let (host, peers) = (&mut lab.hosts[0], (0..5000).map(peer).collect::<Vec<_>>());
    for count in [5000, 4999] {
        sync_with(host, &peers[..count]).unwrap();
        let counts = "ip route show proto 184 | wc -l; ip neighbour show nud permanent | wc -l; bridge fdb show | grep -c dst";
        assert_eq!(words(&host.netns, counts), format!("{count} {count} {count}"));
    }
}

#[test]
fn forwarding_keeps_router_advertisements_and_hardening() {
    let Some(mut lab) = one_host(IPV6, "2001:db8:a::10/64") else { return };
    lab.hosts[0].netns.sh("ip link add hardened type bridge; echo 0 > /proc/sys/net/ipv6/conf/hardened/accept_ra");
    lab.sync();
    let read = |names: &str| words(&lab.hosts[0].netns, &format!("cd /proc/sys/net; cat {names}"));
    assert_eq!(read("ipv6/conf/all/forwarding ipv4/ip_forward"), "1 0");
    assert_eq!(read("ipv6/conf/eth0/accept_ra ipv6/conf/hardened/accept_ra ipv6/conf/cni0/accept_ra"), "2 0 0");
    assert_eq!(read("ipv4/conf/all/rp_filter ipv4/conf/all/route_localnet"), "1 0");
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn the_node_is_ready_once_it_has_a_pod_cidr_of_each_family() {
    let Some(lab) = one_host(DUAL_STACK, "192.0.2.10/24 2001:db8:a::10/64") else { return };
    let (host, nodes, readiness) = (&lab.hosts[0], Informer::<Node>::new(), Readiness::default());
    let publish = |prefixes: String| {
        let mut own = Node::clone(&nodes.named("host0").unwrap());
        own.metadata.annotations = Some([(ON_LINK_ANNOTATION.to_owned(), prefixes)].into());
        nodes.apply(own);
        std::future::ready(())
    };
    let published = || nodes.named("host0").and_then(|own| own.metadata.annotations.as_ref()?.get(ON_LINK_ANNOTATION).cloned());
    let scenario = async {
        nodes.replace_all(vec![node("host0", "192.0.2.10", "")]);
        until(|| published().as_deref() == Some("192.0.2.0/24,2001:db8:a::/64")).await;
        assert_eq!(host.conflist(), None);
        assert!(readiness.problem().is_some());
        nodes.apply(host.node.clone());
        until(|| readiness.problem().is_none()).await;
        assert!(host.conflist().is_some());
        nodes.apply(node("host0", "192.0.2.10", "10.42.0.0/24"));
        until(|| readiness.problem().is_some_and(|problem| problem.contains("has no IPv6 pod CIDR"))).await;
    };
    host.netns.block_on(async {
        tokio::select! {
            () = keep_in_sync(host.config.clone(), nodes.clone(), publish, readiness.component("the pod network")) => unreachable!(),
            finished = tokio::time::timeout(3 * TIMEOUT, scenario) => finished.unwrap(),
        }
    });
}
