//! The VXLAN devices, one for each family of outer packets. They learn nothing: a route names a next hop, a static neighbour entry gives
//! that the peer's MAC address, and a static forwarding entry gives that the peer's node address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressFlags;
use rtnetlink::packet_route::link::{InfoVxlan, LinkFlags};
use rtnetlink::packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState};
use rtnetlink::{AddressMessageBuilder, Handle, LinkUnspec, LinkVxlan, NeighbourMessageBuilder};
use sha2::{Digest, Sha256};
use tricorn_meta::IpFamily;

use super::host::{Host, delete_address, is_link_local, link_index};
use super::nodes::gateway;
use super::plan::Plan;
use super::{TUNNEL_PORT, sysctls};
use crate::Result;
use crate::kernel::netlink;

/// The VXLAN network identifier.
const VNI: u32 = 184;

type Mac = [u8; 6];

/// The name of the device whose outer packets are of `family`.
pub(super) fn name(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "tricorn-vx4",
        IpFamily::V6 => "tricorn-vx6",
    }
}

/// The MAC address of the device of the node at `address`. Nodes of all releases must derive the same one.
pub(super) fn mac(address: IpAddr) -> Mac {
    let hash = Sha256::digest(address.to_string());
    // Locally administered, and unicast.
    [(hash[0] & 0xfc) | 0x02, hash[1], hash[2], hash[3], hash[4], hash[5]]
}

/// The next hop of the route to `cidr` on the node at `peer`. It only selects a neighbour entry, and appears in no packet. For IPv6 it is
/// link-local, since the kernel refuses another one while a direct route still covers it.
pub(super) fn next_hop(cidr: IpNet, peer: IpAddr) -> IpAddr {
    let [a, b, c, d, e, f] = mac(peer);
    match cidr {
        IpNet::V4(_) => cidr.network(),
        IpNet::V6(_) => Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f]).into(),
    }
}

/// Makes the device that sends from the node address `local` agree with `plan`, and returns its index.
pub(super) async fn sync(handle: &Handle, host: &Host, plan: &Plan, local: IpAddr, mtu: u32, ranges: &[IpNet]) -> Result<u32> {
    let family = IpFamily::of(local);
    let name = name(family);
    let local_setting = match local {
        IpAddr::V4(address) => InfoVxlan::Local(address),
        IpAddr::V6(address) => InfoVxlan::Local6(address),
    };
    // By default outer IPv4 packets lack the DF bit, so a router with a smaller MTU fragments them, and no ICMP message has to arrive.
    let settings = [InfoVxlan::Id(VNI), InfoVxlan::Port(TUNNEL_PORT), InfoVxlan::Learning(false), local_setting];
    let current = host.link(name).filter(|link| link.mac == mac(local) && settings.iter().all(|setting| link.vxlan.contains(setting)));
    let index = match current {
        Some(link) => link.index,
        None => {
            remove(handle, host, family).await?;
            let device = LinkVxlan::new(name, VNI).address(mac(local).to_vec());
            let device = settings.into_iter().skip(1).fold(device, |device, setting| device.append_info_data(setting));
            let created = handle.link().add(device.build()).execute().await;
            created.map_err(|error| netlink::error(format!("create the VXLAN device {name} (it needs the kernel module vxlan)"), error))?;
            tracing::info!(name, %local, "created the VXLAN device");
            link_index(handle, name).await?
        }
    };
    sysctls::configure_link(name, ranges)?;
    if !current.is_some_and(|link| link.mtu == mtu && link.flags.contains(LinkFlags::Up)) {
        let started = handle.link().set(LinkUnspec::new_with_ifindex(index).mtu(mtu).up().build()).execute().await;
        started.map_err(|error| netlink::error(format!("start the VXLAN device {name} on UDP port {TUNNEL_PORT}"), error))?;
    }
    sync_addresses(handle, host, index, &plan.own_cidrs).await?;
    sync_entries(handle, index, plan, family).await.map_err(|error| netlink::error(format!("update the peers of {name}"), error))?;
    Ok(index)
}

/// Deletes the device, if there is one.
pub(super) async fn remove(handle: &Handle, host: &Host, family: IpFamily) -> Result<()> {
    let Some(link) = host.link(name(family)) else { return Ok(()) };
    let deleted = handle.link().del_ifindex(link.index).execute().await;
    deleted.map_err(|error| netlink::error(format!("delete the VXLAN device {}", link.name), error))?;
    tracing::info!(name = link.name, "deleted the VXLAN device");
    Ok(())
}

/// The device shares the bridge's addresses. They are the source of what this node sends or masquerades into the tunnel, and peers route
/// them back through it.
async fn sync_addresses(handle: &Handle, host: &Host, link: u32, own_cidrs: &[IpNet]) -> Result<()> {
    let wanted: BTreeSet<IpNet> = own_cidrs.iter().map(|cidr| gateway(*cidr).into()).collect();
    let present: BTreeSet<IpNet> = host.addresses_of(link).filter(|address| !is_link_local(address.addr())).collect();
    for address in wanted.difference(&present) {
        let message = AddressMessageBuilder::<IpAddr>::new().ifindex(link).address(address.addr(), address.prefix_len());
        let added = handle.address().replace(message.flags(AddressFlags::NoDad).build()).execute().await;
        added.map_err(|error| netlink::error(format!("add the address {address} to the VXLAN device"), error))?;
    }
    for &address in present.difference(&wanted) {
        delete_address(handle, link, address).await?;
    }
    Ok(())
}

/// A static entry of the forwarding database, or of a neighbour table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    is_neighbour: bool,
    address: IpAddr,
    mac: Mac,
}

impl Entry {
    fn parse(message: &NeighbourMessage) -> Option<Self> {
        let (mut address, mut mac) = (None, None);
        for attribute in &message.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(value)) => address = Some(IpAddr::V4(*value)),
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(value)) => address = Some(IpAddr::V6(*value)),
                // The family of a forwarding entry does not say how to decode its address.
                NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                    let ipv4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
                    address = ipv4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok();
                }
                NeighbourAttribute::LinkLayerAddress(bytes) => mac = Mac::try_from(&bytes[..]).ok(),
                _ => {}
            }
        }
        Some(Self { is_neighbour: message.header.family != AddressFamily::Bridge, address: address?, mac: mac? })
    }

    fn message(self, link: u32) -> NeighbourMessage {
        let entry = NeighbourMessageBuilder::new().ifindex(link).state(NeighbourState::Permanent);
        let entry = if self.is_neighbour { entry } else { entry.family(AddressFamily::Bridge).flags(NeighbourFlags::Own) };
        entry.destination(self.address).link_layer_address(&self.mac).build()
    }
}

async fn sync_entries(handle: &Handle, link: u32, plan: &Plan, family: IpFamily) -> Result<(), rtnetlink::Error> {
    let mut wanted = BTreeSet::new();
    for (cidr, peer) in plan.tunnel_peers(family) {
        let mac = mac(peer);
        wanted.insert(Entry { is_neighbour: false, address: peer, mac });
        wanted.insert(Entry { is_neighbour: true, address: next_hop(cidr, peer), mac });
    }
    let mut present = BTreeSet::new();
    for table in [AddressFamily::Bridge, AddressFamily::Unspec] {
        let mut messages = std::pin::pin!(handle.neighbour().dump().match_family(table).execute());
        while let Some(message) = messages.try_next().await? {
            if message.header.ifindex == link && message.header.state.contains(NeighbourState::Permanent) {
                present.extend(Entry::parse(&message));
            }
        }
    }
    // Deletions come first, since the kernel finds a neighbour by its address alone.
    for entry in present.difference(&wanted) {
        handle.neighbour().del(entry.message(link)).execute().await?;
    }
    for entry in wanted.difference(&present) {
        handle.neighbour().replace(entry.message(link)).execute().await?;
    }
    Ok(())
}
