//! Routes to the pod CIDRs of other nodes, over the link that the nodes share.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::LinkFlags;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope};
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::error::{Error, Result};

/// The protocol number that marks the proxy's routes: `ip route show proto 184`.
const ROUTE_PROTOCOL: u8 = 184;
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
const ZONE: &str = "topology.kubernetes.io/zone";

/// The gateway of each pod CIDR.
pub(crate) type Routes = BTreeMap<Ipv4Net, Ipv4Addr>;

/// The routes that the node `own` needs. A node can set its own pod CIDR, so a CIDR counts only if it is within `cluster`, the CIDR of all
/// pods, and does not overlap that of an older node.
pub(crate) fn wanted_routes(nodes: &[Arc<Node>], own: &str, cluster: &str) -> Routes {
    let (mut routes, mut taken) = (Routes::new(), Vec::<Ipv4Net>::new());
    let Ok(cluster) = cluster.parse::<Ipv4Net>() else { return routes };
    let mut nodes: Vec<_> = nodes.iter().collect();
    nodes.sort_by_key(|node| (&node.metadata.creation_timestamp, &node.metadata.name));
    for node in nodes {
        let mut ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
        let Some(range) = ranges.find_map(|range| range.parse::<Ipv4Net>().ok()) else { continue };
        if !cluster.contains(&range) || taken.iter().any(|other| other.contains(&range) || range.contains(other)) {
            continue;
        }
        taken.push(range);
        let addresses = node.status.as_ref().and_then(|s| s.addresses.as_ref()).into_iter().flatten();
        let internal = addresses.filter(|a| a.type_ == "InternalIP").find_map(|a| a.address.parse().ok());
        routes.extend(internal.filter(|_| node.metadata.name.as_deref() != Some(own)).map(|address| (range.trunc(), address)));
    }
    routes
}

/// The zone of the node called `own`.
pub(crate) fn zone(nodes: &[Arc<Node>], own: &str) -> Option<String> {
    let node = nodes.iter().find(|n| n.metadata.name.as_deref() == Some(own))?;
    node.metadata.labels.as_ref()?.get(ZONE).cloned()
}

/// Adds the `wanted` routes and deletes the proxy's other routes. A route that cannot be added does not block the others: its error is
/// returned at the end.
pub(crate) async fn apply_routes(wanted: &Routes) -> Result<()> {
    let failed = |source| Error::Io { operation: "sync routes over netlink".into(), source };
    let (connection, netlink, _) = rtnetlink::new_connection().map_err(failed)?;
    tokio::select! {
        result = sync_routes(&netlink, wanted) => result,
        _ = connection => Err(failed(io::ErrorKind::ConnectionAborted.into())),
        () = tokio::time::sleep(SYNC_TIMEOUT) => Err(failed(io::ErrorKind::TimedOut.into())),
    }
}

async fn sync_routes(netlink: &Handle, wanted: &Routes) -> Result<()> {
    let present = list_routes(netlink).await.map_err(|error| netlink_error("list routes".into(), error))?;
    let mut result = Ok(());
    for (&cidr, &gateway) in wanted.iter().filter(|(cidr, gateway)| present.get(cidr) != Some(gateway)) {
        match netlink.route().replace(route_to(cidr).gateway(gateway).build()).execute().await {
            Ok(()) => tracing::info!(%cidr, %gateway, "added a route to another node's pods"),
            Err(error) => result = Err(netlink_error(format!("add the route to {cidr} via {gateway}"), error)),
        }
    }
    for &cidr in present.keys().filter(|cidr| !wanted.contains_key(cidr)) {
        delete_route(netlink, cidr).await.map_err(|error| netlink_error(format!("delete the route to {cidr}"), error))?;
        tracing::info!(%cidr, "deleted a route to another node's pods");
    }
    result
}

fn route_to(cidr: Ipv4Net) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new_static().protocol(ROUTE_PROTOCOL.into()).destination_prefix(cidr.addr(), cidr.prefix_len())
}

/// The proxy's routes in the main table.
async fn list_routes(netlink: &Handle) -> Result<Routes, rtnetlink::Error> {
    let dump = netlink.route().dump().match_family(AddressFamily::Inet);
    let dump = dump.match_table(RouteHeader::RT_TABLE_MAIN.into()).match_protocol(ROUTE_PROTOCOL.into());
    dump.execute().try_filter_map(|route| std::future::ready(Ok(destination_and_gateway(&route)))).try_collect().await
}

fn destination_and_gateway(route: &RouteMessage) -> Option<(Ipv4Net, Ipv4Addr)> {
    let (mut destination, mut gateway) = (Ipv4Addr::UNSPECIFIED, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = *address,
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => gateway = Some(*address),
            _ => {}
        }
    }
    Ipv4Net::new(destination, route.header.destination_prefix_length).ok().zip(gateway)
}

/// If a local link has an address in `cidr`, the CIDR was this node's before it was another's, and the proxy's route has replaced the
/// link's own. The kernel does not restore that route, so it is put back here.
async fn delete_route(netlink: &Handle, cidr: Ipv4Net) -> Result<(), rtnetlink::Error> {
    let Some((link, address)) = find_local_link(netlink, cidr).await? else {
        return netlink.route().del(route_to(cidr).build()).execute().await;
    };
    let link_route = route_to(cidr).protocol(RouteProtocol::Kernel).scope(RouteScope::Link).output_interface(link).pref_source(address);
    netlink.route().replace(link_route.build()).execute().await
}

/// The index and address of a link that is up and whose subnet is `cidr`.
async fn find_local_link(netlink: &Handle, cidr: Ipv4Net) -> Result<Option<(u32, Ipv4Addr)>, rtnetlink::Error> {
    let addresses: Vec<_> = netlink.address().dump().match_family(AddressFamily::Inet).execute().try_collect().await?;
    for message in addresses.iter().filter(|message| message.header.prefix_len == cidr.prefix_len()) {
        let local = message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::Local(IpAddr::V4(address)) if cidr.contains(address) => Some(*address),
            _ => None,
        });
        let Some(address) = local else { continue };
        let links: Vec<_> = netlink.link().dump().match_ifindex(message.header.index).execute().try_collect().await?;
        if links.iter().any(|link| link.header.flags.contains(LinkFlags::Up)) {
            return Ok(Some((message.header.index, address)));
        }
    }
    Ok(None)
}

fn netlink_error(operation: String, error: rtnetlink::Error) -> Error {
    let source = match error {
        rtnetlink::Error::NetlinkError(error) => error.to_io(),
        error => io::Error::other(error),
    };
    Error::Io { operation, source }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(name: &str, address: &str, range: &str) -> Arc<Node> {
        Arc::new(
            serde_json::from_value(serde_json::json!({
                "metadata": { "name": name, "labels": { ZONE: format!("zone-{name}") } },
                "spec": { "podCIDR": range, "podCIDRs": [range] },
                "status": { "addresses": [{ "type": "Hostname", "address": name }, { "type": "InternalIP", "address": address }] },
            }))
            .unwrap(),
        )
    }

    /// Runs on a thread with a network namespace of its own, which the `ip` processes inherit.
    #[test]
    fn routes_are_added_replaced_and_deleted_in_the_kernel() {
        let test = || {
            if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
                return eprintln!("skipped: network namespaces need root");
            }
            let ip = |arguments: &str| {
                let output = std::process::Command::new("ip").args(arguments.split(' ')).output().unwrap();
                assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
                String::from_utf8(output.stdout).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
            };
            ip("link add eth0 type veth peer name cni0");
            for (link, address) in [("eth0", "192.0.2.1/24"), ("cni0", "10.42.0.1/24")] {
                ip(&format!("address add {address} dev {link}"));
                ip(&format!("link set {link} up"));
            }
            ip("route add 10.42.9.0/24 via 192.0.2.9");
            let original = ip("route show");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let apply = |routes: &[(&str, &str)]| {
                runtime.block_on(apply_routes(&routes.iter().map(|(cidr, via)| (cidr.parse().unwrap(), via.parse().unwrap())).collect()))
            };

            apply(&[("10.42.0.0/24", "192.0.2.2"), ("10.42.2.0/24", "192.0.2.2")]).unwrap();
            assert_eq!(ip("route show proto 184"), "10.42.0.0/24 via 192.0.2.2 dev eth0 10.42.2.0/24 via 192.0.2.2 dev eth0");
            let error = apply(&[("10.42.1.0/24", "198.51.100.1"), ("10.42.2.0/24", "192.0.2.3")]).unwrap_err();
            assert!(error.to_string().starts_with("add the route to 10.42.1.0/24 via 198.51.100.1: "), "{error}");
            assert_eq!(ip("route show proto 184"), "10.42.2.0/24 via 192.0.2.3 dev eth0");
            apply(&[]).unwrap();
            assert_eq!(ip("route show").replace(" linkdown", ""), original.replace(" linkdown", ""));
        };
        std::thread::spawn(test).join().unwrap();
    }

    #[test]
    fn routes_lead_to_other_nodes_only() {
        let nodes = [node("w1", "172.30.0.21", "10.42.0.0/24"), node("w2", "172.30.0.22", "10.42.1.0/24")];
        let routes = wanted_routes(&nodes, "w1", "10.42.0.0/16");
        assert_eq!(routes, BTreeMap::from([("10.42.1.0/24".parse().unwrap(), Ipv4Addr::new(172, 30, 0, 22))]));
        assert_eq!(zone(&nodes, "w1").as_deref(), Some("zone-w1"));
        assert!(wanted_routes(&[node("w3", "", "10.42.2.0/24"), node("w4", "172.30.0.4", "fd00::/64")], "w1", "10.42.0.0/16").is_empty());
    }

    #[test]
    fn a_pod_cidr_outside_the_cluster_cidr_or_overlapping_another_gets_no_route() {
        for range in ["0.0.0.0/0", "172.30.0.0/24", "10.42.0.128/25", "10.42.0.0/17"] {
            let nodes = [node("w2", "172.30.0.22", range), node("w1", "172.30.0.21", "10.42.0.0/24")];
            assert_eq!(wanted_routes(&nodes, "w1", "10.42.0.0/16"), BTreeMap::new(), "{range}");
        }
    }
}
