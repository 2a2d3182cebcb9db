//! The shape of a cluster's network: its subnets, IP families and link properties.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// The kernel turns IPv6 off on a link with a smaller MTU.
const MIN_IPV6_MTU_BYTES: u16 = 1280;

/// The shape of a cluster's network. The default is one IPv4 subnet that passes everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Layout {
    /// How many subnets the hosts are spread over. With more than one, a router joins them, and it and the hosts use strict reverse path
    /// filtering.
    pub subnets: u8,
    /// The IP families of hosts, pods and Services.
    pub families: IpFamilies,
    /// The MTU of every link, in bytes.
    pub mtu: u16,
    /// Whether the network drops ICMP and ICMPv6, except for neighbour discovery.
    pub filter_icmp: bool,
}

impl Default for Layout {
    fn default() -> Self {
        Self { subnets: 1, families: IpFamilies::Ipv4, mtu: 1500, filter_icmp: false }
    }
}

impl Layout {
    /// Refuses a layout that cannot be built with `first` as its first subnet.
    pub(crate) fn validate(&self, first: Ipv4Addr) -> Result<()> {
        let [_, _, third_octet, _] = first.octets();
        if self.subnets.checked_sub(1).and_then(|others| third_octet.checked_add(others)).is_none() {
            let problem = format!("{} consecutive /24 subnets cannot start at {first}: change --subnet or --subnets", self.subnets);
            return Err(Error::Unsupported(problem));
        }
        if self.families != IpFamilies::Ipv4 && self.mtu < MIN_IPV6_MTU_BYTES {
            return Err(Error::Unsupported(format!("IPv6 needs an MTU of at least {MIN_IPV6_MTU_BYTES}: raise --mtu from {}", self.mtu)));
        }
        Ok(())
    }
}

/// One IP family, or both with the primary one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IpFamilies {
    /// IPv4 only.
    Ipv4,
    /// IPv6 only.
    Ipv6,
    /// Dual stack, IPv4 first.
    Ipv4Ipv6,
    /// Dual stack, IPv6 first.
    Ipv6Ipv4,
}

impl IpFamilies {
    /// The value of the primary family, and that of the secondary one if there is one.
    pub(crate) fn select<T>(self, ipv4: T, ipv6: T) -> (T, Option<T>) {
        match self {
            Self::Ipv4 => (ipv4, None),
            Self::Ipv6 => (ipv6, None),
            Self::Ipv4Ipv6 => (ipv4, Some(ipv6)),
            Self::Ipv6Ipv4 => (ipv6, Some(ipv4)),
        }
    }
}

/// The values of both families, primary first.
pub(crate) fn list<T>((primary, secondary): (T, Option<T>)) -> Vec<T> {
    std::iter::once(primary).chain(secondary).collect()
}

/// The values of both families as flags take them: primary first, separated by a comma.
pub(crate) fn comma_list<T: fmt::Display>((primary, secondary): (T, Option<T>)) -> String {
    secondary.map_or_else(|| primary.to_string(), |secondary| format!("{primary},{secondary}"))
}

impl fmt::Display for IpFamilies {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&comma_list(self.select("ipv4", "ipv6")))
    }
}

impl FromStr for IpFamilies {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let all = [Self::Ipv4, Self::Ipv6, Self::Ipv4Ipv6, Self::Ipv6Ipv4];
        let found = all.into_iter().find(|families| families.to_string().eq_ignore_ascii_case(text));
        found.ok_or_else(|| "expected `ipv4`, `ipv6`, `ipv4,ipv6` or `ipv6,ipv4`".to_owned())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn families_keep_their_order() {
        for text in ["ipv4", "ipv6", "ipv4,ipv6", "ipv6,ipv4"] {
            assert_eq!(text.parse::<IpFamilies>().unwrap().to_string(), text);
        }
        assert_eq!("IPv6,IPv4".parse(), Ok(IpFamilies::Ipv6Ipv4));
        assert!(["", "ipv4,ipv4", "ipv5"].iter().all(|text| text.parse::<IpFamilies>().is_err()));
    }

    #[test]
    fn impossible_layouts_are_refused() {
        for (subnets, families, mtu, is_valid) in [
            (2, IpFamilies::Ipv4, 1000, true),
            (3, IpFamilies::Ipv4, 1500, false),
            (0, IpFamilies::Ipv4, 1500, false),
            (1, IpFamilies::Ipv4Ipv6, 1280, true),
            (1, IpFamilies::Ipv4Ipv6, 1279, false),
        ] {
            let layout = Layout { subnets, families, mtu, filter_icmp: false };
            assert_eq!(layout.validate(Ipv4Addr::new(172, 30, 254, 0)).is_ok(), is_valid, "{layout:?}");
        }
    }
}
