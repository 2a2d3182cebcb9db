//! Turns the two ends of a query into connections with addresses and a port number.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;

use super::ExplainError;
use super::evaluate::{Connection, Endpoint, container_ports, full_name, pod_addresses};
use super::query::{Destination, Port, Protocol};

/// One end of a query, as found in the cluster.
pub(super) enum End {
    /// A pod that was named, with all its addresses.
    Pod(Box<Pod>),
    /// One address, and the pod that has it.
    Address(IpAddr, Option<Box<Pod>>),
}

impl End {
    pub(super) fn pod(&self) -> Option<&Pod> {
        match self {
            Self::Pod(pod) => Some(pod),
            Self::Address(_, pod) => pod.as_deref(),
        }
    }

    /// At least one, the primary first.
    fn endpoints(&self) -> Result<Vec<Endpoint<'_>>, ExplainError> {
        let addresses = match self {
            Self::Address(address, _) => vec![*address],
            Self::Pod(pod) => Some(pod_addresses(pod)).filter(|addresses| !addresses.is_empty()).ok_or_else(|| {
                let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending");
                ExplainError::NoAddress { pod: full_name(&**pod), phase: phase.to_owned() }
            })?,
        };
        Ok(addresses.into_iter().map(|address| Endpoint { address, pod: self.pod() }).collect())
    }
}

/// One connection for each IP family that both ends have.
pub(super) fn connections<'a>(source: &'a End, destination: &'a End, asked: &Destination) -> Result<Vec<Connection<'a>>, ExplainError> {
    let (sources, destinations) = (source.endpoints()?, destination.endpoints()?);
    let (port, protocol) = port_of(destinations[0], asked)?;
    let of_family = |source: &Endpoint<'a>| {
        let destination = destinations.iter().find(|destination| destination.address.is_ipv4() == source.address.is_ipv4())?;
        Some(Connection { source: *source, destination: *destination, protocol, port })
    };
    let connections: Vec<_> = sources.iter().filter_map(of_family).collect();
    if connections.is_empty() { Err(ExplainError::NoCommonFamily(sources[0].address, destinations[0].address)) } else { Ok(connections) }
}

fn port_of(destination: Endpoint<'_>, asked: &Destination) -> Result<(u16, Protocol), ExplainError> {
    let name = match &asked.port {
        Port::Number(number) => return Ok((*number, asked.protocol.unwrap_or(Protocol::Tcp))),
        Port::Name(name) => name,
    };
    let pod = destination.pod.ok_or(ExplainError::NamedPortWithoutPod(destination.address))?;
    let named: Vec<_> = container_ports(pod)
        .filter_map(|port| {
            let protocol = Protocol::ALL.into_iter().find(|protocol| protocol.is(port.protocol.as_deref()))?;
            Some((port.name.as_ref()?, u16::try_from(port.container_port).ok()?, protocol))
        })
        .collect();
    let found = named.iter().find(|(found, _, protocol)| *found == name && asked.protocol.is_none_or(|wanted| wanted == *protocol));
    found.map(|&(_, number, protocol)| (number, protocol)).ok_or_else(|| ExplainError::UnknownPort {
        pod: full_name(pod),
        port: asked.protocol.map_or_else(|| name.clone(), |protocol| format!("{name}/{protocol}")),
        known: named.iter().map(|(name, _, protocol)| format!("{name}/{protocol}")).collect(),
    })
}
