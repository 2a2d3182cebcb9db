//! Deletes entries of the connection tracking table, so that the next packet of a flow passes the rules again.

use std::io;
use std::net::SocketAddr;

use tricorn_meta::IpFamily;

use super::nfnetlink::{self, Request, Socket, Value, family_number};
use crate::error::{Error, Result};

// From linux/netfilter/nfnetlink_conntrack.h.
const SUBSYSTEM: u8 = 1;
const GET: u8 = 1;
const DELETE: u8 = 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const FILTER_BY_PROTOCOL: u32 = 1 << 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

/// A tracked connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// The IP protocol number.
    pub protocol: u8,
    /// The first packet, before any NAT.
    pub original: Tuple,
    /// The replies that the kernel expects. After DNAT, their source is the endpoint.
    pub reply: Tuple,
}

/// One direction of a flow. The ports are 0 in a protocol that has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuple {
    /// The sender.
    pub source: SocketAddr,
    /// The receiver.
    pub destination: SocketAddr,
}

/// Deletes the flows of a family, and of one protocol if it is given, for which `stale` is true. Returns how many it deleted.
///
/// The kernel walks its whole table for each call, so one call should cover all that changed.
pub async fn delete_where(family: IpFamily, protocol: Option<u8>, stale: impl Fn(&Flow) -> bool + Send + 'static) -> Result<usize> {
    nfnetlink::with_socket(move |socket| delete(socket, family, protocol, &stale))
        .await
        .map_err(|source| Error::Io { operation: format!("delete {family} conntrack entries over netlink"), source })
}

fn delete(socket: &mut Socket, family: IpFamily, protocol: Option<u8>, stale: &dyn Fn(&Flow) -> bool) -> io::Result<usize> {
    let mut list = Request::new(SUBSYSTEM, GET, family_number(family));
    if let Some(protocol) = protocol {
        // Kernels before 5.8 ignore this filter.
        list = list
            .nested(CTA_TUPLE_ORIG, |tuple| tuple.nested(CTA_TUPLE_PROTO, |ports| ports.bytes(CTA_PROTO_NUM, &[protocol])))
            .nested(CTA_FILTER, |filter| filter.bytes(CTA_FILTER_ORIG_FLAGS, &FILTER_BY_PROTOCOL.to_ne_bytes()));
    }
    let mut deletions = Vec::new();
    socket.dump(&list, |entry| {
        if parse_flow(entry).is_some_and(|flow| protocol.is_none_or(|wanted| wanted == flow.protocol) && stale(&flow)) {
            deletions.extend(deletion(family, entry));
        }
    })?;
    let mut deleted = 0;
    for result in socket.execute(&deletions)? {
        match result {
            Ok(()) => deleted += 1,
            // The flow ended after it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(deleted)
}

/// The request that deletes a listed entry. Its ID protects a newer flow with the same addresses.
fn deletion(family: IpFamily, entry: Value<'_>) -> Option<Request> {
    // Without a tuple, the request would flush the table.
    let original = entry.get(CTA_TUPLE_ORIG)?;
    let request = Request::new(SUBSYSTEM, DELETE, family_number(family)).nested(CTA_TUPLE_ORIG, |tuple| tuple.copy(original));
    let identity = entry.attributes().filter(|(kind, _)| [CTA_ID, CTA_ZONE].contains(kind));
    Some(identity.fold(request, |request, (kind, value)| request.bytes(kind, value.0)))
}

fn parse_flow(entry: Value<'_>) -> Option<Flow> {
    let original = entry.get(CTA_TUPLE_ORIG)?;
    let protocol = original.get(CTA_TUPLE_PROTO)?.get(CTA_PROTO_NUM)?.u8()?;
    Some(Flow { protocol, original: parse_tuple(original)?, reply: parse_tuple(entry.get(CTA_TUPLE_REPLY)?)? })
}

fn parse_tuple(tuple: Value<'_>) -> Option<Tuple> {
    let (addresses, ports) = (tuple.get(CTA_TUPLE_IP)?, tuple.get(CTA_TUPLE_PROTO)?);
    let end = |v4, v6, port| {
        let address = addresses.get(v4).or_else(|| addresses.get(v6))?.address()?;
        Some(SocketAddr::new(address, ports.get(port).and_then(Value::u16).unwrap_or(0)))
    };
    Some(Tuple {
        source: end(CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT)?,
        destination: end(CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT)?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;
    use crate::testing::Netns;

    const UDP: u8 = 17;

    #[test]
    fn only_the_chosen_flows_are_deleted() {
        for (family, iptables, address) in [(IpFamily::V4, "iptables", "127.0.0.1"), (IpFamily::V6, "ip6tables", "::1")] {
            let Some(netns) = Netns::new() else { return };
            netns.sh(&format!("{iptables} -w -t nat -A OUTPUT -p udp --dport 1000:1199 -j REDIRECT --to-ports 53"));
            // Two of the flows are in a zone of their own.
            netns.sh(&format!("{iptables} -w -t raw -A OUTPUT -p udp -m multiport --dports 1001,1003 -j CT --zone 7"));
            let _connection = netns.enter(|| {
                for port in 1000..1300 {
                    UdpSocket::bind((address, port + 1000)).unwrap().send_to(b"x", (address, port)).unwrap();
                }
                let listener = TcpListener::bind((address, 53)).unwrap();
                (TcpStream::connect((address, 53)).unwrap(), listener)
            });

            let redirected = |flow: &Flow| flow.reply.source.port() == 53 && flow.original.source.ip().is_loopback();
            assert_eq!(netns.block_on(delete_where(family, Some(UDP), redirected)).unwrap(), 200);
            assert_eq!(netns.block_on(delete_where(family, Some(UDP), redirected)).unwrap(), 0);
            assert_eq!(netns.block_on(delete_where(family, None, redirected)).unwrap(), 1, "the TCP connection");
            assert_eq!(netns.block_on(delete_where(family, Some(UDP), |_| true)).unwrap(), 100);
        }
    }
}
