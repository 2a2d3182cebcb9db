//! The Ethernet frames with which a machine asks for an address or says that it has one: ARP for IPv4, neighbor discovery for IPv6.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

pub(super) const ETHER_TYPE_ARP: u16 = 0x0806;
pub(super) const ETHER_TYPE_IPV6: u16 = 0x86dd;
pub(super) const ICMPV6: u8 = 58;
pub(super) const NEIGHBOR_ADVERTISEMENT: u8 = 136;
pub(super) const IPV6_NEXT_HEADER_OFFSET: u32 = 20;
pub(super) const ICMPV6_TYPE_OFFSET: u32 = 54;

const BROADCAST: [u8; 6] = [0xff; 6];
/// Ethernet, IPv4, and the lengths of their addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const NEIGHBOR_SOLICITATION: u8 = 135;
/// Proves that a packet has passed no router.
const HOP_LIMIT: u8 = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
const OVERRIDE_FLAG: u8 = 0x20;
/// The type and length of the option that carries the target's MAC address.
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
/// Version 6 and a flow label. The label tells an announcement from the kernel's answer to a probe, which otherwise looks the same.
const IPV6_START: [u8; 4] = [0x60, 0x07, 0x47, 0x20];

/// An Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mac(pub(super) [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// A frame's statement that the machine with `mac` has `address`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) address: IpAddr,
    pub(super) mac: Mac,
    /// Whether it is an [`announcement`] rather than an answer.
    pub(super) is_announcement: bool,
}

/// Asks who has `address`, as in duplicate address detection: without a sender address, so that no neighbor cache changes.
pub(super) fn probe(own: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp_request(own, [0; 4], address.octets()),
        IpAddr::V6(address) => {
            let group = Ipv6Addr::from_bits(SOLICITED_NODES.to_bits() | (address.to_bits() & 0xff_ffff));
            icmpv6(own, Ipv6Addr::UNSPECIFIED, group, [&[NEIGHBOR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &address.octets()].concat())
        }
    }
}

/// A gratuitous ARP request or an unsolicited neighbor advertisement, which points all neighbor caches at `own`.
pub(super) fn announcement(own: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => arp_request(own, address.octets(), address.octets()),
        IpAddr::V6(address) => {
            let header = [NEIGHBOR_ADVERTISEMENT, 0, 0, 0, OVERRIDE_FLAG, 0, 0, 0];
            icmpv6(own, address, ALL_NODES, [&header[..], &address.octets(), &TARGET_MAC_OPTION, &own.0].concat())
        }
    }
}

/// What a frame claims, if anything.
pub(super) fn parse(frame: &[u8]) -> Option<Claim> {
    match u16::from_be_bytes(field(frame, 12)?) {
        ETHER_TYPE_ARP if field(frame, 14)? == ARP_HEADER => {
            let (sender, target): ([u8; 4], [u8; 4]) = (field(frame, 28)?, field(frame, 38)?);
            let claim = Claim { address: sender.into(), mac: Mac(field(frame, 22)?), is_announcement: sender == target };
            (sender != [0; 4]).then_some(claim)
        }
        ETHER_TYPE_IPV6 if field(frame, 20)? == [ICMPV6, HOP_LIMIT] && field(frame, 54)? == [NEIGHBOR_ADVERTISEMENT] => {
            let target: [u8; 16] = field(frame, 62)?;
            Some(Claim { address: target.into(), mac: Mac(field(frame, 6)?), is_announcement: field(frame, 14)? == IPV6_START })
        }
        _ => None,
    }
}

fn field<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
    frame.get(offset..)?.first_chunk().copied()
}

fn arp_request(own: Mac, sender: [u8; 4], target: [u8; 4]) -> Vec<u8> {
    [&BROADCAST[..], &own.0, &ETHER_TYPE_ARP.to_be_bytes(), &ARP_HEADER, &ARP_REQUEST, &own.0, &sender, &[0; 6], &target].concat()
}

fn icmpv6(own: Mac, source: Ipv6Addr, group: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let (source, group, length) = (source.octets(), group.octets(), (message.len() as u16).to_be_bytes());
    let sum = checksum(&[&source[..], &group, &length, &[0, ICMPV6], &message].concat());
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let ethernet = [&[0x33, 0x33][..], &group[12..], &own.0, &ETHER_TYPE_IPV6.to_be_bytes()].concat();
    [&ethernet[..], &IPV6_START, &length, &[ICMPV6, HOP_LIMIT], &source, &group, &message].concat()
}

/// The Internet checksum of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let add = |sum: u16, word: &[u8; 2]| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    };
    !bytes.as_chunks::<2>().0.iter().fold(0, add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_announcement_is_a_claim() {
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        for (address, needed_bytes) in [("10.0.0.200", 42), ("fd00::200", 78)] {
            let address = address.parse().unwrap();
            let frame = announcement(mac, address);
            assert_eq!(parse(&frame), Some(Claim { address, mac, is_announcement: true }));
            assert!((0..needed_bytes).all(|length| parse(&frame[..length]).is_none()));
            assert_eq!(parse(&probe(mac, address)), None);
        }
    }
}
