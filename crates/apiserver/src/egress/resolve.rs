//! Finding the address behind a node, a pod or a Service.

use super::tunnel::Tunnel;
use super::{Egress, Upstream};
use rustls::ClientConfig;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_meta::json::{list, text};
use tricorn_pki::unverified_client_config;
use tricorn_registry::Object;

/// The kubelet's port if the node's status has none.
const KUBELET_PORT: u16 = 10250;
/// At most this many of a Service's addresses are checked against their pods. Each check is a read.
const MAX_TRIED_ADDRESSES: usize = 16;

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

    /// Resolves a Service port, given by name or number, to a ready pod behind it.
    pub(crate) async fn service(&self, namespace: &str, name: &str, port: &str, tls: bool) -> Result<Upstream, Status> {
        let mut port = port.to_owned();
        // A number is the Service's own port. Endpoints list the target port under that port's name.
        if let Ok(number) = port.parse::<u64>() {
            let service = self.read("services", namespace, name).await?;
            let absent = || Status::service_unavailable(format!("no service port {number} found for service {name:?}"));
            port = port_name(service.value(), number).ok_or_else(absent)?;
        }
        let found = self.read("endpoints", namespace, name).await?;
        // Endpoints can name any address. Accept only a pod's own, or their author could reach everything that the server can.
        let of_pod = |address: &Value| text(address, "targetRef.kind") == "Pod" && text(address, "targetRef.namespace") == namespace;
        let candidates: Vec<_> = listeners(found.value(), &port).filter(|(address, _)| of_pod(address)).take(MAX_TRIED_ADDRESSES).collect();
        for (address, port) in candidates {
            let host = text(address, "ip");
            match self.read("pods", namespace, text(address, "targetRef.name")).await {
                Ok(pod) if list(pod.value(), "status.podIPs").iter().any(|own| own["ip"] == host) => {
                    let tunnel = Tunnel::to(pod.value(), port);
                    return Ok(Upstream { host: host.to_owned(), port, tls: tls.then(unverified).transpose()?, user: None, tunnel });
                }
                Err(err) if !err.is_not_found() => return Err(err),
                _ => {}
            }
        }
        Err(Status::service_unavailable(format!("no endpoints available for service {name:?}")))
    }

    async fn read(&self, resource: &str, namespace: &str, name: &str) -> Result<Arc<Object>, Status> {
        self.storage.registry.read(&self.storage.core(resource)?.stored, namespace, name).await
    }
}

impl Upstream {
    /// An upstream at an address taken from an object's status. Addresses that only this host can reach are rejected.
    pub(crate) fn untrusted(address: &str, port: u16, tls: bool) -> Result<Self, Status> {
        if !address.parse().is_ok_and(is_routable) {
            return Err(Status::bad_request("address not allowed"));
        }
        Ok(Self { host: address.to_owned(), port, tls: tls.then(unverified).transpose()?, user: None, tunnel: None })
    }
}

/// TLS without certificate verification, for pods and Services, whose certificates are typically self-signed.
fn unverified() -> Result<Arc<ClientConfig>, Status> {
    unverified_client_config().map(Arc::new).map_err(Status::internal)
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

/// The name of the Service's port `number`. It is empty for a single unnamed port.
fn port_name(service: &Value, number: u64) -> Option<String> {
    let port = service["spec"]["ports"].as_array()?.iter().find(|port| port["port"] == number)?;
    Some(port["name"].as_str().unwrap_or_default().to_owned())
}

/// The ready addresses in an Endpoints object, each with its target port for the port `name`.
fn listeners<'a>(endpoints: &'a Value, name: &'a str) -> impl Iterator<Item = (&'a Value, u16)> {
    let subsets = list(endpoints, "subsets").iter().filter_map(move |subset| {
        let port = list(subset, "ports").iter().find(|port| text(port, "name") == name)?;
        Some((list(subset, "addresses"), u16::try_from(port["port"].as_u64()?).ok()?))
    });
    subsets.flat_map(|(addresses, port)| addresses.iter().map(move |address| (address, port)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The Service's port is 80, and its pods listen on 8080.
    #[test]
    fn a_service_port_resolves_to_its_target_port() {
        let service = json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}]}});
        let named = json!({"spec": {"ports": [{"name": "web", "port": 80}, {"name": "more", "port": 81}]}});
        assert_eq!(port_name(&service, 80).as_deref(), Some(""));
        assert_eq!(port_name(&service, 8080), None);
        assert_eq!(port_name(&named, 81).as_deref(), Some("more"));
        let endpoints = json!({"subsets": [
            {"notReadyAddresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 8080}]},
            {"addresses": [{"ip": "10.0.0.2"}], "ports": [{"name": "more", "port": 8081}, {"port": 8080}]},
        ]});
        let listener = |endpoints, name| listeners(endpoints, name).next().map(|(address, port)| (text(address, "ip").to_owned(), port));
        assert_eq!(listener(&endpoints, ""), Some(("10.0.0.2".to_owned(), 8080)));
        assert_eq!(listener(&endpoints, "more"), Some(("10.0.0.2".to_owned(), 8081)));
        assert_eq!(listener(&endpoints, "web"), None);
    }

    #[test]
    fn the_default_pod_port_is_the_first_declared() {
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "ports": [{"containerPort": 9}, {"containerPort": 10}]}]}});
        assert_eq!((first_port(&pod), first_port(&json!({}))), (Some(9), None));
    }
}
