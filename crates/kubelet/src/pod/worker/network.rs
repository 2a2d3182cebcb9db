//! Attaches the pod's sandbox to the node's network, so that its NetworkPolicies are in force before a container starts.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;
use tricorn_client::EventKind::Warning;
use tricorn_proto::cri;

use super::task::Task;
use super::{RETRY_DELAY, Worker};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::pod::spec;

const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// What the node's network was last told about the pod.
#[derive(Default)]
pub(super) enum Attachment {
    /// Nothing. It may know the pod by the addresses in its status.
    #[default]
    Unknown,
    /// The pod has no running sandbox.
    Detached,
    /// It is being told about the sandbox with this ID.
    Attaching(String, Task<Result<()>>),
    /// The rules of the sandbox with this ID are in force.
    Attached(String),
    /// An attempt failed, and the next is due at this time.
    Failed(Instant),
}

impl Attachment {
    pub(super) fn retry_at(&self) -> Option<Instant> {
        if let Self::Failed(at) = self { Some(*at) } else { None }
    }
}

impl Worker {
    /// Tells the network about a new or stopped sandbox.
    pub(super) async fn sync_network(&mut self) {
        let addresses: Vec<IpAddr> = self.observed.addresses().iter().filter_map(|address| address.parse().ok()).collect();
        let sandbox = self.observed.sandbox().filter(|_| !addresses.is_empty() && !spec::host_network(&self.pod));
        let Some(id) = sandbox.map(|sandbox| sandbox.id.clone()) else {
            return self.detach().await;
        };
        // The labels of an orphaned pod are unknown, and with them its policies. It starts no container.
        if self.pod.spec.is_none() || matches!(&self.attachment, Attachment::Attached(attached) if *attached == id) {
            return;
        }
        // The end of the failed attempt wakes the worker too.
        if self.attachment.retry_at().is_some_and(|at| Instant::now() < at) {
            return;
        }
        let mut task = match std::mem::take(&mut self.attachment) {
            Attachment::Attaching(attaching, task) if attaching == id => task,
            _ => {
                let (context, pod, id) = (self.context.clone(), self.pod.clone(), id.clone());
                Task::spawn(&self.shared, async move { attach(&context, &pod, &id, &addresses).await })
            }
        };
        let is_awaited = !self.is_network_ready();
        let result = if is_awaited { task.result().await } else { task.try_result().await };
        match result {
            None => self.attachment = Attachment::Attaching(id, task),
            Some(Ok(())) => (self.attachment, self.warned_attach) = (Attachment::Attached(id), false),
            Some(Err(error)) => {
                if is_awaited {
                    self.event(None, Warning, "NetworkNotReady", error.to_string());
                }
                if !std::mem::replace(&mut self.warned_attach, true) {
                    tracing::warn!(pod = spec::display(&self.pod), %error, "failed to attach a pod to the network; retrying");
                }
                self.attachment = Attachment::Failed(Instant::now() + RETRY_DELAY);
            }
        }
    }

    /// Whether containers may start in the sandbox. If it has had one before, its rules are in force, since they outlive the agent.
    pub(super) fn is_network_ready(&self) -> bool {
        let Some(sandbox) = self.observed.sandbox() else { return false };
        spec::host_network(&self.pod)
            || matches!(&self.attachment, Attachment::Attached(attached) if *attached == sandbox.id)
            || self.observed.containers.iter().any(|instance| instance.sandbox == sandbox.id)
    }

    async fn detach(&mut self) {
        match std::mem::replace(&mut self.attachment, Attachment::Detached) {
            Attachment::Detached => return,
            Attachment::Attaching(_, task) => task.cancel().await,
            Attachment::Unknown | Attachment::Attached(_) | Attachment::Failed(_) => {}
        }
        self.context.network.detach(spec::uid(&self.pod));
    }
}

async fn attach(context: &Context, pod: &Pod, sandbox: &str, addresses: &[IpAddr]) -> Result<()> {
    let netns = network_namespace(context, sandbox).await?;
    let attached = tokio::time::timeout(ATTACH_TIMEOUT, context.network.attach(pod, addresses, netns.as_deref())).await;
    let attached = attached.unwrap_or_else(|_| Err(format!("timed out after {} s", ATTACH_TIMEOUT.as_secs())));
    attached.map_err(|cause| Error::Invalid(format!("failed to put the pod's NetworkPolicies in force: {cause}")))
}

/// The network namespace of a sandbox, if the runtime reveals the sandbox's process.
async fn network_namespace(context: &Context, id: &str) -> Result<Option<PathBuf>> {
    let request = cri::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: true };
    let status = context.cri.pod_sandbox_status(id, request).await?;
    let info = status.info.get("info").and_then(|text| serde_json::from_str::<serde_json::Value>(text).ok());
    Ok(info.and_then(|info| info["pid"].as_u64()).filter(|pid| *pid > 0).map(|pid| format!("/proc/{pid}/ns/net").into()))
}
