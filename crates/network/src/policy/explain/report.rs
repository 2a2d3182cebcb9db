//! The answer to a query, as text and as JSON.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::Serialize;

use super::evaluate::{Cluster, Connection, Direction, Endpoint, Verdict, evaluate, full_name};
use super::query::Protocol;

/// The answer to a query.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether the connection is allowed in every IP family. The families can differ, because an `ipBlock` has only one.
    pub allowed: bool,
    /// One for each IP family that both ends have.
    pub connections: Vec<ConnectionReport>,
}

/// The answer for one IP family.
#[derive(Debug, Serialize)]
pub struct ConnectionReport {
    /// Whether both directions allow the connection.
    pub allowed: bool,
    /// The end that connects.
    pub source: EndpointReport,
    /// The end that listens.
    pub destination: EndpointReport,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The destination port.
    pub port: u16,
    /// The verdict of the source's policies.
    pub egress: Verdict,
    /// The verdict of the destination's policies.
    pub ingress: Verdict,
}

/// One end of a connection.
#[derive(Debug, Serialize)]
pub struct EndpointReport {
    /// Its address.
    pub address: IpAddr,
    /// Its pod, as `NAMESPACE/NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
}

impl Report {
    pub(super) fn new(connections: &[Connection<'_>], cluster: &Cluster) -> Self {
        let connections: Vec<_> = connections.iter().map(|connection| ConnectionReport::new(connection, cluster)).collect();
        Self { allowed: connections.iter().all(|connection| connection.allowed), connections }
    }
}

impl ConnectionReport {
    /// Evaluates both directions of a connection.
    pub fn new(connection: &Connection<'_>, cluster: &Cluster) -> Self {
        let end = |end: Endpoint<'_>| EndpointReport { address: end.address, pod: end.pod.map(full_name) };
        let verdict = |direction| evaluate(connection, direction, cluster);
        let (egress, ingress) = (verdict(Direction::Egress), verdict(Direction::Ingress));
        Self {
            allowed: egress.allows() && ingress.allows(),
            source: end(connection.source),
            destination: end(connection.destination),
            protocol: connection.protocol,
            port: connection.port,
            egress,
            ingress,
        }
    }
}

impl EndpointReport {
    fn name(&self) -> String {
        self.pod.clone().unwrap_or_else(|| self.address.to_string())
    }

    fn with_address(&self, address: impl fmt::Display) -> String {
        self.pod.as_ref().map_or_else(|| address.to_string(), |pod| format!("{pod} ({address})"))
    }
}

/// `direction` is the policy's field, and `end` the end whose policies were asked.
fn sentence(verdict: &Verdict, direction: &str, end: &str) -> String {
    match verdict {
        Verdict::NotAPod => format!("allowed: {end} is not a pod"),
        Verdict::HostNetwork => format!("allowed: {end} uses the host's network, where policies do not apply"),
        Verdict::NotIsolated => format!("allowed: no policy isolates {end}"),
        Verdict::SamePod => "allowed: a pod can always reach itself".to_owned(),
        Verdict::OwnNode => "allowed: a node can always reach its own pods".to_owned(),
        Verdict::Allowed { rules } => {
            let rules: Vec<_> = rules.iter().map(|rule| format!("{} (spec.{direction}[{}])", rule.policy, rule.rule)).collect();
            format!("allowed by {}", rules.join(", "))
        }
        Verdict::Denied { policies } => format!("denied: {end} is isolated by {}, and no rule matches", policies.join(", ")),
    }
}

impl fmt::Display for ConnectionReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { source, destination, protocol, .. } = self;
        let verdict = if self.allowed { "allowed" } else { "denied" };
        let (from, to) = (source.with_address(source.address), destination.with_address(SocketAddr::new(destination.address, self.port)));
        writeln!(formatter, "{verdict}: {protocol} from {from} to {to}")?;
        writeln!(formatter, "  egress:  {}", sentence(&self.egress, "egress", &source.name()))?;
        writeln!(formatter, "  ingress: {}", sentence(&self.ingress, "ingress", &destination.name()))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.connections.iter().try_for_each(|connection| write!(formatter, "{connection}"))
    }
}
