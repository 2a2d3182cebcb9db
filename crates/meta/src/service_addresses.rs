//! The allocatable addresses of a Service CIDR: for 10.43.0.0/16, all but 10.43.0.0 and 10.43.255.255.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::IpFamily;

/// The addresses of a CIDR that Services can have: all but the network address and, in IPv4, the broadcast address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceAddresses {
    family: IpFamily,
    network: u128,
    count: u128,
}

fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

impl ServiceAddresses {
    /// The addresses of the CIDR that contains `network`.
    pub fn new(network: IpAddr, prefix_bits: u8) -> Self {
        let family = IpFamily::of(network);
        let (all_ones, broadcast) = match family {
            IpFamily::V4 => (u128::from(u32::MAX), 1),
            IpFamily::V6 => (u128::MAX, 0),
        };
        let host_mask = all_ones.checked_shr(prefix_bits.into()).unwrap_or(0);
        Self { family, network: to_number(network) & !host_mask, count: host_mask.saturating_sub(broadcast) }
    }

    /// Parses a CIDR such as `10.43.0.0/16` or `fd00:43::/112`.
    pub fn parse(cidr: &str) -> Option<Self> {
        let (network, bits) = cidr.split_once('/')?;
        Some(Self::new(network.parse().ok()?, bits.parse().ok()?))
    }

    /// The family of the addresses.
    pub fn family(&self) -> IpFamily {
        self.family
    }

    /// How many addresses there are.
    pub fn count(&self) -> u128 {
        self.count
    }

    /// The address at `index`, counted from the lowest, or `None` beyond the last.
    pub fn get(&self, index: u128) -> Option<IpAddr> {
        let number = (index < self.count).then(|| self.network + 1 + index)?;
        Some(match self.family {
            IpFamily::V4 => Ipv4Addr::from_bits(number.try_into().ok()?).into(),
            IpFamily::V6 => Ipv6Addr::from_bits(number).into(),
        })
    }

    /// Whether a Service may have the address.
    pub fn contains(&self, address: IpAddr) -> bool {
        let offset = to_number(address).checked_sub(self.network);
        IpFamily::of(address) == self.family && offset.is_some_and(|offset| (1..=self.count).contains(&offset))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn network_and_broadcast_addresses_are_excluded() {
        // CIDR, lowest and highest allocatable address, their count, and addresses outside.
        for (cidr, lowest, highest, count, outside) in [
            ("10.43.0.0/16", "10.43.0.1", "10.43.255.254", 65534, ["10.43.0.0", "10.43.255.255"]),
            ("10.43.7.7/16", "10.43.0.1", "10.43.255.254", 65534, ["10.42.255.255", "::10.43.0.1"]),
            ("10.1.2.4/30", "10.1.2.5", "10.1.2.6", 2, ["10.1.2.4", "10.1.2.7"]),
            ("0.0.0.0/0", "0.0.0.1", "255.255.255.254", u128::from(u32::MAX - 1), ["0.0.0.0", "255.255.255.255"]),
            ("fd00:43::/112", "fd00:43::1", "fd00:43::ffff", 65535, ["fd00:43::", "fd00:43::1:0"]),
            ("::/0", "::1", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", u128::MAX, ["::", "10.0.0.1"]),
        ] {
            let block = ServiceAddresses::parse(cidr).unwrap();
            let (lowest, highest): (IpAddr, IpAddr) = (lowest.parse().unwrap(), highest.parse().unwrap());
            assert_eq!(block.count(), count, "{cidr}");
            assert_eq!([0, count - 1, count].map(|index| block.get(index)), [Some(lowest), Some(highest), None], "{cidr}");
            assert!(block.contains(lowest) && block.contains(highest), "{cidr}");
            assert!(!outside.into_iter().any(|address| block.contains(address.parse().unwrap())), "{cidr}");
        }
    }

    #[test]
    fn tiny_and_invalid_cidrs_have_no_addresses() {
        for cidr in ["10.1.2.4/31", "10.1.2.4/32", "255.255.255.255/32", "10.1.2.4/33", "fd00::/128"] {
            assert_eq!(ServiceAddresses::parse(cidr).unwrap().get(0), None, "{cidr}");
        }
        for cidr in ["10.1.2.4", "10.1.2/24", "10.1.2.0/x", ""] {
            assert_eq!(ServiceAddresses::parse(cidr), None, "{cidr}");
        }
    }
}
