//! The name and address of this machine.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::Context;

/// The source address of the default route. The error names `flag` instead of guessing, because a node with a wrong address would run but
/// be unreachable.
pub fn default_route_address(flag: &str) -> anyhow::Result<IpAddr> {
    let route = || -> std::io::Result<IpAddr> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        // An address reserved for documentation (RFC 5737). Connecting a UDP socket sends nothing.
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
        Ok(socket.local_addr()?.ip())
    };
    route().with_context(|| {
        format!(
            "cannot determine this machine's address, because it has no default route: start again when the network is up, or set {flag}"
        )
    })
}

/// The host name, which is the default name of a server or node.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_lowercase()
}
