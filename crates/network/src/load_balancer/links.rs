//! The host's links and addresses, and the addresses that an announcer holds on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures::TryStreamExt;
use ipnet::IpNet;
use nix::libc;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use rtnetlink::{AddressMessageBuilder, Handle};

use super::frames::Mac;
use crate::Result;
use crate::kernel::netlink::{error, with_route_socket};

/// The kernel interrupts a dump when a link comes or goes, as one does with every pod.
const READ_ATTEMPTS: u32 = 3;

/// The metric of the addresses that one announcer holds, by which it finds them after a restart. They have no route that it could affect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Marker(pub(super) u32);

/// An Ethernet link that has a carrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) mac: Mac,
}

/// The host's network at one moment.
#[derive(Debug, Default)]
pub(super) struct Links {
    /// The marked addresses, each with the index of its link.
    pub(super) held: BTreeSet<(IpAddr, u32)>,
    /// All other addresses, each with its prefix and the index of its link.
    own: Vec<(IpNet, u32)>,
    /// The indexes of the links that have ARP or neighbor discovery, with or without a carrier.
    shared: BTreeSet<u32>,
    /// The usable links, by index.
    links: BTreeMap<u32, Link>,
    /// The kernel answers ARP on any link for the addresses of all, so a host with two links to one switch hears itself.
    macs: Vec<Mac>,
}

impl Links {
    pub(super) async fn read(marker: Marker) -> Result<Self> {
        for _ in 1..READ_ATTEMPTS {
            if let Ok(links) = Self::read_once(marker).await {
                return Ok(links);
            }
        }
        Self::read_once(marker).await
    }

    async fn read_once(marker: Marker) -> Result<Self> {
        with_route_socket(async |handle: &Handle| {
            let mut this = Self::default();
            let messages: Vec<_> = handle.address().dump().execute().try_collect().await.map_err(|e| error("list the addresses", e))?;
            for message in &messages {
                let Some(address) = local_address(message) else { continue };
                if message.attributes.contains(&AddressAttribute::RoutePriority(marker.0)) && address == IpNet::from(address.addr()) {
                    this.held.insert((address.addr(), message.header.index));
                } else {
                    this.own.push((address, message.header.index));
                }
            }
            let links: Vec<_> = handle.link().dump().execute().try_collect().await.map_err(|e| error("list the links", e))?;
            for (message, mac) in links.iter().filter_map(|message| Some((message, mac(message)?))) {
                let (index, flags) = (message.header.index, message.header.flags);
                this.macs.push(mac);
                if flags.intersects(LinkFlags::NoArp | LinkFlags::Loopback) {
                    continue;
                }
                this.shared.insert(index);
                if flags.contains(LinkFlags::Up | LinkFlags::LowerUp) {
                    this.links.insert(index, Link { index, mac });
                }
            }
            Ok(this)
        })
        .await
    }

    /// Why this host could not hold `address`, even if all its links had a carrier.
    pub(super) fn objection(&self, address: IpAddr) -> Option<&'static str> {
        let is_special = |subnet: &IpNet| {
            subnet.prefix_len() + 1 < subnet.max_prefix_len()
                && (address == subnet.network() || (address.is_ipv4() && address == subnet.broadcast()))
        };
        if self.own.iter().any(|(subnet, _)| subnet.addr() == address) {
            Some("it is an address of this host")
        } else if self.own.iter().any(|(subnet, _)| is_special(subnet)) {
            Some("it is the network or broadcast address of its subnet")
        } else if !self.own.iter().any(|(subnet, index)| subnet.contains(&address) && self.shared.contains(index)) {
            Some("it is in the subnet of none of this host's Ethernet links")
        } else {
            None
        }
    }

    /// The link whose subnet has `address`, unless there is an [objection](Self::objection) or the link has no carrier.
    pub(super) fn link_for(&self, address: IpAddr) -> Option<Link> {
        if self.objection(address).is_some() {
            return None;
        }
        let subnets = self.own.iter().filter(|(subnet, index)| subnet.contains(&address) && self.links.contains_key(index));
        let (_, index) = subnets.max_by_key(|(subnet, index)| (subnet.prefix_len(), self.held.contains(&(address, *index))))?;
        self.links.get(index).copied()
    }

    pub(super) fn is_own(&self, mac: Mac) -> bool {
        self.macs.contains(&mac)
    }
}

/// On a point-to-point link, `Address` is the peer's and `Local` the host's.
fn local_address(message: &AddressMessage) -> Option<IpNet> {
    let addresses = message.attributes.iter().filter_map(|attribute| match attribute {
        AddressAttribute::Local(address) => Some((true, *address)),
        AddressAttribute::Address(address) => Some((false, *address)),
        _ => None,
    });
    IpNet::new(addresses.max()?.1, message.header.prefix_len).ok()
}

fn mac(message: &LinkMessage) -> Option<Mac> {
    message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Address(bytes) => bytes.as_slice().try_into().ok().map(Mac),
        _ => None,
    })
}

fn message(address: IpAddr, link_index: u32) -> AddressMessageBuilder<IpAddr> {
    AddressMessageBuilder::<IpAddr>::new().ifindex(link_index).address(address, IpNet::from(address).prefix_len())
}

/// Puts `address` on a link for `lifetime`, or renews it. It is deprecated and has no subnet, so the kernel does not choose it as the
/// source of a connection. Duplicate address detection is left to the caller.
pub(super) async fn hold(address: IpAddr, link_index: u32, marker: Marker, lifetime: Duration) -> Result<()> {
    let flags = if address.is_ipv6() { AddressFlags::NoPrefixRoute | AddressFlags::NoDad } else { AddressFlags::NoPrefixRoute };
    let message = message(address, link_index).route_priority(marker.0).lifetimes(0, lifetime.as_secs() as u32).flags(flags).build();
    with_route_socket(async |handle: &Handle| {
        handle.address().replace(message.clone()).execute().await.map_err(|e| error(format!("add the address {address}"), e))
    })
    .await
}

/// Takes `address` off a link, if it is there.
pub(super) async fn release(address: IpAddr, link_index: u32) -> Result<()> {
    let is_gone = |code: Option<i32>| matches!(code, Some(libc::EADDRNOTAVAIL | libc::ENODEV | libc::ENXIO));
    with_route_socket(async |handle: &Handle| match handle.address().del(message(address, link_index).build()).execute().await {
        Err(rtnetlink::Error::NetlinkError(failure)) if is_gone(failure.to_io().raw_os_error()) => Ok(()),
        result => result.map_err(|e| error(format!("remove the address {address}"), e)),
    })
    .await
}
