//! A packet socket for the ARP or neighbor discovery frames of one link.

use std::io::{self, Read};

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockAddr, SockAddrStorage, SockFilter, Socket, Type};
use tricorn_meta::IpFamily;

use super::frames::{self, Claim, ETHER_TYPE_ARP, ETHER_TYPE_IPV6, ICMPV6, ICMPV6_TYPE_OFFSET, IPV6_NEXT_HEADER_OFFSET};

/// Enough of a frame to parse it.
const FRAME_BYTES: usize = 128;
/// The announcements of all addresses may arrive between two reads, and a lost one looks like silence.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
const MAX_FRAMES_PER_READ: usize = 10_000;

const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
/// Keeps all other IPv6 traffic out of the socket.
const ONLY_ADVERTISEMENTS: [SockFilter; 6] = [
    SockFilter::new(LOAD_BYTE, 0, 0, IPV6_NEXT_HEADER_OFFSET),
    SockFilter::new(JUMP_IF_EQUAL, 0, 3, ICMPV6 as u32),
    SockFilter::new(LOAD_BYTE, 0, 0, ICMPV6_TYPE_OFFSET),
    SockFilter::new(JUMP_IF_EQUAL, 0, 1, frames::NEIGHBOR_ADVERTISEMENT as u32),
    SockFilter::new(RETURN, 0, 0, FRAME_BYTES as u32),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// Never blocks. Frames wait in the kernel until [`LinkSocket::claims`] reads them.
pub(super) struct LinkSocket(Socket);

impl LinkSocket {
    pub(super) fn open(link_index: u32, family: IpFamily) -> io::Result<Self> {
        // Without a protocol it receives nothing until it is bound, by when the filter is in place.
        let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
        socket.set_nonblocking(true)?;
        // Forcing is not allowed in a user namespace.
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES).or_else(|_| socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES))?;
        if family == IpFamily::V6 {
            socket.attach_filter(&ONLY_ADVERTISEMENTS)?;
        }
        socket.bind(&link_address(link_index, if family == IpFamily::V4 { ETHER_TYPE_ARP } else { ETHER_TYPE_IPV6 }))?;
        Ok(Self(socket))
    }

    pub(super) fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.0.send(frame).map(drop)
    }

    /// The claims that have arrived since the last call.
    pub(super) fn claims(&self) -> Vec<Claim> {
        let (mut claims, mut frame) = (Vec::new(), [0; FRAME_BYTES]);
        for _ in 0..MAX_FRAMES_PER_READ {
            match (&self.0).read(&mut frame) {
                Ok(length) => claims.extend(frames::parse(&frame[..length])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // The socket reports once that its link went down, and works again when the link is back.
                Err(_) => {}
            }
        }
        claims
    }
}

pub(crate) fn link_address(link_index: u32, ether_type: u16) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: the storage is large enough and aligned for any socket address, and all zeros is a valid `sockaddr_ll`.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as libc::sa_family_t;
    address.sll_protocol = ether_type.to_be();
    address.sll_ifindex = link_index.cast_signed();
    // SAFETY: the storage holds a `sockaddr_ll`, with its family and of this length.
    unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) }
}
