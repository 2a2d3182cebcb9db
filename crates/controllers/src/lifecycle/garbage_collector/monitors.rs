//! Feeds the graph from a watch of every resource that can be deleted, and follows discovery as resources come and go.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{self as core, Endpoints, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Resource;
use tokio::sync::Notify;
use tracing::{debug, info, warn};
use tricorn_client::{Change, Informer, MetadataInformer, Queue, RequestError, Subscription};

use super::Collector;
use super::graph::{AnyObject, Node, WorkItem};
use crate::framework::Context;
use crate::framework::discovery::{self, ServedResource};

/// How long to wait for the first lists. Starting without them is safe, but costs a request for each owner that is not cached.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between a change of a CustomResourceDefinition and discovery, which takes a moment to show it.
const DISCOVERY_DELAY: Duration = Duration::from_secs(1);
/// How often discovery is repeated. An aggregated API can change its resources at any time.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);

/// Whether objects of this resource are garbage collected. Events are not: there are many, and they expire.
pub(super) fn is_collected(found: &ServedResource) -> bool {
    let is_event = found.resource.plural == "events" && matches!(found.resource.group.as_str(), "" | "events.k8s.io");
    found.supports(&["list", "watch", "delete"]) && !is_event
}

struct Monitor {
    resource: Arc<ServedResource>,
    synced: Shared<BoxFuture<'static, ()>>,
    /// Keeps the watch running, if no other controller has one of this resource.
    _informer: Option<MetadataInformer>,
    subscription: Subscription,
}

/// The running watches. Dropping this ends them.
pub(super) struct Monitors {
    context: Context,
    collector: Arc<Collector>,
    queue: Queue<WorkItem>,
    /// By the resource's qualified name.
    running: HashMap<String, Monitor>,
    discovery_changed: Arc<Notify>,
}

impl Monitors {
    /// Starts the watches and waits for their first lists.
    pub(super) async fn start(context: Context, collector: Arc<Collector>, queue: Queue<WorkItem>) -> Result<Self, RequestError> {
        let mut this = Self { context, collector, queue, running: HashMap::new(), discovery_changed: Arc::default() };
        this.refresh().await?;
        let synced = async {
            for monitor in this.running.values().filter(|monitor| !monitor.resource.is_stale) {
                monitor.synced.clone().await;
            }
        };
        tokio::select! {
            () = synced => {}
            () = this.context.shutdown.cancelled() => {}
            () = this.context.clock.sleep(SYNC_TIMEOUT) => {
                let unsynced = this.running.iter().filter(|(_, monitor)| monitor.synced.clone().now_or_never().is_none());
                let resources = Vec::from_iter(unsynced.map(|(name, _)| name.as_str())).join(",");
                warn!(%resources, "timed out listing resources; starting garbage collection without them");
            }
        }
        Ok(this)
    }

    /// Repeats discovery whenever the served resources may have changed.
    pub(super) async fn follow_discovery(mut self) {
        let mut is_failing = false;
        loop {
            tokio::select! {
                () = self.discovery_changed.notified() => self.context.clock.sleep(DISCOVERY_DELAY).await,
                () = self.context.clock.sleep(DISCOVERY_INTERVAL) => {}
            }
            let result = self.refresh().await;
            match (&result, is_failing) {
                (Err(error), false) => warn!(%error, "garbage collector failed to discover resources; retrying"),
                (Err(error), true) => debug!(%error, "garbage collector failed to discover resources; retrying"),
                (Ok(()), true) => info!("garbage collector discovery recovered"),
                (Ok(()), false) => {}
            }
            is_failing = result.is_err();
        }
    }

    /// Starts and stops watches to match discovery. While the resources of a group are unknown, no resource is treated as removed.
    async fn refresh(&mut self) -> Result<(), RequestError> {
        let (resources, is_complete) = discovery::resources(&self.collector.client).await?;
        let served: HashMap<String, Arc<ServedResource>> = resources.into_iter().map(|found| (found.label(), Arc::new(found))).collect();
        {
            let mut by_kind = self.collector.resources.write();
            if is_complete {
                by_kind.clear();
            }
            by_kind.extend(served.values().map(|found| ((found.resource.group.clone(), found.resource.kind.clone()), found.clone())));
        }
        let outdated = self.running.extract_if(|name, monitor| match served.get(name) {
            Some(found) => (&found.resource, found.namespaced) != (&monitor.resource.resource, monitor.resource.namespaced),
            None => is_complete,
        });
        for (_, Monitor { resource, subscription, .. }) in outdated {
            drop(subscription);
            let work = self.collector.graph.lock().forget_resource(&resource);
            work.into_iter().for_each(|work| self.queue.add(work));
        }
        for (name, resource) in served {
            if is_collected(&resource) && !self.running.contains_key(&name) {
                let monitor = self.watch(resource);
                self.running.insert(name, monitor);
            }
        }
        Ok(())
    }

    /// Other controllers watch the kinds that are numerous or change often, so those need no second watch and no second copy.
    fn watch(&self, resource: Arc<ServedResource>) -> Monitor {
        let informers = &self.context.informers;
        match (resource.resource.api_version.as_str(), resource.resource.plural.as_str()) {
            ("v1", "pods") => self.subscribe(resource, informers.of::<Pod>()),
            ("v1", "nodes") => self.subscribe(resource, informers.of::<core::Node>()),
            ("v1", "services") => self.subscribe(resource, informers.of::<Service>()),
            ("v1", "endpoints") => self.subscribe(resource, informers.of::<Endpoints>()),
            ("v1", "persistentvolumeclaims") => self.subscribe(resource, informers.of::<PersistentVolumeClaim>()),
            ("apps/v1", "deployments") => self.subscribe(resource, informers.of::<Deployment>()),
            ("apps/v1", "replicasets") => self.subscribe(resource, informers.of::<ReplicaSet>()),
            ("batch/v1", "jobs") => self.subscribe(resource, informers.of::<Job>()),
            ("coordination.k8s.io/v1", "leases") => self.subscribe(resource, informers.of::<Lease>()),
            ("discovery.k8s.io/v1", "endpointslices") => self.subscribe(resource, informers.of::<EndpointSlice>()),
            _ => {
                let informer = informers.metadata(&resource.resource);
                let monitor = self.subscribe(resource, Informer::clone(&informer));
                Monitor { _informer: Some(informer), ..monitor }
            }
        }
    }

    fn subscribe<K: Resource + AnyObject + 'static>(&self, resource: Arc<ServedResource>, informer: Informer<K>) -> Monitor {
        let defines_resources = matches!(resource.resource.plural.as_str(), "customresourcedefinitions" | "apiservices");
        let discovery_changed = defines_resources.then(|| self.discovery_changed.clone());
        let (collector, queue, watched) = (self.collector.clone(), self.queue.clone(), resource.clone());
        let subscription = informer.subscribe(move |change| {
            let node = Node { resource: watched.clone(), object: change.latest().clone() };
            let work = match change {
                Change::Deleted(_) => collector.graph.lock().delete(node.uid()),
                Change::Added(_) | Change::Updated { .. } => collector.graph.lock().insert(node),
            };
            work.into_iter().for_each(|work| queue.add(work));
            if let Some(changed) = &discovery_changed {
                changed.notify_one();
            }
        });
        Monitor { resource, synced: async move { informer.synced().await }.boxed().shared(), _informer: None, subscription }
    }
}
