//! `tricorn network explain`: whether NetworkPolicies allow a connection, and which ones.
//!
//! The answer comes from the API objects, not from the rules in a node's kernel.

mod evaluate;
mod fetch;
mod query;
mod report;
mod resolve;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

pub use evaluate::{Cluster, Connection, Direction, Endpoint, RuleRef, Verdict, evaluate};
pub use query::{Destination, Port, Protocol, Target};
pub use report::{ConnectionReport, EndpointReport, Report};
use tricorn_client::{Objects, RequestError};

/// A connection that a user asks about.
#[derive(Clone, Debug)]
pub struct Query {
    /// The namespace of pods that are named without one.
    pub namespace: String,
    /// The end that connects.
    pub source: Target,
    /// The end that listens.
    pub destination: Destination,
    /// The address of the built-in DNS server, if it is on. It matters only if the destination is an address.
    pub dns_address: Option<IpAddr>,
}

/// Why a query has no answer. Pods and Services are named as `NAMESPACE/NAME`.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    /// A request to the API server failed.
    #[error("{0}")]
    Request(Box<RequestError>),
    /// The pod does not exist.
    #[error("pod {0} not found: name a pod of another namespace as NAMESPACE/NAME, or with -n")]
    NoPod(String),
    /// The pod has not started, or has ended.
    #[error("pod {pod} has no address: its phase is {phase}")]
    NoAddress {
        /// The pod.
        pod: String,
        /// Its `status.phase`.
        phase: String,
    },
    /// The destination pod does not declare the named port.
    #[error("pod {pod} has no port named {port}: use a number{}", or_one_of(.known))]
    UnknownPort {
        /// The pod.
        pod: String,
        /// The port as it was written.
        port: String,
        /// The pod's named ports, as `NAME/PROTOCOL`.
        known: Vec<String>,
    },
    /// A port is named, but the destination is not a pod.
    #[error("no pod has the address {0}, so its ports have no names: use a number")]
    NamedPortWithoutPod(IpAddr),
    /// The destination is a cluster IP, which policies never see.
    #[error("{address} is the address of Service {service}, and policies apply to the pods behind it: name one of them and its own port")]
    ServiceAddress {
        /// The address.
        address: IpAddr,
        /// The Service.
        service: String,
    },
    /// One end has only IPv4, and the other only IPv6.
    #[error("{0} and {1} have no IP family in common")]
    NoCommonFamily(IpAddr, IpAddr),
}

fn or_one_of(names: &[String]) -> String {
    if names.is_empty() { String::new() } else { format!(", or one of {}", names.join(", ")) }
}

impl From<RequestError> for ExplainError {
    fn from(error: RequestError) -> Self {
        Self::Request(Box::new(error))
    }
}

/// Reads the objects that bear on `query` and evaluates it, once for each IP family that both ends have.
pub async fn explain(client: kube::Client, query: &Query) -> Result<Report, ExplainError> {
    let objects = Objects::new(client, "tricorn");
    let source = fetch::end(&objects, &query.source, &query.namespace).await?;
    let destination = fetch::end(&objects, &query.destination.target, &query.namespace).await?;
    if let resolve::End::Address(address, None) = destination
        && let Some(service) = fetch::service_at(&objects, address).await?
    {
        return Err(ExplainError::ServiceAddress { address, service });
    }
    let connections = resolve::connections(&source, &destination, &query.destination)?;
    let cluster = fetch::cluster(&objects, [&source, &destination], query.dns_address).await?;
    Ok(Report::new(&connections, &cluster))
}
