//! Starts and deletes the benchmark's pods.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::api::{Api, DeleteParams, ListParams, PostParams, WatchEvent, WatchParams};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::Cluster;

/// How long pods may take to start or to go. A watch ends after 290 s.
const TIMEOUT: Duration = Duration::from_secs(280);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The pods of the namespace `default`.
pub(super) struct Pods {
    api: Api<Pod>,
    node_name: String,
    image: String,
}

impl Pods {
    /// Waits until pods can be created.
    pub async fn new(client: &kube::Client, cluster: &Cluster) -> Result<Self> {
        let accounts = Api::<ServiceAccount>::default_namespaced(client.clone());
        poll("the default service account", async || Ok(accounts.get_opt("default").await?.is_some())).await?;
        Ok(Self { api: Api::default_namespaced(client.clone()), node_name: cluster.node_name.clone(), image: cluster.image.clone() })
    }

    /// Creates `count` bound pods at once, and returns the time until all are Ready.
    pub async fn start(&self, count: u8, has_probes: bool) -> Result<Duration> {
        let probe = has_probes.then(|| json!({"httpGet": {"path": "/hostname", "port": 80}, "timeoutSeconds": 5}));
        let container = json!({
            "name": "web", "image": self.image, "command": ["sh", "-c", "trap 'exit 0' TERM; httpd -f -h /etc & wait"],
            "readinessProbe": probe, "livenessProbe": probe,
        });
        let pod = json!({"metadata": {"generateName": "bench-"}, "spec": {"nodeName": self.node_name, "containers": [container]}});
        let (pod, options) = (serde_json::from_value(pod)?, PostParams::default());
        let mut events = self.api.watch(&WatchParams::default(), "").await.context("watch pods")?.boxed();
        let started = Instant::now();
        futures::future::try_join_all((0..count).map(|_| self.api.create(&options, &pod))).await.context("create a pod")?;
        let mut ready = HashSet::new();
        while ready.len() < count.into() {
            let event = tokio::time::timeout_at(started + TIMEOUT, events.try_next()).await;
            let event = event.with_context(|| format!("only {} of {count} pods became Ready", ready.len()))?;
            let WatchEvent::Modified(Pod { metadata, status: Some(status), .. }) = event?.context("the watch of pods ended")? else {
                continue;
            };
            if status.phase.as_deref() == Some("Failed") {
                bail!("a pod failed: {}", status.message.unwrap_or_default());
            }
            if status.conditions.iter().flatten().any(|condition| condition.type_ == "Ready" && condition.status == "True") {
                ready.insert(metadata.name);
            }
        }
        Ok(started.elapsed())
    }

    /// Deletes all pods, and waits until they are gone.
    pub async fn delete_all(&self) -> Result<()> {
        self.api.delete_collection(&DeleteParams::default(), &ListParams::default()).await.context("delete the pods")?;
        poll("the pods to go", async || Ok(self.api.list_metadata(&ListParams::default().limit(1)).await?.items.is_empty())).await
    }
}

/// Waits until `is_done`.
pub(super) async fn poll(what: &str, mut is_done: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let waiting = async {
        while !is_done().await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(TIMEOUT, waiting).await.with_context(|| format!("wait for {what}"))?
}
