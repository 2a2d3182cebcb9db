//! Attaches the pod's sandbox to the node's network, so that its NetworkPolicies are in force before a container starts.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tricorn_client::EventKind::Warning;
use tricorn_proto::cri;

use super::Worker;
use crate::error::{Error, Result};
use crate::pod::spec;

/// The worker handles no probe result and no deletion while it waits.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// What the node's network was last told about the pod.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Attachment {
    /// Nothing. It may know the pod by the addresses in its status.
    #[default]
    Unknown,
    /// The pod has no running sandbox.
    Detached,
    /// The rules of the sandbox with this ID are in force.
    Attached(String),
}

impl Worker {
    /// Tells the network about a new or stopped sandbox. After an error, no container may start.
    pub(super) async fn sync_network(&mut self, pod: &Pod) -> Result<()> {
        let addresses: Vec<IpAddr> = self.observed.addresses().iter().filter_map(|address| address.parse().ok()).collect();
        let sandbox = self.observed.sandbox().filter(|_| !addresses.is_empty() && !spec::host_network(pod));
        let Some(id) = sandbox.map(|sandbox| sandbox.id.clone()) else {
            self.detach(pod);
            return Ok(());
        };
        // The labels of an orphaned pod are unknown, and with them its policies. It starts no container.
        if pod.spec.is_none() || matches!(&self.attachment, Attachment::Attached(attached) if *attached == id) {
            return Ok(());
        }
        let netns = self.network_namespace(&id).await?;
        // Until it is attached, the network may know the pod although the call below fails.
        self.attachment = Attachment::Unknown;
        let attached = tokio::time::timeout(ATTACH_TIMEOUT, self.context.network.attach(pod, &addresses, netns.as_deref())).await;
        if let Err(cause) = attached.unwrap_or_else(|_| Err(format!("timed out after {} s", ATTACH_TIMEOUT.as_secs()))) {
            let message = format!("failed to put the pod's NetworkPolicies in force: {cause}");
            self.context.recorder.event_about(spec::reference(pod, None), Warning, "NetworkNotReady", message.clone());
            return Err(Error::Invalid(message));
        }
        self.attachment = Attachment::Attached(id);
        Ok(())
    }

    pub(super) fn detach(&mut self, pod: &Pod) {
        if std::mem::replace(&mut self.attachment, Attachment::Detached) != Attachment::Detached {
            self.context.network.detach(spec::uid(pod));
        }
    }

    /// The network namespace of a sandbox, if the runtime reveals the sandbox's process.
    async fn network_namespace(&self, id: &str) -> Result<Option<PathBuf>> {
        let request = cri::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: true };
        let status = self.context.cri.pod_sandbox_status(id, request).await?;
        let info = status.info.get("info").and_then(|text| serde_json::from_str::<serde_json::Value>(text).ok());
        Ok(info.and_then(|info| info["pid"].as_u64()).filter(|pid| *pid > 0).map(|pid| format!("/proc/{pid}/ns/net").into()))
    }
}
