//! The two ends of a connection as a user writes them.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::Serialize;
use tricorn_meta::names;

/// A protocol that policies can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// All three, the API's default first.
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// Its name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }

    /// Whether a `protocol` field of the API means this protocol.
    pub(super) fn is(self, field: Option<&str>) -> bool {
        field.unwrap_or("TCP") == self.as_str()
    }
}

/// `[NAMESPACE/]NAME` or an IP address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// A pod.
    Pod {
        /// Its namespace, if one was written.
        namespace: Option<String>,
        /// Its name.
        name: String,
    },
    /// An address, which may be a pod's.
    Address(IpAddr),
}

/// A port number, or the name of a port of the destination pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    /// A number.
    Number(u16),
    /// A name.
    Name(String),
}

/// `TARGET:PORT[/PROTOCOL]`, with an IPv6 address in brackets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// The pod or address.
    pub target: Target,
    /// The port.
    pub port: Port,
    /// The protocol, if one was written. Otherwise it is that of the named port, or TCP.
    pub protocol: Option<Protocol>,
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if let Ok(address) = unbracketed.parse::<IpAddr>() {
            return Ok(Self::Address(address.to_canonical()));
        }
        let (namespace, name) = text.split_once('/').map_or((None, text), |(namespace, name)| (Some(namespace), name));
        if !names::dns1123_subdomain(name).is_empty() || namespace.is_some_and(|namespace| !names::dns1123_label(namespace).is_empty()) {
            return Err("expected a pod as NAME or NAMESPACE/NAME, or an IP address".to_owned());
        }
        Ok(Self::Pod { namespace: namespace.map(str::to_owned), name: name.to_owned() })
    }
}

impl FromStr for Port {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            Ok(number @ 1..) => Ok(Self::Number(number)),
            _ if names::port_name(text).is_empty() => Ok(Self::Name(text.to_owned())),
            _ => Err(format!("{text:?} is not a port: expected a number from 1 to 65535, or a name such as http")),
        }
    }
}

impl FromStr for Protocol {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|protocol| protocol.as_str().eq_ignore_ascii_case(text));
        found.ok_or_else(|| format!("{text:?} is not a protocol: expected tcp, udp or sctp"))
    }
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (target, port) = text.rsplit_once(':').ok_or("expected a port after the destination, as in web:80")?;
        let is_bracketed =
            target.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
        if target.contains(':') && !is_bracketed {
            return Err("expected an IPv6 address in brackets and then a port, as in [2001:db8::1]:80".to_owned());
        }
        let (port, protocol) = port.split_once('/').map_or((port, None), |(port, protocol)| (port, Some(protocol)));
        Ok(Self { target: target.parse()?, port: port.parse()?, protocol: protocol.map(str::parse).transpose()? })
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn destinations_are_parsed() {
        let pod = |namespace: Option<&str>| Target::Pod { namespace: namespace.map(str::to_owned), name: "web".to_owned() };
        let address = |text: &str| Target::Address(text.parse().unwrap());
        for (text, target, port, protocol) in [
            ("web:80", pod(None), Port::Number(80), None),
            ("shop/web:dns/udp", pod(Some("shop")), Port::Name("dns".to_owned()), Some(Protocol::Udp)),
            ("192.0.2.1:65535/SCTP", address("192.0.2.1"), Port::Number(65535), Some(Protocol::Sctp)),
            ("[2001:db8::1]:443/tcp", address("2001:db8::1"), Port::Number(443), Some(Protocol::Tcp)),
            ("[::ffff:192.0.2.1]:1", address("192.0.2.1"), Port::Number(1), None),
        ] {
            assert_eq!(text.parse(), Ok(Destination { target, port, protocol }), "{text}");
        }
        assert_eq!("2001:db8::1".parse(), Ok(address("2001:db8::1")));
    }

    #[test]
    fn a_mistake_is_named() {
        for (text, words) in [
            ("web", "expected a port"),
            ("web:", "not a port"),
            ("web:0", "not a port"),
            ("web:65536", "not a port"),
            ("web:80/icmp", "not a protocol"),
            ("2001:db8::1:80", "in brackets"),
            ("[2001:db8::1]", "in brackets"),
            (":80", "expected a pod"),
            ("/web:80", "expected a pod"),
            ("shop/web/log:80", "expected a pod"),
            ("web?watch=1:80", "expected a pod"),
        ] {
            let error = text.parse::<Destination>().unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
