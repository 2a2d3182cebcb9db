//! Lists listening sockets over `NETLINK_SOCK_DIAG`. Reading `/proc/net/tcp` instead makes the kernel walk its whole table of connections,
//! which takes milliseconds even when that is empty.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::libc;

use super::nfnetlink::{Request, Socket, Value};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u32 = 10;
/// The state of a UDP socket without a peer.
const TCP_CLOSE: u32 = 7;
/// `struct inet_diag_sockid`, which a dump leaves empty.
const SOCKET_ID_BYTES: usize = 48;

/// The addresses of the listening TCP sockets. This blocks.
pub fn tcp_listeners() -> io::Result<Vec<SocketAddr>> {
    list(libc::IPPROTO_TCP, TCP_LISTEN)
}

/// The addresses of the UDP sockets that accept packets from anyone. This blocks.
pub fn udp_listeners() -> io::Result<Vec<SocketAddr>> {
    list(libc::IPPROTO_UDP, TCP_CLOSE)
}

fn list(protocol: libc::c_int, state: u32) -> io::Result<Vec<SocketAddr>> {
    let (mut socket, mut found) = (Socket::open_for(libc::NETLINK_SOCK_DIAG)?, Vec::new());
    for family in [libc::AF_INET, libc::AF_INET6] {
        // `struct inet_diag_req_v2`.
        let request = Request::with_header(SOCK_DIAG_BY_FAMILY, [family as u8, protocol as u8, 0, 0]);
        let request = request.copy(Value(&(1_u32 << state).to_ne_bytes())).copy(Value(&[0; SOCKET_ID_BYTES]));
        socket.dump(&request, |Value(id)| found.extend(local_address(id, family)))?;
    }
    Ok(found)
}

/// An `inet_diag_sockid` begins with the local port, the remote port and the local address.
fn local_address(id: &[u8], family: libc::c_int) -> Option<SocketAddr> {
    let (port, address) = (u16::from_be_bytes(*id.first_chunk()?), id.get(4..)?);
    let address =
        if family == libc::AF_INET { IpAddr::from(*address.first_chunk::<4>()?) } else { IpAddr::from(*address.first_chunk::<16>()?) };
    Some(SocketAddr::new(address, port))
}
