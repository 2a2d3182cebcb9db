//! The cluster IPs and ports of all Services, for the environment of containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use kube::api::ObjectMeta;
use kube::runtime::watcher::{Config, Event};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::checkpoints::Checkpoints;
use crate::pod::env;

const CHECKPOINTS: &str = "services";
const API_SERVER_NAMESPACE: &str = "default";
const API_SERVER_NAME: &str = "kubernetes";

/// What the variables need of a Service.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Address {
    ip: String,
    /// Name, protocol and number.
    ports: Vec<(Option<String>, Option<String>, i32)>,
}

impl Address {
    fn of(spec: ServiceSpec) -> Option<Self> {
        let ip = spec.cluster_ip.filter(|ip| !ip.is_empty() && ip != "None")?;
        Some(Self { ip, ports: spec.ports.into_iter().flatten().map(|port| (port.name, port.protocol, port.port)).collect() })
    }

    fn to_service(&self, namespace: &str, name: &str) -> Service {
        let ports = self.ports.iter().cloned().map(|(name, protocol, port)| ServicePort { name, protocol, port, ..Default::default() });
        Service {
            metadata: ObjectMeta { namespace: Some(namespace.into()), name: Some(name.into()), ..Default::default() },
            spec: Some(ServiceSpec { cluster_ip: Some(self.ip.clone()), ports: Some(ports.collect()), ..Default::default() }),
            status: None,
        }
    }
}

/// By namespace and name.
type Table = BTreeMap<String, BTreeMap<String, Address>>;

/// Sets or removes a Service. Returns its namespace if that has changed the table.
fn apply(table: &mut Table, service: Service, exists: bool) -> Option<String> {
    let (namespace, name) = (service.metadata.namespace?, service.metadata.name?);
    let services = table.entry(namespace.clone()).or_default();
    let address = service.spec.filter(|_| exists).and_then(Address::of);
    let previous = match address.clone() {
        Some(address) => services.insert(name, address),
        None => services.remove(&name),
    };
    if services.is_empty() {
        table.remove(&namespace);
    }
    (previous != address).then_some(namespace)
}

/// The Services as last seen.
#[derive(Debug)]
pub(super) struct Services {
    table: Arc<Mutex<Table>>,
    listed: CancellationToken,
}

impl Services {
    /// Starts with what the previous kubelet knew.
    pub fn restore(checkpoints: &Checkpoints) -> Self {
        let table: Table = checkpoints.load::<(String, BTreeMap<String, Address>)>(CHECKPOINTS).into_iter().collect();
        Self { table: Arc::new(Mutex::new(table)), listed: CancellationToken::new() }
    }

    #[cfg(test)]
    pub fn mark_listed(&self) {
        self.listed.cancel();
    }

    /// Waits until the API has listed the Services.
    pub async fn listed(&self) {
        self.listed.cancelled().await;
    }

    /// Whether the API server's own Service is known.
    pub fn has_api_server(&self) -> bool {
        self.table.lock().get(API_SERVER_NAMESPACE).is_some_and(|services| services.contains_key(API_SERVER_NAME))
    }

    /// The variables for a pod in `namespace`.
    pub fn variables(&self, namespace: &str, links: bool) -> Vec<(String, String)> {
        let table = self.table.lock();
        let api_server = table.get(API_SERVER_NAMESPACE).and_then(|services| services.get(API_SERVER_NAME));
        let api_server = api_server.map(|address| address.to_service(API_SERVER_NAMESPACE, API_SERVER_NAME));
        let linked = table.get(namespace).filter(|_| links).into_iter().flatten();
        let services: Vec<Service> =
            api_server.into_iter().chain(linked.map(|(name, address)| address.to_service(namespace, name))).collect();
        drop(table);
        env::service_variables(services.iter(), namespace, links)
    }

    /// Follows the API until cancelled.
    pub async fn watch(&self, client: kube::Client, checkpoints: &Checkpoints, stop: CancellationToken) {
        let mut listing = Table::new();
        let handle = move |event| self.handle(event, &mut listing, checkpoints);
        tricorn_client::reflect(kube::Api::<Service>::all(client), Config::default(), stop, handle).await;
    }

    fn handle(&self, event: Event<Service>, listing: &mut Table, checkpoints: &Checkpoints) {
        let changed: Vec<String> = match event {
            Event::Init => return listing.clear(),
            Event::InitApply(service) => return drop(apply(listing, service, true)),
            Event::InitDone => {
                let mut table = self.table.lock();
                let old = std::mem::replace(&mut *table, std::mem::take(listing));
                self.listed.cancel();
                old.keys().chain(table.keys()).filter(|namespace| old.get(*namespace) != table.get(*namespace)).cloned().collect()
            }
            Event::Apply(service) => Vec::from_iter(apply(&mut self.table.lock(), service, true)),
            Event::Delete(service) => Vec::from_iter(apply(&mut self.table.lock(), service, false)),
        };
        for namespace in changed {
            let (table, key) = (self.table.clone(), namespace.clone());
            checkpoints.save_with(CHECKPOINTS, &key, move || serde_json::to_vec(&table.lock().get_key_value(&namespace)?).ok());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(namespace: &str, name: &str, ip: &str) -> Service {
        let service = json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"clusterIP": ip, "ports": [{"port": 443}]}});
        serde_json::from_value(service).unwrap()
    }

    #[test]
    fn a_restarted_kubelet_has_the_variables_of_the_services_that_were_left() {
        let root = tempfile::tempdir().unwrap();
        let checkpoints = Checkpoints::new(root.path().into());
        let (services, mut listing) = (Services::restore(&checkpoints), Table::new());
        assert!(!services.has_api_server());
        for event in [
            Event::InitApply(service("default", "kubernetes", "10.43.0.1")),
            Event::InitApply(service("gone", "old", "10.43.0.2")),
            Event::InitDone,
            Event::Apply(service("shop", "db", "10.43.0.3")),
            Event::Apply(service("shop", "headless", "None")),
            Event::Delete(service("gone", "old", "10.43.0.2")),
        ] {
            services.handle(event, &mut listing, &checkpoints);
            checkpoints.flush();
        }
        let restored = Services::restore(&checkpoints);
        let hosts = |namespace, links| -> Vec<String> {
            restored.variables(namespace, links).into_iter().filter(|(name, _)| name.ends_with("_HOST")).map(|(_, ip)| ip).collect()
        };
        assert_eq!(hosts("shop", true), ["10.43.0.3", "10.43.0.1"]);
        assert_eq!(hosts("shop", false), ["10.43.0.1"]);
        assert_eq!(hosts("gone", true), ["10.43.0.1"]);
    }
}
