//! The routes to the pod CIDRs of other nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::errno::Errno;
use rtnetlink::packet_route::link::LinkFlags;
use rtnetlink::packet_route::route::{RouteProtocol, RouteScope};
use rtnetlink::{Handle, RouteMessageBuilder};
use tricorn_meta::IpFamily;

use super::host::{Host, list_routes};
use super::plan::Path;
use super::tunnel;
use crate::Result;
use crate::kernel::netlink;

/// The protocol number that marks these routes: `ip route show proto 184`.
const ROUTE_PROTOCOL: u8 = 184;
/// Just ahead of the kernel's route to a link's subnet, which the bridge still has if its pod CIDR has passed to another node.
const IPV6_METRIC: u32 = 255;

/// Adds the `wanted` routes and deletes the others of this protocol. `tunnels` has the index of each working tunnel, by the family of its
/// outer packets. A route that fails does not block the others. Returns the gateways that the kernel refused, which are their nodes' fault.
pub(super) async fn sync(
    handle: &Handle,
    host: &Host,
    wanted: &BTreeMap<IpNet, Path>,
    tunnels: &BTreeMap<IpFamily, u32>,
) -> Result<Vec<IpAddr>> {
    let present = list_routes(handle.route().dump().match_protocol(ROUTE_PROTOCOL.into()), |_| true).await?;
    let mut stale: BTreeMap<IpNet, _> = present.iter().map(|route| (route.destination, (route.gateway, route.link))).collect();
    let (mut result, mut refused) = (Ok(()), Vec::new());
    for (&cidr, &path) in wanted {
        let present = stale.remove(&cidr);
        let (gateway, link, route) = match path {
            Path::Direct { gateway, link } => (gateway, link, route_to(cidr)),
            Path::Tunnel(peer) => {
                let Some(&link) = tunnels.get(&IpFamily::of(peer)) else { continue };
                (tunnel::next_hop(cidr, peer), link, route_to(cidr).onlink())
            }
        };
        if present == Some((Some(gateway), Some(link))) {
            continue;
        }
        match (handle.route().replace(route.gateway(gateway).output_interface(link).build()).execute().await, path) {
            (Ok(()), Path::Direct { .. }) => tracing::info!(%cidr, %gateway, "added a direct route to another node's pods"),
            (Ok(()), Path::Tunnel(peer)) => tracing::info!(%cidr, %peer, "added a VXLAN route to another node's pods"),
            // The node claims an address such as the link's broadcast address.
            (Err(error), Path::Direct { .. }) if has_code(&error, Errno::EINVAL) => {
                refused.push(gateway);
                stale.extend(present.map(|present| (cidr, present)));
            }
            (Err(error), _) => result = result.and(Err(netlink::error(format!("add the route to {cidr} via {gateway}"), error))),
        }
    }
    for &cidr in stale.keys() {
        match delete(handle, host, cidr).await {
            Ok(()) => tracing::info!(%cidr, "deleted a route to another node's pods"),
            Err(error) => result = result.and(Err(netlink::error(format!("delete the route to {cidr}"), error))),
        }
    }
    result.map(|()| refused)
}

fn route_to(cidr: IpNet) -> RouteMessageBuilder<IpAddr> {
    let route = RouteMessageBuilder::<IpAddr>::new_static().protocol(ROUTE_PROTOCOL.into());
    let route = route.destination_prefix(cidr.addr(), cidr.prefix_len());
    if cidr.addr().is_ipv6() { route.priority(IPV6_METRIC) } else { route }
}

/// If a local link has an address in an IPv4 `cidr`, the CIDR was this node's before it was another's, and the route has replaced the
/// link's own. The kernel does not restore that route, so it is put back here.
async fn delete(handle: &Handle, host: &Host, cidr: IpNet) -> Result<(), rtnetlink::Error> {
    handle.route().del(route_to(cidr).build()).execute().await?;
    let is_up = |index| host.link_at(index).is_some_and(|link| link.flags.contains(LinkFlags::Up));
    let local = host.addresses.iter().find(|(index, address)| cidr.addr().is_ipv4() && address.trunc() == cidr && is_up(*index));
    let Some(&(link, address)) = local else { return Ok(()) };
    let route = route_to(cidr).protocol(RouteProtocol::Kernel).scope(RouteScope::Link).output_interface(link).pref_source(address.addr());
    match handle.route().add(route.build()).execute().await {
        Err(error) if has_code(&error, Errno::EEXIST) => Ok(()),
        result => result,
    }
}

fn has_code(error: &rtnetlink::Error, code: Errno) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(error) if error.to_io().raw_os_error() == Some(code as i32))
}
