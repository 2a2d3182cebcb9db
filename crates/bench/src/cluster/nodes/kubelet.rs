//! The kubelets of all simulated nodes, fed by one pod watch. Only pods with an outstanding step take memory.
//!
//! Each step belongs to one version of a pod, and a status write has that version as its precondition. A late write therefore cannot undo a
//! newer one, and a conflict needs no retry: the watch delivers the newer version.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::Result;
use futures::StreamExt;
use http::{Method, StatusCode};
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use prost::Message;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::pod_status::{self, Step};
use super::{Fleet, Observer, PodEvent};
use crate::cluster::client::{JSON, RETRY_PAUSE, Refused, Request, STRATEGIC_PATCH};
use crate::cluster::resource::PODS;
use crate::cluster::wire::{self, Pod};

/// Writes to pods that are in flight at once.
const CONCURRENT_POD_REQUESTS: usize = 64;
/// A watch that is silent for this long is reopened, in case its server is paused or cut off.
const WATCH_SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause after a request was rejected.
const REJECTION_PAUSE: Duration = Duration::from_secs(1);
/// Hosts are numbered from here, in the range that RFC 2544 reserves for benchmarks.
const FIRST_HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Pods are numbered from here, within 100.64.0.0/10.
const FIRST_POD_ADDRESS: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 1);
const POD_ADDRESSES: u32 = (1 << 22) - 2;

/// Watches pods and acts on them, forever.
pub(super) async fn run(fleet: Arc<Fleet>, observer: Observer) {
    let selector = if fleet.config.dedicated { fleet.config.selector() } else { String::new() };
    let permits = Semaphore::new(CONCURRENT_POD_REQUESTS);
    let writer = Arc::new(PodWriter { fleet: fleet.clone(), outstanding: Mutex::default(), permits, addresses_used: AtomicU32::new(0) });
    let mut watcher = PodWatcher { selection: PODS.selection("", &selector), writer, observer, steps: JoinSet::new() };
    loop {
        // A resourceVersion that has expired is no error: it only calls for a new list.
        if let Err(error) = watcher.list_and_watch(&fleet).await
            && !matches!(error.downcast_ref(), Some(Refused(StatusCode::GONE)))
        {
            fleet.record(&error);
            sleep(REJECTION_PAUSE).await;
        }
        sleep(RETRY_PAUSE).await;
    }
}

struct PodWatcher {
    selection: String,
    writer: Arc<PodWriter>,
    observer: Observer,
    steps: JoinSet<()>,
}

impl PodWatcher {
    /// Returns when the pods have to be listed again.
    async fn list_and_watch(&mut self, fleet: &Fleet) -> Result<()> {
        let selection = self.selection.clone();
        (self.observer)(PodEvent::ListStarted);
        let apply = |raw| {
            self.applied(Pod::decode(raw)?);
            Ok(())
        };
        let mut version = fleet.client.list(&selection, apply).await?;
        (self.observer)(PodEvent::ListEnded);
        loop {
            match fleet.client.watch(&selection, &version).await {
                Ok(mut events) => {
                    while let Ok(Some(Ok(event))) = timeout(WATCH_SILENCE_TIMEOUT, events.next()).await {
                        if event.change == "ERROR" {
                            return Ok(());
                        }
                        let pod: Pod = wire::decode(&event.object.body)?;
                        version.clone_from(&pod.metadata.resource_version);
                        match event.change.as_str() {
                            "BOOKMARK" => {}
                            "DELETED" => self.deleted(&pod),
                            _ => self.applied(pod),
                        }
                    }
                }
                Err(error) => match error.downcast_ref() {
                    Some(Refused(status)) if status.is_client_error() && *status != StatusCode::TOO_MANY_REQUESTS => return Err(error),
                    _ => {}
                },
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn applied(&mut self, mut pod: Pod) {
        (self.observer)(PodEvent::Applied(&pod));
        while self.steps.try_join_next().is_some() {}
        let Some(node) = self.writer.fleet.config.node_number(&pod.spec.node_name) else { return };
        let mut outstanding = self.writer.outstanding.lock();
        let Some(step) = pod_status::next_step(&pod, Timestamp::now()) else {
            outstanding.remove(&pod.metadata.uid);
            return;
        };
        let version = &pod.metadata.resource_version;
        if outstanding.insert(pod.metadata.uid.clone(), version.clone()).as_ref() != Some(version) {
            // Many pods may wait for a permit, and these maps are most of their memory.
            pod.metadata.labels.clear();
            pod.metadata.annotations.clear();
            pod.spec.containers.iter_mut().for_each(|container| container.resources.requests.clear());
            self.steps.spawn(self.writer.clone().complete(Box::new(pod), node, step));
        }
    }

    fn deleted(&self, pod: &Pod) {
        (self.observer)(PodEvent::Deleted(pod));
        self.writer.outstanding.lock().remove(&pod.metadata.uid);
    }
}

struct PodWriter {
    fleet: Arc<Fleet>,
    /// The resourceVersion of each pod that has an outstanding step, by UID.
    outstanding: Mutex<HashMap<String, String>>,
    permits: Semaphore,
    addresses_used: AtomicU32,
}

impl PodWriter {
    /// Tries a step until it is done or the pod has changed.
    async fn complete(self: Arc<Self>, pod: Box<Pod>, node: usize, step: Step) {
        if let Step::Finish { after, .. } = step
            && !after.is_zero()
        {
            sleep(after).await;
        }
        let (uid, version) = (&pod.metadata.uid, &pod.metadata.resource_version);
        loop {
            self.fleet.wait_until_running(node).await;
            let permit = self.permits.acquire().await;
            if self.outstanding.lock().get(uid) != Some(version) {
                return;
            }
            match Box::pin(self.execute(&pod, node, step)).await {
                Ok(()) => break,
                Err(error) => self.fleet.record(&error),
            }
            drop(permit);
            sleep(REJECTION_PAUSE).await;
        }
        let mut outstanding = self.outstanding.lock();
        if outstanding.get(uid) == Some(version) {
            outstanding.remove(uid);
        }
    }

    async fn execute(&self, pod: &Pod, node: usize, step: Step) -> Result<()> {
        let (url, now) = (PODS.object(&pod.metadata.namespace, &pod.metadata.name), Timestamp::now());
        let report = |status| {
            let patch = json!({"metadata": {"resourceVersion": pod.metadata.resource_version}, "status": status});
            Request::json(Method::PATCH, format!("{url}/status"), STRATEGIC_PATCH, &patch)
        };
        let request = match step {
            Step::Start => {
                let host = Ipv4Addr::from_bits(FIRST_HOST_ADDRESS.to_bits() + u32::try_from(node)?);
                let offset = self.addresses_used.fetch_add(1, Ordering::Relaxed) % POD_ADDRESSES;
                report(pod_status::running(pod, host, Ipv4Addr::from_bits(FIRST_POD_ADDRESS.to_bits() + offset), now))
            }
            Step::Finish { fails, .. } => report(pod_status::finished(pod, fails, now)),
            Step::Delete => {
                let preconditions = json!({"uid": pod.metadata.uid});
                let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0, "preconditions": preconditions});
                Request::json(Method::DELETE, url.clone(), JSON, &options)
            }
        };
        let response = self.fleet.client.send(&request).await?;
        match response.status {
            StatusCode::NOT_FOUND | StatusCode::CONFLICT => Ok(()),
            _ => response.success(&request).map(drop),
        }
    }
}
