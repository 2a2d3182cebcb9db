//! Where the kubelet's pods and Services come from: the API, a directory of static pods, and checkpoints while no server answers.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use crate::config::KubeletConfig;
use crate::context::Context;
use crate::error::Result;

/// The state of the sources that other parts read.
#[derive(Debug)]
pub struct Sources {
    /// Cancelled once all pods are known.
    synced: CancellationToken,
}

impl Sources {
    /// Reads the checkpoints, if there are any.
    pub fn new(_config: &KubeletConfig) -> Result<Self> {
        Ok(Self { synced: CancellationToken::new() })
    }

    /// Whether the API has listed the node's pods, the static pods have been read, and each has its worker in [`Context::pods`]. Before
    /// that, nothing on the node may be taken for an orphan.
    pub fn is_synced(&self) -> bool {
        self.synced.is_cancelled()
    }

    /// Waits until [`Self::is_synced`], which is never while no server answers.
    pub async fn synced(&self) {
        self.synced.cancelled().await;
    }

    /// Whether the pod is known only from a checkpoint. It may have been deleted since, so it must not get a new sandbox.
    pub fn is_unconfirmed(&self, _pod: &Pod) -> bool {
        false // SKELETON
    }

    /// Removes the checkpoint of a pod that the kubelet stops for good, so that a restarted kubelet does not start it again.
    pub fn discard_checkpoint(&self, _pod_uid: &str) {} // SKELETON

    /// Declares that all pods are known.
    pub(crate) fn mark_synced(&self) {
        self.synced.cancel();
    }

    /// The UID of the API object that gets the pod's status: its own, or that of a static pod's mirror pod once there is one.
    pub fn api_uid(&self, pod: &Pod) -> Option<String> {
        pod.metadata.uid.clone() // SKELETON
    }

    /// The variables by which a pod's containers find Services. It waits until the Services are known, except for a static pod.
    pub async fn service_variables(&self, _pod: &Pod) -> Result<Vec<(String, String)>, String> {
        Ok(Default::default()) // SKELETON
    }
}

/// Whether the pod comes from a file.
pub fn is_static(pod: &Pod) -> bool {
    let annotation = |key: &str| pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(key));
    annotation("kubernetes.io/config.source").is_some_and(|source| source == "file")
        && annotation("kubernetes.io/config.hash") == pod.metadata.uid.as_ref()
}

/// Runs the watches other than that of pods, until cancelled.
pub async fn run(_context: Arc<Context>, _stop: CancellationToken) {}
