//! Finding the backends of a Service by its EndpointSlices.

use super::tunnel::Tunnel;
use super::{Egress, Upstream};
use rand::seq::SliceRandom;
use serde_json::Value;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_meta::json::{int, list, text};
use tricorn_registry::{ListOutcome, ListQuery, Object, Predicate, StoredResource};

/// At most this many of a Service's endpoints are tried for one connection. Each takes a read of its pod.
const MAX_TRIED_ENDPOINTS: usize = 16;
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// The `service` of a webhook or an APIService.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceReference {
    pub namespace: String,
    pub name: String,
    pub port: u16,
}

impl ServiceReference {
    /// `None` if `service` is not set.
    pub(crate) fn of(service: &Value) -> Option<Self> {
        service.is_object().then(|| Self {
            namespace: text(service, "namespace").to_owned(),
            name: text(service, "name").to_owned(),
            port: int(service, "port").and_then(|port| u16::try_from(port).ok()).unwrap_or(443),
        })
    }

    /// The Service's base URL. Its host is the name that the backend's certificate must have.
    pub(crate) fn origin(&self) -> String {
        format!("https://{}.{}.svc:{}", self.name, self.namespace, self.port)
    }
}

/// A ready address behind a port of a Service.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Endpoint<'a> {
    address: &'a str,
    port: u16,
    /// The pod in the Service's namespace that is said to have the address.
    pod: Option<&'a str>,
}

/// Where EndpointSlices are stored.
pub(crate) fn endpoint_slices() -> StoredResource {
    StoredResource::builtin("discovery.k8s.io", "endpointslices", true)
}

/// Selects the EndpointSlices of the Service `name`.
pub(crate) fn of_service(name: &str) -> Predicate {
    let name = name.to_owned();
    Predicate::new(move |slice| slice.label(SERVICE_NAME_LABEL) == Some(&name))
}

impl Egress {
    /// Resolves a Service port, given by name or number, to a random ready pod behind it.
    ///
    /// An EndpointSlice can name any address. Only a pod's own is accepted, or the slice's author could reach all that the server can.
    pub(crate) async fn service(&self, namespace: &str, name: &str, port: &str, tls: bool) -> Result<Upstream, Status> {
        let service = self.read("services", namespace, name).await?;
        let port = port.parse().map_or(Ok(port), |number| port_name(service.value(), number))?;
        let slices = self.slices(namespace, name).await?;
        let of_pods = ready_endpoints(&slices, port).into_iter().filter(|endpoint| endpoint.pod.is_some());
        for endpoint in of_pods.take(MAX_TRIED_ENDPOINTS) {
            if let Some(upstream) = self.pod_behind(namespace, &endpoint).await? {
                return upstream.with_unverified_tls(tls);
            }
        }
        Err(no_endpoints(name))
    }

    /// Resolves the Service of a webhook or an APIService to its backends, in random order. Only administrators can write those, so the
    /// backends need not be pods.
    pub(super) async fn backends(&self, reference: &ServiceReference) -> Result<Vec<Upstream>, Status> {
        let ServiceReference { namespace, name, port } = reference;
        let service = self.read("services", namespace, name).await;
        let service = service.map_err(|err| if err.is_not_found() { Status::not_found("", "service", name) } else { err })?;
        if text(service.value(), "spec.type") == "ExternalName" {
            return Ok(vec![Upstream::plain(text(service.value(), "spec.externalName"), *port)]);
        }
        let (port, slices) = (port_name(service.value(), *port)?, self.slices(namespace, name).await?);
        let mut backends = Vec::new();
        for endpoint in ready_endpoints(&slices, port).iter().take(MAX_TRIED_ENDPOINTS) {
            match endpoint.pod {
                Some(_) => backends.extend(self.pod_behind(namespace, endpoint).await?),
                None => backends.push(Upstream::plain(endpoint.address, endpoint.port)),
            }
        }
        if backends.is_empty() { Err(no_endpoints(name)) } else { Ok(backends) }
    }

    /// The EndpointSlices of a Service.
    async fn slices(&self, namespace: &str, name: &str) -> Result<Vec<Arc<Object>>, Status> {
        let query = ListQuery { namespace: Some(namespace.to_owned()), predicate: of_service(name), ..ListQuery::default() };
        match self.storage.registry.list(&endpoint_slices(), &query).await? {
            ListOutcome::Page(page) => Ok(page.objects),
            ListOutcome::Expired { message, .. } => Err(Status::expired(message)),
        }
    }

    /// The way to an endpoint's pod. `None` if the pod is gone or does not have the endpoint's address.
    async fn pod_behind(&self, namespace: &str, endpoint: &Endpoint<'_>) -> Result<Option<Upstream>, Status> {
        match self.read("pods", namespace, endpoint.pod.unwrap_or_default()).await {
            Ok(pod) if list(pod.value(), "status.podIPs").iter().any(|own| own["ip"] == endpoint.address) => {
                Ok(Some(Upstream { tunnel: Tunnel::to(pod.value(), endpoint.port), ..Upstream::plain(endpoint.address, endpoint.port) }))
            }
            Err(err) if !err.is_not_found() => Err(err),
            _ => Ok(None),
        }
    }
}

fn no_endpoints(service: &str) -> Status {
    Status::service_unavailable(format!("no endpoints available for service {service:?}"))
}

/// The name of the Service's port `number`, under which slices list its target port. It is empty for a single unnamed port.
pub(crate) fn port_name(service: &Value, number: u16) -> Result<&str, Status> {
    let port = list(service, "spec.ports").iter().find(|port| port["port"] == number);
    let absent = || Status::service_unavailable(format!("no service port {number} found for service {:?}", text(service, "metadata.name")));
    port.map(|port| text(port, "name")).ok_or_else(absent)
}

/// The ready endpoints of the port `name`, in random order.
pub(crate) fn ready_endpoints<'a>(slices: &'a [Arc<Object>], name: &str) -> Vec<Endpoint<'a>> {
    let mut ready = Vec::new();
    for slice in slices {
        let port = list(slice.value(), "ports").iter().find(|port| text(port, "name") == name);
        let Some(port) = port.and_then(|port| u16::try_from(int(port, "port")?).ok()) else { continue };
        let endpoints = list(slice.value(), "endpoints").iter().filter(|endpoint| endpoint["conditions"]["ready"] != false);
        ready.extend(endpoints.filter_map(|endpoint| {
            let is_pod = text(endpoint, "targetRef.kind") == "Pod" && text(endpoint, "targetRef.namespace") == slice.namespace();
            Some(Endpoint { address: endpoint["addresses"][0].as_str()?, port, pod: is_pod.then(|| text(endpoint, "targetRef.name")) })
        }));
    }
    ready.shuffle(&mut rand::rng());
    ready
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    /// The Service's port is 80, and its pods listen on 8080.
    #[test]
    fn a_service_port_resolves_to_its_target_port() {
        let service = json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}]}});
        let named = json!({"spec": {"ports": [{"name": "web", "port": 80}, {"name": "more", "port": 81}]}});
        assert_eq!(port_name(&service, 80).ok(), Some(""));
        assert_eq!(port_name(&service, 8080).ok(), None);
        assert_eq!(port_name(&named, 81).ok(), Some("more"));
        let metadata = json!({"name": "a", "namespace": "default"});
        let pod = |namespace| json!({"kind": "Pod", "namespace": namespace, "name": "p"});
        let slices = [
            json!({"metadata": metadata, "endpoints": [{"addresses": ["10.0.0.1"], "conditions": {"ready": false}}], "ports": [{"port": 1}]}),
            json!({"metadata": metadata, "endpoints": [{"addresses": ["10.0.0.2"], "targetRef": pod("default")}], "ports": [{"port": 8080}]}),
            json!({"metadata": metadata, "endpoints": [{"addresses": ["10.0.0.3"], "targetRef": pod("other")}], "ports": [{"name": "more", "port": 8081}]}),
        ]
        .map(|slice| Arc::new(Object::unstored(slice).unwrap()));
        assert_eq!(ready_endpoints(&slices, ""), [Endpoint { address: "10.0.0.2", port: 8080, pod: Some("p") }]);
        assert_eq!(ready_endpoints(&slices, "more"), [Endpoint { address: "10.0.0.3", port: 8081, pod: None }]);
        assert_eq!(ready_endpoints(&slices, "web"), []);
    }
}
