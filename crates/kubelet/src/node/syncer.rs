//! Registers the Node, and writes its status when it differs from what the kubelet knows.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeSpec, NodeStatus, NodeSystemInfo};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;
use tricorn_client::EventKind::{Normal, Warning};

use super::observed::Observed;
use super::{conditions, info, status};
use crate::context::Context;
use crate::error::{Error, Result};

/// How often the Node is read from the API instead of the watch, which may hang after a network partition.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);
/// The interval while the node is not ready. The network does not say when it becomes so.
const FAST_SYNC_INTERVAL: Duration = Duration::from_millis(300);
const RETRY_DELAY: Duration = Duration::from_millis(900);
/// An unchanged status is written again after this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// The least time between two syncs, so that a burst of changes, or a fight with another writer, costs few writes.
const MIN_SYNC_GAP: Duration = Duration::from_millis(20);
/// How long a deleted Node stays away, so that `kubectl replace --force` can create it again first.
const REGISTER_AGAIN_DELAY: Duration = Duration::from_secs(5);
/// Tells the attach/detach controller that it attaches this node's volumes.
const CONTROLLER_MANAGED_ATTACH: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

pub(super) async fn run(context: &Context, mut runtime: watch::Receiver<Option<Observed>>) {
    let (mut syncer, mut watched, mut warned) = (Syncer::new(context), context.node.subscribe(), false);
    // Without the runtime's state, a restart of the agent would make the node not ready for a moment.
    let _ = runtime.wait_for(Option::is_some).await;
    loop {
        let observed = runtime.borrow_and_update().clone().unwrap_or_default();
        let node = watched.borrow_and_update().clone();
        let pause = match Box::pin(syncer.sync(node, &observed)).await {
            Ok(()) => {
                if std::mem::take(&mut warned) {
                    tracing::info!("the Node object is in sync again");
                }
                if syncer.is_ready { SYNC_INTERVAL } else { FAST_SYNC_INTERVAL }
            }
            Err(error) => {
                syncer.next_read = Instant::now();
                if matches!(&error, Error::Api { source, .. } if matches!(&**source, kube::Error::Api(status) if status.code == 409)) {
                    Duration::ZERO
                } else if error.is_api_unavailable() || std::mem::replace(&mut warned, true) {
                    tracing::debug!(%error, "failed to sync the Node object; retrying");
                    RETRY_DELAY
                } else {
                    tracing::warn!(%error, "failed to sync the Node object; retrying");
                    RETRY_DELAY
                }
            }
        };
        tokio::time::sleep(MIN_SYNC_GAP).await;
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = context.node_status_changed.notified() => {}
            Ok(()) = watched.changed() => {}
            Ok(()) = runtime.changed() => {}
        }
    }
}

/// A status that was written, and what the API made of it. They differ where the API drops an empty value.
struct Written {
    sent: NodeStatus,
    stored: NodeStatus,
    at: Instant,
}

struct Syncer<'a> {
    context: &'a Context,
    api: Api<Node>,
    info: NodeSystemInfo,
    started: Instant,
    next_read: Instant,
    /// The UID of the Node that has this kubelet's labels.
    labelled: Option<String>,
    written: Option<Written>,
    is_ready: bool,
    is_unschedulable: bool,
}

impl<'a> Syncer<'a> {
    fn new(context: &'a Context) -> Self {
        Self {
            context,
            api: Api::all(context.client.clone()),
            info: info::node_info(&context.config, &context.runtime),
            started: Instant::now(),
            next_read: Instant::now(),
            labelled: None,
            written: None,
            is_ready: false,
            is_unschedulable: false,
        }
    }

    fn name(&self) -> &'a str {
        &self.context.config.node_name
    }

    fn failed(&self, operation: &'static str) -> impl FnOnce(kube::Error) -> Error + use<> {
        Error::api(operation, format!("node {}", self.name()))
    }

    async fn sync(&mut self, watched: Option<Arc<Node>>, observed: &Observed) -> Result<()> {
        let node = match watched.filter(|node| Instant::now() < self.next_read && node.metadata.uid == self.labelled) {
            Some(node) => node,
            None => Arc::new(self.read_or_register(observed).await?),
        };
        let spec = node.spec.as_ref();
        let pod_cidr = spec.and_then(|spec| spec.pod_cidr.as_ref()?.parse().ok()).filter(|_| self.context.config.uses_pod_cidr);
        if pod_cidr.is_some() {
            self.context.pod_cidr.send_if_modified(|known| std::mem::replace(known, pod_cidr) != pod_cidr);
        }
        let is_unschedulable = spec.and_then(|spec| spec.unschedulable).unwrap_or_default();
        if std::mem::replace(&mut self.is_unschedulable, is_unschedulable) != is_unschedulable {
            self.record(&node, if is_unschedulable { "NodeNotSchedulable" } else { "NodeSchedulable" });
        }
        self.update_status(&node, observed).await
    }

    async fn read_or_register(&mut self, observed: &Observed) -> Result<Node> {
        let config = &self.context.config;
        let annotations = Some([(CONTROLLER_MANAGED_ATTACH.into(), "true".into())].into());
        let metadata = ObjectMeta { name: Some(self.name().into()), labels: Some(info::labels(config)), annotations, ..Default::default() };
        self.next_read = Instant::now() + SYNC_INTERVAL;
        let mut events = Vec::new();
        let mut found = self.api.get_opt(self.name()).await.map_err(self.failed("get"))?;
        if found.is_none() && self.labelled.take().is_some() {
            tokio::time::sleep(REGISTER_AGAIN_DELAY).await;
            found = self.api.get_opt(self.name()).await.map_err(self.failed("get"))?;
        }
        let node = match found {
            Some(node) if self.labelled.is_some() && node.metadata.uid == self.labelled => return Ok(node),
            Some(_) => {
                let patch = Patch::Merge(json!({"metadata": metadata}));
                self.api.patch(self.name(), &PatchParams::default(), &patch).await.map_err(self.failed("label"))?
            }
            None if config.register => {
                let spec = Some(NodeSpec { taints: Some(config.taints.clone()), ..Default::default() });
                let mut node = Node { metadata, spec, status: None };
                let mut status;
                (status, events) = self.desired(&node, observed);
                conditions::set_heartbeats(&mut status, &now());
                node.status = Some(status);
                self.api.create(&PostParams::default(), &node).await.map_err(self.failed("create"))?
            }
            None => return Err(Error::Invalid(format!("node {} does not exist yet, and this kubelet does not register it", self.name()))),
        };
        if std::mem::replace(&mut self.labelled, node.metadata.uid.clone()).is_none() {
            self.context.recorder.event(&node, Normal, "Starting", "Starting kubelet.");
        }
        events.iter().for_each(|reason| self.record(&node, reason));
        Ok(node)
    }

    /// The status that the Node should have, with the old heartbeats, and the reasons of the events for its changed conditions.
    fn desired(&mut self, node: &Node, observed: &Observed) -> (NodeStatus, Vec<String>) {
        let context = self.context;
        let mut status = node.status.clone().unwrap_or_default();
        // The runtime may still use the pod CIDR of an earlier Node of this name, which may now belong to another node.
        let lacks_range = context.config.uses_pod_cidr && node.spec.as_ref().is_none_or(|spec| spec.pod_cidr.is_none());
        // The network's reason comes before the runtime's, which only knows that the CNI configuration is missing.
        let not_ready = (context.shutdown.is_shutting_down().then(|| "node is shutting down".to_owned()))
            .or_else(|| conditions::network_problem(context.network.status(), &status, self.started.elapsed()))
            .or_else(|| observed.not_ready.clone())
            .or_else(|| lacks_range.then(|| "the node has no pod range yet".to_owned()));
        self.is_ready = not_ready.is_none();
        let events =
            conditions::update(status.conditions.get_or_insert_default(), context.eviction.pressure(), not_ready.as_deref(), &now());
        status::update(&mut status, context, observed);
        status.node_info = Some(self.info.clone());
        (status, events)
    }

    /// The write has the resource version of `node`, so it loses nothing that others have written since.
    async fn update_status(&mut self, node: &Node, observed: &Observed) -> Result<()> {
        let (mut sent, events) = self.desired(node, observed);
        let current = node.status.as_ref();
        if let Some(last) = self.written.as_ref().filter(|last| last.at.elapsed() < REPORT_INTERVAL)
            && (current == Some(&sent) || (current == Some(&last.stored) && sent == last.sent))
        {
            return Ok(());
        }
        conditions::set_heartbeats(&mut sent, &now());
        let update = Node { metadata: node.metadata.clone(), spec: node.spec.clone(), status: Some(sent) };
        let stored =
            self.api.replace_status(self.name(), &PostParams::default(), &update).await.map_err(self.failed("update status of"))?;
        if current.and_then(|old| old.node_info.as_ref()).is_some_and(|old| !old.boot_id.is_empty() && old.boot_id != self.info.boot_id) {
            let message = format!("Node {} has been rebooted, boot id: {}", self.name(), self.info.boot_id);
            self.context.recorder.event(node, Warning, "Rebooted", message);
        }
        events.iter().for_each(|reason| self.record(node, reason));
        self.written = update.status.zip(stored.status).map(|(sent, stored)| Written { sent, stored, at: Instant::now() });
        Ok(())
    }

    fn record(&self, node: &Node, reason: &str) {
        self.context.recorder.event(node, Normal, reason, format!("Node {} status is now: {reason}", self.name()));
    }
}

/// The time in whole seconds, as the API stores it.
fn now() -> Time {
    let now = Timestamp::now();
    Time(Timestamp::from_second(now.as_second()).unwrap_or(now))
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use serde_json::Value;

    use super::*;

    /// An API that has at most one Node, drops `status.features` from it, and records the methods of the writes.
    #[derive(Clone, Default)]
    struct FakeApi(Arc<Mutex<(Option<Value>, Vec<String>)>>);

    impl FakeApi {
        fn client(&self) -> kube::Client {
            let api = self.clone();
            let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
                let api = api.clone();
                async move {
                    let method = request.method().to_string();
                    let body = serde_json::from_slice::<Value>(&request.into_body().collect_bytes().await.unwrap());
                    let (node, writes) = &mut *api.0.lock();
                    if let Ok(mut body) = body {
                        body["metadata"]["uid"] = json!("uid");
                        body["status"].as_object_mut().unwrap().remove("features");
                        *node = Some(body);
                        writes.push(method);
                    }
                    let missing = json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404});
                    let body = kube::client::Body::from(node.as_ref().unwrap_or(&missing).to_string().into_bytes());
                    http::Response::builder().status(if node.is_some() { 200 } else { 404 }).body(body)
                }
            });
            tricorn_client::in_process(service, "default")
        }

        fn node(&self) -> Value {
            self.0.lock().0.clone().unwrap()
        }

        /// Syncs until nothing is left to do, and returns the writes.
        async fn sync(&self, syncer: &mut Syncer<'_>) -> Vec<String> {
            for _ in 0..3 {
                syncer.sync(None, &Observed::default()).await.unwrap();
            }
            std::mem::take(&mut self.0.lock().1)
        }
    }

    #[tokio::test]
    async fn the_node_is_registered_and_its_status_is_written_once_for_each_change() {
        let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
        let context = crate::testing::context(crate::testing::config(root.path()), api.client());
        let mut syncer = Syncer::new(&context);
        assert_eq!(api.sync(&mut syncer).await, ["POST", "PUT"]);
        let mut node = api.node();
        assert_eq!(node["metadata"]["annotations"][CONTROLLER_MANAGED_ATTACH], "true");
        assert_eq!(node["status"]["conditions"][3]["message"], "the node has no pod range yet");

        node["spec"]["podCIDR"] = json!("10.42.0.0/24");
        node["status"]["capacity"]["example.com/dongle"] = json!("2");
        node["status"]["volumesAttached"] = json!([{"name": "disk", "devicePath": ""}]);
        api.0.lock().0 = Some(node);
        assert_eq!(api.sync(&mut syncer).await, ["PUT"]);
        let status = &api.node()["status"];
        assert_eq!((&status["conditions"][3]["status"], &status["allocatable"]["example.com/dongle"]), (&json!("True"), &json!("2")));
        assert_eq!(status["volumesAttached"][0]["name"], "disk");
        assert_eq!(*context.pod_cidr.borrow(), "10.42.0.0/24".parse().ok());

        api.0.lock().0 = None;
        assert_eq!(api.sync(&mut syncer).await[0], "POST");
    }
}
