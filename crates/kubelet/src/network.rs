//! What the kubelet needs from the node's network, which other components of the agent set up.

use std::net::IpAddr;
use std::path::Path;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;

/// Whether the node's routes and rules are installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkStatus {
    /// They are.
    Ready,
    /// The first sync has not ended. The text says what is missing.
    Starting(String),
    /// They could not be installed. The text says why.
    Failed(String),
}

/// The node's network.
pub trait NodeNetwork: Send + Sync {
    /// Whether pods can use it. The node is not Ready otherwise.
    fn status(&self) -> NetworkStatus;

    /// Puts the NetworkPolicies of a pod's sandbox in force. No container of that sandbox starts before this has succeeded. Must be
    /// cancel-safe, and may be repeated.
    fn attach<'a>(&'a self, pod: &'a Pod, addresses: &'a [IpAddr], netns: Option<&'a Path>) -> BoxFuture<'a, Result<(), String>>;

    /// The pod has no running sandbox, so its addresses may go to another pod.
    fn detach(&self, pod_uid: &str);
}

/// A network that is always ready and has no policies.
#[cfg(test)]
pub(crate) struct OpenNetwork;

#[cfg(test)]
impl NodeNetwork for OpenNetwork {
    fn status(&self) -> NetworkStatus {
        NetworkStatus::Ready
    }

    fn attach<'a>(&'a self, _: &'a Pod, _: &'a [IpAddr], _: Option<&'a Path>) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn detach(&self, _: &str) {}
}
