//! An NFQUEUE in a host's network namespace. The kernel holds packets in it until they are accepted by ID.
//!
//! Only IDs cross the socket, and the kernel bounds the queue's length. Closing the socket removes the queue, and a rule with
//! `--queue-bypass` then lets all packets pass.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use nix::sys::socket::{self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, sockopt};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::network::in_netns;

/// The queue number, chosen not to collide with other users on a host.
pub(crate) const QUEUE_NUMBER: u16 = 7301;
/// The kernel drops packets beyond this queue length.
const MAX_QUEUED_PACKETS: u32 = 10_000;
/// The size of the socket's buffer for unread notifications.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
const NETLINK_HEADER_BYTES: usize = 16;
/// The size of netfilter's header: family, version and queue number.
const NETFILTER_HEADER_BYTES: usize = 4;
/// Queue GSO packets whole, as veth passes them, instead of segmenting them.
const WHOLE_PACKETS: u32 = libc::NFQA_CFG_F_GSO as u32;

/// The queue of one host.
pub(crate) struct Queue {
    socket: AsyncFd<OwnedFd>,
}

/// A netlink message from the kernel.
#[derive(Debug, PartialEq, Eq)]
enum KernelMessage {
    /// A packet was queued, with its ID.
    Packet(u32),
    /// An acknowledgement: 0, or a negative errno.
    Ack(i32),
}

impl Queue {
    /// Creates the queue in the network namespace mounted at `netns`.
    pub(crate) fn open(netns: PathBuf) -> io::Result<Self> {
        let socket = in_netns(netns, bind)?;
        // SAFETY: an `OwnedFd` stays open and keeps its descriptor until it is dropped. The `AsyncFd` owns it and hands out only
        // references.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Self { socket })
    }

    /// Waits for packets and returns their IDs.
    pub(crate) async fn next(&self) -> io::Result<Vec<u32>> {
        let received = self.socket.async_io(Interest::READABLE, receive).await;
        match received {
            Ok(parsed) => {
                Ok(parsed.into_iter().filter_map(|parsed| if let KernelMessage::Packet(id) = parsed { Some(id) } else { None }).collect())
            }
            // The socket's buffer overflowed, and the kernel dropped the packets that it could not report.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Accepts one packet.
    pub(crate) fn accept(&self, id: u32) -> io::Result<()> {
        self.verdict(libc::NFQNL_MSG_VERDICT, id)
    }

    /// Accepts all packets up to and including `id`.
    pub(crate) fn accept_up_to(&self, id: u32) -> io::Result<()> {
        self.verdict(libc::NFQNL_MSG_VERDICT_BATCH, id)
    }

    fn verdict(&self, kind: i32, id: u32) -> io::Result<()> {
        let accept = [(libc::NF_ACCEPT as u32).to_be_bytes(), id.to_be_bytes()].concat();
        send(self.socket.get_ref(), &message(kind, libc::NLM_F_REQUEST, &[(libc::NFQA_VERDICT_HDR, &accept)]))
    }
}

fn bind() -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket::socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkNetFilter)?;
    socket::setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
    socket::bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
    let whole = WHOLE_PACKETS.to_be_bytes();
    let settings: [(i32, &[u8]); 5] = [
        // The kernel ignores the protocol family in this attribute.
        (libc::NFQA_CFG_CMD, &[libc::NFQNL_CFG_CMD_BIND as u8, 0, 0, 0]),
        // Copy no packet contents.
        (libc::NFQA_CFG_PARAMS, &[0, 0, 0, 0, libc::NFQNL_COPY_META as u8]),
        (libc::NFQA_CFG_QUEUE_MAXLEN, &MAX_QUEUED_PACKETS.to_be_bytes()),
        (libc::NFQA_CFG_MASK, &whole),
        (libc::NFQA_CFG_FLAGS, &whole),
    ];
    send(&socket, &message(libc::NFQNL_MSG_CONFIG, libc::NLM_F_REQUEST | libc::NLM_F_ACK, &settings))?;
    // The kernel acknowledges before `send` returns, but packet notifications may precede the acknowledgement.
    loop {
        for parsed in receive(&socket)? {
            match parsed {
                KernelMessage::Ack(0) => return Ok(socket),
                KernelMessage::Ack(error) => return Err(io::Error::from_raw_os_error(-error)),
                KernelMessage::Packet(_) => {}
            }
        }
    }
}

fn send(socket: &OwnedFd, message: &[u8]) -> io::Result<()> {
    socket::send(socket.as_raw_fd(), message, MsgFlags::empty())?;
    Ok(())
}

fn receive(socket: &OwnedFd) -> io::Result<Vec<KernelMessage>> {
    let mut datagram = [0; 8192];
    let length = socket::recv(socket.as_raw_fd(), &mut datagram, MsgFlags::empty())?;
    Ok(parse(datagram.get(..length).unwrap_or_default()))
}

/// Encodes a message: the netlink header, the netfilter header, and attributes padded to four bytes.
fn message(kind: i32, flags: i32, attributes: &[(i32, &[u8])]) -> Vec<u8> {
    let mut message = vec![0; NETLINK_HEADER_BYTES];
    message.extend([libc::AF_UNSPEC as u8, libc::NFNETLINK_V0 as u8]);
    message.extend(QUEUE_NUMBER.to_be_bytes());
    for (kind, value) in attributes {
        message.extend((NETFILTER_HEADER_BYTES as u16 + value.len() as u16).to_ne_bytes());
        message.extend((*kind as u16).to_ne_bytes());
        message.extend(*value);
        message.resize(message.len().next_multiple_of(4), 0);
    }
    let length = message.len() as u32;
    message[..4].copy_from_slice(&length.to_ne_bytes());
    message[4..6].copy_from_slice(&(((libc::NFNL_SUBSYS_QUEUE << 8) | kind) as u16).to_ne_bytes());
    message[6..8].copy_from_slice(&(flags as u16).to_ne_bytes());
    message
}

/// The `N` bytes at offset `at`, if `data` is long enough.
fn bytes<const N: usize>(data: &[u8], at: usize) -> Option<[u8; N]> {
    data.get(at..)?.first_chunk().copied()
}

/// Parses a datagram from the kernel.
fn parse(mut data: &[u8]) -> Vec<KernelMessage> {
    let mut all = Vec::new();
    while let (Some(length), Some(kind)) = (bytes(data, 0).map(u32::from_ne_bytes), bytes(data, 4).map(u16::from_ne_bytes)) {
        let length = length as usize;
        let Some(content) = data.get(NETLINK_HEADER_BYTES..length) else { break };
        if i32::from(kind) == libc::NLMSG_ERROR {
            all.extend(bytes(content, 0).map(i32::from_ne_bytes).map(KernelMessage::Ack));
        } else if i32::from(kind) == (libc::NFNL_SUBSYS_QUEUE << 8) | libc::NFQNL_MSG_PACKET {
            all.extend(content.get(NETFILTER_HEADER_BYTES..).and_then(packet).map(KernelMessage::Packet));
        }
        data = data.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    all
}

/// Finds the packet ID among a notification's attributes.
fn packet(mut attributes: &[u8]) -> Option<u32> {
    loop {
        let length = usize::from(bytes(attributes, 0).map(u16::from_ne_bytes)?);
        if i32::from(bytes(attributes, 2).map(u16::from_ne_bytes)?) == libc::NFQA_PACKET_HDR {
            return bytes(attributes, 4).map(u32::from_be_bytes);
        }
        // Advance by at least the attribute header, or a zero length would loop forever.
        attributes = attributes.get(length.max(4).next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn a_verdict_has_the_kernels_layout() {
        let accept = [(libc::NF_ACCEPT as u32).to_be_bytes(), 258u32.to_be_bytes()].concat();
        let sent = message(libc::NFQNL_MSG_VERDICT, libc::NLM_F_REQUEST, &[(libc::NFQA_VERDICT_HDR, &accept)]);
        assert_eq!(sent.len(), 32);
        assert_eq!(u32::from_ne_bytes(bytes(&sent, 0).unwrap()), 32);
        assert_eq!(u16::from_ne_bytes(bytes(&sent, 4).unwrap()), 0x301);
        assert_eq!(sent[18..20], QUEUE_NUMBER.to_be_bytes());
        assert_eq!(sent[24..], [0, 0, 0, 1, 0, 0, 1, 2]);
    }

    #[test]
    fn packets_and_acks_are_parsed_and_truncated_messages_are_ignored() {
        // The kernel's messages have the same layout as ours, except that an acknowledgement has an errno in place of the netfilter header.
        let other = (libc::NFQA_IFINDEX_INDEV, &[0u8, 0, 0, 2][..]);
        let packet = message(libc::NFQNL_MSG_PACKET, 0, &[other, (libc::NFQA_PACKET_HDR, &[0, 0, 1, 2, 8, 0, 1])]);
        let mut ack = message(0, 0, &[]);
        ack[4..6].copy_from_slice(&(libc::NLMSG_ERROR as u16).to_ne_bytes());
        ack[16..20].copy_from_slice(&(-libc::ENOENT).to_ne_bytes());
        let both = [packet.clone(), ack].concat();
        assert_eq!(parse(&both), [KernelMessage::Packet(258), KernelMessage::Ack(-libc::ENOENT)]);
        assert_eq!(parse(&both[..both.len() - 1]), [KernelMessage::Packet(258)]);
        assert_eq!(parse(&packet[..30]), []);
        assert_eq!(parse(&[0; 64]), []);
    }
}
