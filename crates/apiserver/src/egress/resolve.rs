//! Finding the address behind a node or a pod.

use super::tunnel::Tunnel;
use super::{Egress, Upstream};
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_meta::json::text;
use tricorn_pki::unverified_client_config;
use tricorn_registry::Object;

/// The kubelet's port if the node's status has none.
const KUBELET_PORT: u16 = 10250;

impl Egress {
    /// Resolves the kubelet of a node.
    pub(crate) async fn kubelet(&self, node: &str) -> Result<Upstream, Status> {
        let node = self.read("nodes", "", node).await?;
        let status = &node.value()["status"];
        let address = |kind: &str| {
            let found = status["addresses"].as_array()?.iter().find(|address| address["type"] == kind)?;
            found["address"].as_str().map(str::to_owned)
        };
        let host = address("InternalIP").or_else(|| address("Hostname")).or_else(|| address("ExternalIP"));
        let host = host.ok_or_else(|| Status::service_unavailable(format!("node {:?} has no address yet", node.name())))?;
        let port = status["daemonEndpoints"]["kubeletEndpoint"]["Port"]
            .as_u64()
            .and_then(|port| u16::try_from(port).ok())
            .filter(|port| *port > 0);
        let tls = self.kubelet_tls.clone();
        let tls = tls.ok_or_else(|| Status::service_unavailable("this server has no credentials for kubelets"))?;
        Ok(Upstream {
            host,
            port: port.unwrap_or(KUBELET_PORT),
            tls: Some(tls),
            user: Some(format!("system:node:{}", node.name())),
            tunnel: None,
        })
    }

    /// Resolves a port of a pod. The default is its first declared port, or else the scheme's.
    pub(crate) async fn pod(&self, namespace: &str, name: &str, port: Option<u16>, tls: bool) -> Result<Upstream, Status> {
        let pod = self.read("pods", namespace, name).await?;
        let port = port.or_else(|| first_port(pod.value())).unwrap_or(if tls { 443 } else { 80 });
        Ok(Upstream { tunnel: Tunnel::to(pod.value(), port), ..Upstream::untrusted(text(pod.value(), "status.podIP"), port, tls)? })
    }

    /// Reads an object of the core group.
    pub(super) async fn read(&self, resource: &str, namespace: &str, name: &str) -> Result<Arc<Object>, Status> {
        self.storage.registry.read(&self.storage.core(resource)?.stored, namespace, name).await
    }
}

impl Upstream {
    /// An upstream at an address taken from an object's status. Addresses that only this host can reach are rejected.
    pub(crate) fn untrusted(address: &str, port: u16, tls: bool) -> Result<Self, Status> {
        if !address.parse().is_ok_and(is_routable) {
            return Err(Status::bad_request("address not allowed"));
        }
        Self::plain(address, port).with_unverified_tls(tls)
    }

    /// If `tls`, adds TLS without certificate verification, for pods and Services, whose certificates are typically self-signed.
    pub(super) fn with_unverified_tls(self, tls: bool) -> Result<Self, Status> {
        let tls = tls.then(unverified_client_config).transpose().map_err(Status::internal)?;
        Ok(Self { tls: tls.map(Arc::new), ..self })
    }
}

/// Whether an address can be a pod's. Permission to write a pod's status must not give access to addresses that only this host can reach.
fn is_routable(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

/// The first port that a container of the pod declares.
fn first_port(pod: &Value) -> Option<u16> {
    let containers = pod["spec"]["containers"].as_array()?;
    containers.iter().find_map(|container| u16::try_from(container["ports"][0]["containerPort"].as_u64()?).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_default_pod_port_is_the_first_declared() {
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "ports": [{"containerPort": 9}, {"containerPort": 10}]}]}});
        assert_eq!((first_port(&pod), first_port(&json!({}))), (Some(9), None));
    }
}
