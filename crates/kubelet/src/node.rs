//! Registers the Node and updates its status.

pub mod info;
pub mod lease;
pub mod status;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tricorn_client::EventKind::Normal;
use tricorn_proto::cri;

use crate::context::Context;
use crate::error::{Error, Result};

const SYNC_INTERVAL: Duration = Duration::from_secs(10);
/// The interval while the node is not ready.
const FAST_SYNC_INTERVAL: Duration = Duration::from_millis(300);
const RETRY_DELAY: Duration = Duration::from_millis(900);
/// An unchanged status is written again after this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(300);

/// Keeps the Node object registered and its status current, until cancelled.
pub async fn run(context: Arc<Context>, stop: CancellationToken) {
    let mut syncer = NodeSyncer { context, started: tokio::time::Instant::now(), registered: false, written: None, ready: false };
    let mut warned = false;
    loop {
        let pause = match syncer.sync().await {
            Ok(()) => {
                if std::mem::take(&mut warned) {
                    tracing::info!("the Node object is in sync again");
                }
                if syncer.ready { SYNC_INTERVAL } else { FAST_SYNC_INTERVAL }
            }
            Err(error) => {
                if error.is_api_unavailable() || std::mem::replace(&mut warned, true) {
                    tracing::debug!(%error, "failed to sync the Node object; retrying");
                } else {
                    tracing::warn!(%error, "failed to sync the Node object; retrying");
                }
                RETRY_DELAY
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

struct NodeSyncer {
    context: Arc<Context>,
    started: tokio::time::Instant,
    registered: bool,
    written: Option<(tokio::time::Instant, Value)>,
    ready: bool,
}

impl NodeSyncer {
    fn api(&self) -> Api<Node> {
        Api::all(self.context.client.clone())
    }

    fn object(&self) -> String {
        format!("node {}", self.context.config.node_name)
    }

    async fn sync(&mut self) -> Result<()> {
        if !self.registered {
            self.register().await?;
            self.registered = true;
        }
        let name = self.context.config.node_name.clone();
        let node = match self.api().get_opt(&name).await.map_err(Error::api("get", self.object()))? {
            Some(node) => node,
            None => {
                self.registered = false;
                self.written = None;
                return Ok(());
            }
        };
        let pod_cidr =
            node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_ref()?.parse().ok()).filter(|_| self.context.config.uses_pod_cidr);
        if pod_cidr.is_some() {
            self.context.pod_cidr.send_if_modified(|known| std::mem::replace(known, pod_cidr) != pod_cidr);
        }
        self.update_status(&node).await
    }

    async fn register(&self) -> Result<()> {
        let config = &self.context.config;
        let labels = info::labels(config);
        match self.api().get_opt(&config.node_name).await.map_err(Error::api("get", self.object()))? {
            Some(_) => {
                let patch = json!({"metadata": {"labels": labels}});
                let patched = self.api().patch(&config.node_name, &PatchParams::default(), &Patch::Merge(patch)).await;
                patched.map(drop).map_err(Error::api("label", self.object()))
            }
            None if !config.register => {
                Err(Error::Invalid(format!("{} does not exist yet, and this kubelet does not register it", self.object())))
            }
            None => {
                let node = json!({
                    "apiVersion": "v1", "kind": "Node",
                    "metadata": {"name": config.node_name, "labels": labels},
                    "spec": {"taints": config.taints},
                    "status": status::build(&self.context, &status::Observed::default(), Timestamp::now(), None),
                });
                let node: Node =
                    serde_json::from_value(node).map_err(|error| Error::Invalid(format!("encode {}: {error}", self.object())))?;
                match self.api().create(&PostParams::default(), &node).await {
                    Ok(node) => {
                        self.context.recorder.event(&node, Normal, "Starting", "Starting kubelet.");
                        Ok(())
                    }
                    Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
                    Err(error) => Err(Error::api("create", self.object())(error)),
                }
            }
        }
    }

    async fn update_status(&mut self, node: &Node) -> Result<()> {
        let mut observed = self.observe().await;
        // The runtime may still use the pod CIDR of an earlier Node of this name, which may now belong to another node.
        if self.context.config.uses_pod_cidr && node.spec.as_ref().is_none_or(|spec| spec.pod_cidr.is_none()) {
            observed.not_ready.get_or_insert_with(|| "the node has no pod range yet".into());
        }
        // The network's reason comes first: the runtime only knows that the CNI configuration is missing.
        let network = status::network_problem(self.context.network.status(), node.status.as_ref(), self.started.elapsed());
        observed.not_ready = network.or(observed.not_ready);
        let was_ready = std::mem::replace(&mut self.ready, observed.not_ready.is_none());
        let desired = status::build(&self.context, &observed, Timestamp::now(), node.status.as_ref());
        let stripped = status::without_times(&desired);
        if let Some((at, before)) = &self.written
            && *before == stripped
            && at.elapsed() < REPORT_INTERVAL
            && status::has_conditions(node.status.as_ref(), &desired)
        {
            return Ok(());
        }
        let name = &self.context.config.node_name;
        let mut patch = json!({"status": desired});
        // Addresses are merged by type, which would make one of a dual-stack node's two InternalIPs.
        patch["status"]["addresses"] = status::replace_addresses(&patch["status"], node.status.as_ref());
        let patched = self.api().patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)).await;
        let node = patched.map_err(Error::api("patch status of", self.object()))?;
        self.written = Some((tokio::time::Instant::now(), stripped));
        if self.ready && !was_ready {
            self.context.recorder.event(&node, Normal, "NodeReady", format!("Node {name} status is now: NodeReady"));
        }
        Ok(())
    }

    async fn observe(&self) -> status::Observed {
        let cri = &self.context.cri;
        let mut observed = status::Observed::default();
        match cri.status("the node", cri::StatusRequest { verbose: false }).await {
            Ok(response) => observed.not_ready = status::not_ready(&response.status.unwrap_or_default()),
            Err(error) => observed.not_ready = Some(format!("container runtime is down: {error}")),
        }
        if let Ok(version) = cri.version("containerd", cri::VersionRequest::default()).await {
            observed.runtime_version = format!("{}://{}", version.runtime_name, version.runtime_version);
        }
        if let Ok(images) = cri.list_images("the node", cri::ListImagesRequest::default()).await {
            observed.images = images.images;
        }
        observed
    }
}
