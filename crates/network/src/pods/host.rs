//! A snapshot of the host's links, addresses and routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType};
use rtnetlink::{AddressMessageBuilder, Handle, RouteDumpRequest};
use tricorn_meta::IpFamily;

use super::nodes::MAX_ON_LINK_PREFIXES;
use super::plan::Uplink;
use crate::Result;
use crate::kernel::netlink;

/// The MTU that is assumed of a host that has no link for its address.
const ETHERNET_MTU_BYTES: u32 = 1500;

#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) flags: LinkFlags,
    pub(super) mtu: u32,
    pub(super) mac: Vec<u8>,
    /// Empty unless it is a VXLAN device.
    pub(super) vxlan: Vec<InfoVxlan>,
}

/// A unicast route of the main table.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) destination: IpNet,
    pub(super) gateway: Option<IpAddr>,
    pub(super) link: Option<u32>,
    pub(super) metric: u32,
    is_on_link: bool,
}

#[derive(Debug)]
pub(super) struct Host {
    pub(super) links: Vec<Link>,
    /// Each address with its prefix length, and the index of its link.
    pub(super) addresses: Vec<(u32, IpNet)>,
    /// Only default routes and those without a gateway.
    routes: Vec<Route>,
}

impl Host {
    pub(super) async fn read(handle: &Handle) -> Result<Self> {
        let links = handle.link().dump().execute().map_ok(parse_link).try_collect().await;
        let links = links.map_err(|error| netlink::error("list links", error))?;
        let addresses: Vec<AddressMessage> =
            handle.address().dump().execute().try_collect().await.map_err(|error| netlink::error("list addresses", error))?;
        let routes = list_routes(handle.route().dump(), |route| route.is_on_link || route.destination.prefix_len() == 0).await?;
        Ok(Self { links, addresses: addresses.iter().filter_map(parse_address).collect(), routes })
    }

    pub(super) fn link(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    pub(super) fn link_at(&self, index: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.index == index)
    }

    pub(super) fn addresses_of(&self, link: u32) -> impl Iterator<Item = IpNet> {
        self.addresses.iter().filter(move |(index, _)| *index == link).map(|(_, address)| *address)
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|(_, own)| own.addr() == address)
    }

    /// The link that has `address`. If that is the loopback link or none, the link of the default route stands in for it.
    pub(super) fn uplink(&self, address: IpAddr) -> Uplink {
        let routes = || self.routes.iter().filter(|route| IpFamily::of(route.destination.addr()) == IpFamily::of(address));
        let holders = self.addresses.iter().filter(|(_, own)| own.addr() == address).map(|(index, _)| *index);
        let default_route = routes().filter(|route| route.destination.prefix_len() == 0).min_by_key(|route| route.metric);
        let mut links = holders.chain(default_route.and_then(|route| route.link)).filter_map(|index| self.link_at(index));
        let Some(link) = links.find(|link| !link.flags.contains(LinkFlags::Loopback)) else {
            return Uplink { address, link: None, mtu: ETHERNET_MTU_BYTES, on_link: Vec::new() };
        };
        // A link without neighbours, such as WireGuard's, delivers by destination address and ignores a route's gateway.
        let has_neighbours = !link.flags.intersects(LinkFlags::NoArp | LinkFlags::PointToPoint);
        let on_link = routes().filter(|route| has_neighbours && route.is_on_link && route.link == Some(link.index));
        let is_own_address = |prefix: &IpNet| prefix.prefix_len() == prefix.max_prefix_len() && self.has_address(prefix.addr());
        let mut on_link: Vec<IpNet> = on_link
            .map(|route| route.destination)
            .filter(|prefix| prefix.prefix_len() > 0 && !is_link_local(prefix.addr()) && !is_own_address(prefix))
            .collect();
        on_link.sort_by_key(|prefix| (!prefix.contains(&address), prefix.prefix_len(), *prefix));
        on_link.dedup();
        on_link.truncate(MAX_ON_LINK_PREFIXES);
        Uplink { address, link: Some(link.index), mtu: link.mtu, on_link }
    }
}

pub(super) fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

/// The index of the link called `name`, which was created after the snapshot.
pub(super) async fn link_index(handle: &Handle, name: &str) -> Result<u32> {
    let links: Result<Vec<LinkMessage>, _> = handle.link().dump().match_name(name).execute().try_collect().await;
    let index = links.and_then(|links| links.first().map(|link| link.header.index).ok_or(rtnetlink::Error::RequestFailed));
    index.map_err(|error| netlink::error(format!("find the link {name}"), error))
}

pub(super) async fn delete_address(handle: &Handle, link: u32, address: IpNet) -> Result<()> {
    let message = AddressMessageBuilder::<IpAddr>::new().ifindex(link).address(address.addr(), address.prefix_len()).build();
    handle.address().del(message).execute().await.map_err(|error| netlink::error(format!("delete the address {address}"), error))
}

/// The routes of both families that `dump` returns and `keep` accepts.
pub(super) async fn list_routes(dump: RouteDumpRequest, keep: fn(&Route) -> bool) -> Result<Vec<Route>> {
    let mut routes = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut messages = std::pin::pin!(dump.clone().match_family(family).match_table(RouteHeader::RT_TABLE_MAIN.into()).execute());
        while let Some(message) = messages.try_next().await.map_err(|error| netlink::error("list routes", error))? {
            // A kernel without IPv6 answers with the routes of every family.
            routes.extend(parse_route(&message).filter(|route| message.header.address_family == family && keep(route)));
        }
    }
    Ok(routes)
}

fn parse_link(message: LinkMessage) -> Link {
    let mut link = Link { index: message.header.index, flags: message.header.flags, ..Link::default() };
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Address(mac) => link.mac = mac,
            LinkAttribute::LinkInfo(infos) => {
                for info in infos {
                    if let LinkInfo::Data(InfoData::Vxlan(settings)) = info {
                        link.vxlan = settings;
                    }
                }
            }
            _ => {}
        }
    }
    link
}

fn parse_address(message: &AddressMessage) -> Option<(u32, IpNet)> {
    // If both are given, `Address` is the other end of a point-to-point link.
    let (mut local, mut address) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(value) => local = Some(*value),
            AddressAttribute::Address(value) => address = Some(*value),
            _ => {}
        }
    }
    Some((message.header.index, IpNet::new(local.or(address)?, message.header.prefix_len).ok()?))
}

fn parse_route(message: &RouteMessage) -> Option<Route> {
    let ip = |address: &RouteAddress| match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    };
    let header = &message.header;
    if header.kind != RouteType::Unicast || header.flags.contains(RouteFlags::Cloned) {
        return None;
    }
    let any: IpAddr =
        if header.address_family == AddressFamily::Inet { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let (mut destination, mut gateway, mut link, mut metric, mut is_on_link) = (any, None, None, 0, true);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => destination = ip(address)?,
            RouteAttribute::Gateway(address) => (gateway, is_on_link) = (ip(address), false),
            RouteAttribute::Via(_) | RouteAttribute::MultiPath(_) => is_on_link = false,
            RouteAttribute::Oif(index) => link = Some(*index),
            RouteAttribute::Priority(priority) => metric = *priority,
            _ => {}
        }
    }
    Some(Route { destination: IpNet::new(destination, header.destination_prefix_length).ok()?, gateway, link, metric, is_on_link })
}
