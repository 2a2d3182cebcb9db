//! The allocatable addresses of a Service CIDR: for 10.43.0.0/16, all but 10.43.0.0 and 10.43.255.255.

use std::net::Ipv4Addr;
use std::ops::Range;

/// The addresses of a CIDR that Services can have: all but the network and broadcast addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceAddresses(Range<u32>);

impl ServiceAddresses {
    /// The addresses of the CIDR that contains `network`.
    pub fn new(network: Ipv4Addr, prefix_bits: u8) -> Self {
        let rest = u32::MAX.checked_shr(prefix_bits.into()).unwrap_or(0);
        let network = network.to_bits() & !rest;
        Self(network.saturating_add(1)..(network | rest))
    }

    /// Parses a CIDR such as `10.43.0.0/16`. Returns `None` for invalid input and for IPv6, which Services do not support.
    pub fn parse(cidr: &str) -> Option<Self> {
        let (network, bits) = cidr.split_once('/')?;
        Some(Self::new(network.parse().ok()?, bits.parse().ok()?))
    }

    /// The lowest address.
    pub fn first(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.0.start)
    }

    /// Whether a Service may have the address.
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.0.contains(&address.to_bits())
    }

    /// The addresses as integers, for the allocator.
    pub fn range(&self) -> Range<u32> {
        self.0.clone()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn network_and_broadcast_addresses_are_excluded() {
        // CIDR, lowest and highest allocatable address, and their count.
        for (cidr, lowest, highest, count) in [
            ("10.43.0.0/16", "10.43.0.1", "10.43.255.254", 65534),
            ("10.43.7.7/16", "10.43.0.1", "10.43.255.254", 65534),
            ("10.1.2.0/29", "10.1.2.1", "10.1.2.6", 6),
            ("10.1.2.4/30", "10.1.2.5", "10.1.2.6", 2),
            ("0.0.0.0/0", "0.0.0.1", "255.255.255.254", u32::MAX - 1),
        ] {
            let block = ServiceAddresses::parse(cidr).unwrap();
            let (lowest, highest): (Ipv4Addr, Ipv4Addr) = (lowest.parse().unwrap(), highest.parse().unwrap());
            assert_eq!((block.first(), block.range().end - block.range().start), (lowest, count), "{cidr}");
            assert!(block.contains(lowest) && block.contains(highest), "{cidr}");
            let outside = [lowest.to_bits() - 1, highest.to_bits() + 1].map(Ipv4Addr::from_bits);
            assert!(!outside.into_iter().any(|address| block.contains(address)), "{cidr}");
        }
    }

    #[test]
    fn tiny_and_invalid_cidrs_have_no_addresses() {
        for cidr in ["10.1.2.4/31", "10.1.2.4/32", "255.255.255.255/32", "10.1.2.4/33"] {
            assert!(ServiceAddresses::parse(cidr).unwrap().range().is_empty(), "{cidr}");
        }
        for cidr in ["fd00::/112", "10.1.2.4", "10.1.2/24", "10.1.2.0/x", ""] {
            assert_eq!(ServiceAddresses::parse(cidr), None, "{cidr}");
        }
    }
}
