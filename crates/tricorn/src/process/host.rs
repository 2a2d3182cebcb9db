//! The name and address of this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use anyhow::Context;
use tricorn_meta::IpFamily;

/// The source address of the default route: of IPv4, or else of IPv6. The error names `flag` instead of guessing, because a node with a wrong
/// address would run but be unreachable.
pub fn default_route_address(flag: &str) -> anyhow::Result<IpAddr> {
    IpFamily::ALL.into_iter().find_map(default_route_address_of).with_context(|| {
        format!(
            "cannot determine this machine's address, because it has no default route: start again when the network is up, or set {flag}"
        )
    })
}

/// The source address of one family's default route. `None` without such a route, or with only a link-local IPv6 address.
pub fn default_route_address_of(family: IpFamily) -> Option<IpAddr> {
    // Addresses reserved for documentation (RFC 5737, RFC 3849). Connecting a UDP socket sends nothing.
    let (any, elsewhere): (IpAddr, IpAddr) = match family {
        IpFamily::V4 => (Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into()),
        IpFamily::V6 => (Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((elsewhere, 9)).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V6(address) if address.is_unicast_link_local() || address.is_loopback() => None,
        address => Some(address),
    }
}

/// The host name, which is the default name of a server or node.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_lowercase()
}
