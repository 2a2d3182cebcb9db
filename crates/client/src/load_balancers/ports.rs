//! Ports with their protocol, written as kubectl writes them: `80/TCP`.

use std::collections::BTreeSet;
use std::fmt;

/// Keeps an annotation under 30 kB. Beyond this, the last range of a protocol also covers the gaps.
const MAX_RANGES_PER_PROTOCOL: usize = 500;

/// A transport protocol of Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// Its name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }

    fn named(name: &str) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| protocol.as_str() == name)
    }
}

/// A port of one protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Port {
    /// The protocol.
    pub protocol: Protocol,
    /// The port number.
    pub number: u16,
}

impl Port {
    /// A port from the fields of an API object. `None` for port 0, which means unset.
    pub fn from_api(protocol: Option<&str>, number: i32) -> Option<Self> {
        let number = u16::try_from(number).ok().filter(|number| *number != 0)?;
        Some(Self { protocol: Protocol::named(protocol.unwrap_or("TCP"))?, number })
    }

    /// Parses `80/TCP`.
    pub fn parse(text: &str) -> Option<Self> {
        let (number, protocol) = text.split_once('/')?;
        Self::from_api(Some(protocol), number.parse().ok()?)
    }
}

impl fmt::Display for Port {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number, self.protocol.as_str())
    }
}

/// A set of ports whose text has a bounded length: `22/TCP,5000-5010/UDP`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortRanges(Vec<(Port, Port)>);

impl PortRanges {
    /// Ranges that cover all of `ports`.
    pub fn covering(ports: &BTreeSet<Port>) -> Self {
        let (mut ranges, mut of_protocol) = (Vec::<(Port, Port)>::new(), 0);
        for &port in ports {
            match ranges.last_mut().filter(|(_, last)| last.protocol == port.protocol) {
                Some((_, last)) if last.number + 1 == port.number || of_protocol == MAX_RANGES_PER_PROTOCOL => *last = port,
                previous => {
                    of_protocol = if previous.is_some() { of_protocol + 1 } else { 1 };
                    ranges.push((port, port));
                }
            }
        }
        Self(ranges)
    }

    /// Parses the text of a set. `None` if any part of it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let range = |text: &str| {
            let (first, last) = text.split_once('-').map_or((None, text), |(first, last)| (Some(first), last));
            let last = Port::parse(last)?;
            Some((Port { number: first.map_or(Ok(last.number), str::parse).ok()?, ..last }, last))
        };
        text.split_terminator(',').map(range).collect::<Option<_>>().map(Self)
    }

    /// Whether the set has `port`.
    pub fn contains(&self, port: Port) -> bool {
        self.0.iter().any(|&(first, last)| (first..=last).contains(&port))
    }
}

impl fmt::Display for PortRanges {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = |(first, last): &(Port, Port)| if first == last { last.to_string() } else { format!("{}-{last}", first.number) };
        formatter.write_str(&self.0.iter().map(range).collect::<Vec<_>>().join(","))
    }
}
