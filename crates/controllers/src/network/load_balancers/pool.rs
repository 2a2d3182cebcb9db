//! The pool of addresses, parsed from its ConfigMap. It is kept as ranges, so its size costs nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ConfigMap;
use tricorn_meta::IpFamily;

/// The key of the ConfigMap that lists the addresses.
const KEY: &str = "addresses";
/// How much of an invalid entry an event quotes.
const QUOTED_CHARACTERS: usize = 100;
/// Unspecified, loopback, link-local, multicast, broadcast and IPv4-mapped addresses.
const UNUSABLE: [IpNet; 8] =
    [v4(0, 0, 8), v4(127, 0, 8), v4(169, 254, 16), v4(224, 0, 4), broadcast(), v6(0, 16), v6(0xfe80, 10), v6(0xff00, 8)];

const fn v4(first: u8, second: u8, bits: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(first, second, 0, 0)), bits)
}

const fn broadcast() -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::BROADCAST), 32)
}

const fn v6(first: u16, bits: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0)), bits)
}

/// Whether clients on a network can reach a Service at `address`.
pub(super) fn is_usable(address: IpAddr) -> bool {
    !UNUSABLE.iter().any(|range| range.contains(&address))
}

/// Ranges of addresses with both ends included, in the order in which they are handed out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pool(Vec<(IpAddr, IpAddr)>);

impl Pool {
    /// Reads the ConfigMap. The error says what is wrong with it.
    pub(super) fn of(config_map: &ConfigMap) -> Result<Self, String> {
        Self::parse(config_map.data.as_ref().and_then(|data| data.get(KEY)).ok_or_else(|| format!("it has no key {KEY:?}"))?)
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut ranges = Vec::new();
        for line in text.trim_start_matches('\u{feff}').lines() {
            // A leading dash is the bullet of a YAML list, and spaces around any other dash do not separate entries.
            let line = line.split('#').next().unwrap_or_default().trim_start().trim_start_matches('-');
            let line = line.split('-').map(str::trim).collect::<Vec<_>>().join("-");
            for entry in line.split(|c: char| c.is_whitespace() || matches!(c, ',' | ';' | '"')).filter(|entry| !entry.is_empty()) {
                let quoted = || entry.chars().take(QUOTED_CHARACTERS).collect::<String>();
                ranges.push(parse_entry(entry).map_err(|problem| format!("{:?} {problem}", quoted()))?);
            }
        }
        if ranges.is_empty() {
            return Err("it lists no address; delete it to use the nodes' addresses".to_owned());
        }
        Ok(Self(ranges))
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|&(first, last)| (first..=last).contains(&address))
    }

    pub(super) fn has_family(&self, family: IpFamily) -> bool {
        self.0.iter().any(|&(first, _)| IpFamily::of(first) == family)
    }

    /// The first free address of `family`. For one that is not free, `taken_until` returns the last address of the taken block.
    pub(super) fn first_free(&self, family: IpFamily, taken_until: impl Fn(IpAddr) -> Option<IpAddr>) -> Option<IpAddr> {
        self.0.iter().filter(|&&(first, _)| IpFamily::of(first) == family).find_map(|&(mut address, last)| {
            while let Some(end) = taken_until(address) {
                address = offset(end, 1).filter(|next| *next <= last)?;
            }
            Some(address)
        })
    }
}

fn offset(address: IpAddr, by: i8) -> Option<IpAddr> {
    match address {
        IpAddr::V4(address) => address.to_bits().checked_add_signed(by.into()).map(|bits| Ipv4Addr::from_bits(bits).into()),
        IpAddr::V6(address) => address.to_bits().checked_add_signed(by.into()).map(|bits| Ipv6Addr::from_bits(bits).into()),
    }
}

const MALFORMED: &str = "is not an address, a CIDR or a range such as 192.168.1.240-192.168.1.250";

fn parse_entry(entry: &str) -> Result<(IpAddr, IpAddr), &'static str> {
    let (first, last) = if entry.contains('/') { parse_cidr(entry)? } else { parse_range(entry).ok_or(MALFORMED)? };
    if IpFamily::of(first) != IpFamily::of(last) {
        Err("mixes IPv4 and IPv6")
    } else if first > last {
        Err("ends before it starts")
    } else if UNUSABLE.iter().any(|range| first <= range.broadcast() && range.network() <= last) {
        Err("includes loopback, link-local, multicast or other special addresses")
    } else {
        Ok((first, last))
    }
}

/// Parses `A`, `A-B`, or `192.168.1.240-250`.
fn parse_range(entry: &str) -> Option<(IpAddr, IpAddr)> {
    let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
    let first: IpAddr = first.parse().ok()?;
    match (first, last.parse::<u8>()) {
        (IpAddr::V4(start), Ok(octet)) => Some((first, Ipv4Addr::from_bits((start.to_bits() & !0xff) | u32::from(octet)).into())),
        _ => Some((first, last.parse().ok()?)),
    }
}

/// A CIDR is usually a part of a larger subnet. Its ends are left out only if they look like that subnet's network or broadcast address.
fn parse_cidr(entry: &str) -> Result<(IpAddr, IpAddr), &'static str> {
    let cidr: IpNet = entry.parse().map_err(|_| MALFORMED)?;
    // An entry such as 192.168.1.240/24 is unlikely to mean the whole subnet.
    if cidr != cidr.trunc() {
        return Err("does not start at the first address of its prefix; write a range instead");
    }
    let (skip_first, skip_last) = match cidr {
        _ if cidr.prefix_len() == cidr.max_prefix_len() => (false, false),
        IpNet::V4(cidr) => (cidr.network().octets()[3] == 0, cidr.broadcast().octets()[3] == u8::MAX),
        IpNet::V6(cidr) => (cidr.network().segments()[4..] == [0; 4], false),
    };
    offset(cidr.network(), i8::from(skip_first)).zip(offset(cidr.broadcast(), -i8::from(skip_last))).ok_or(MALFORMED)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(text: &str) -> String {
        Pool::parse(text).unwrap().0.iter().map(|(first, last)| format!("{first}-{last}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn addresses_are_read_as_people_write_them() {
        let text = "\u{feff}# the rack - top\r\n10.0.0.5,10.0.0.7 - 10.0.0.9  # spare\r\n\r\n  - \"10.0.1.240-250\"\n\tFD00::1-fd00::f, ";
        assert_eq!(ranges(text), "10.0.0.5-10.0.0.5 10.0.0.7-10.0.0.9 10.0.1.240-10.0.1.250 fd00::1-fd00::f");
        assert_eq!(ranges("10.0.0.0/24 10.0.1.200/29 10.0.2.240/28"), "10.0.0.1-10.0.0.254 10.0.1.200-10.0.1.207 10.0.2.240-10.0.2.254");
        assert_eq!(ranges("10.0.0.0/32 fd00::/120 fd00::100/120"), "10.0.0.0-10.0.0.0 fd00::1-fd00::ff fd00::100-fd00::1ff");
    }

    #[test]
    fn one_invalid_entry_rejects_the_pool() {
        for (entry, problem) in [
            ("10.0.0.256", "is not an address"),
            ("10.0.0.1-", "is not an address"),
            ("10.0.0.0/33", "is not an address"),
            ("10.0.0.9-10.0.0.1", "ends before"),
            ("10.0.0.1-fd00::1", "mixes"),
            ("192.168.1.240/24", "first address"),
            ("0.0.0.0/0", "special"),
            ("126.0.0.1-128.0.0.1", "special"),
            ("fe80::1", "special"),
            ("::ffff:10.0.0.1", "special"),
        ] {
            let error = Pool::parse(&format!("10.1.0.1\n{entry}")).unwrap_err();
            assert!(error.contains(entry) && error.contains(problem), "{error}");
        }
        assert!(Pool::parse("# nothing\n").unwrap_err().contains("no address"));
        assert!(Pool::of(&ConfigMap::default()).unwrap_err().contains("no key"));
    }

    #[test]
    fn a_taken_block_is_skipped_in_one_step() {
        let (pool, block) = (Pool::parse("10.0.0.1 fd00::/48").unwrap(), "fd00::/56".parse::<IpNet>().unwrap());
        let free = pool.first_free(IpFamily::V6, |address| block.contains(&address).then(|| block.broadcast()));
        assert_eq!(free, "fd00:0:0:100::".parse().ok());
        assert_eq!(pool.first_free(IpFamily::V4, Some), None);
    }
}
