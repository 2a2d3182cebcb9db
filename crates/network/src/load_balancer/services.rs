//! Finds the pool addresses that this node may announce.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use tokio::sync::Notify;
use tricorn_client::load_balancers::{Assignment, by_service, is_excluded, is_local, is_ready, nodes_with_endpoints, service_of};
use tricorn_client::{Change, Index, Informer, Key, Subscription};
use tricorn_meta::IpFamily;

/// The index value of the Services that have pool addresses.
const POOLED: &str = "pooled";

/// The informers, as far as they concern pool addresses.
#[derive(Clone)]
pub(super) struct Services {
    node_name: String,
    services: Index<Service>,
    slices: Index<EndpointSlice>,
    nodes: Informer<Node>,
}

impl Services {
    pub(super) fn new(node_name: &str, services: &Informer<Service>, slices: &Informer<EndpointSlice>, nodes: &Informer<Node>) -> Self {
        let services = services.index(|service: &Service| is_pooled(service).then(|| POOLED.to_owned()).into_iter().collect());
        Self { node_name: node_name.to_owned(), services, slices: slices.index(by_service), nodes: nodes.clone() }
    }

    /// Notifies `changed` whenever [`Services::wanted`] may have changed, until the result is dropped.
    pub(super) fn subscribe(&self, changed: &Arc<Notify>) -> [Subscription; 3] {
        let (services, node_name) = (self.services.informer().clone(), self.node_name.clone());
        let needs_endpoints = move |key: Key| services.get(&key).is_some_and(|service| is_local(&service) && is_pooled(&service));
        [
            self.services.informer().subscribe(notify_if(changed, is_pooled)),
            self.slices.informer().subscribe(notify_if(changed, move |slice| service_of(slice).is_some_and(&needs_endpoints))),
            self.nodes.subscribe(notify_if(changed, move |node: &Node| node.name_any() == node_name)),
        ]
    }

    /// The addresses, each with its Service. `None` until the informers have synced.
    pub(super) fn wanted(&self) -> Option<BTreeMap<IpAddr, Arc<Service>>> {
        if !(self.services.informer().is_synced() && self.slices.informer().is_synced() && self.nodes.is_synced()) {
            return None;
        }
        let mut wanted = BTreeMap::new();
        if self.nodes.named(&self.node_name).is_none_or(|node| is_excluded(&node)) {
            return Some(wanted);
        }
        for service in self.services.get(POOLED) {
            let slices = is_local(&service).then(|| self.slices.get(&Key::of(service.as_ref()).to_string()));
            for &address in Assignment::of(&service).iter().flat_map(Assignment::addresses) {
                if slices
                    .as_ref()
                    .is_none_or(|slices| nodes_with_endpoints(slices, IpFamily::of(address)).contains(self.node_name.as_str()))
                {
                    wanted.insert(address, service.clone());
                }
            }
        }
        Some(wanted)
    }

    pub(super) fn is_node_ready(&self) -> bool {
        self.nodes.named(&self.node_name).is_some_and(|node| is_ready(&node))
    }
}

fn is_pooled(service: &Service) -> bool {
    matches!(Assignment::of(service), Some(Assignment::Pool(_)))
}

fn notify_if<K, F: Fn(&K) -> bool>(changed: &Arc<Notify>, matters: F) -> impl Fn(&Change<K>) + use<K, F> {
    let changed = changed.clone();
    move |change| {
        if matters(change.latest()) || change.old().is_some_and(|old| matters(old)) {
            changed.notify_one();
        }
    }
}
