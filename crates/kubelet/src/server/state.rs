//! The state that every request handler gets, and lookups in the runtime that several of them share.

use std::collections::HashMap;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use crate::context::Context;
use crate::error::Result;
use crate::pod::labels;
use crate::pod_manager::Pods;

#[derive(Clone)]
pub(super) struct ServerState {
    pub context: Arc<Context>,
    pub pods: Pods,
    /// Ends upgraded connections when the kubelet stops.
    pub stop: CancellationToken,
}

impl ServerState {
    /// The instances of a pod's container, newest first.
    pub async fn container_instances(&self, pod_uid: &str, name: &str) -> Result<Vec<cri::Container>> {
        let label_selector = HashMap::from([(labels::POD_UID.into(), pod_uid.into()), (labels::CONTAINER_NAME.into(), name.into())]);
        let request = cri::ListContainersRequest { filter: Some(cri::ContainerFilter { label_selector, ..Default::default() }) };
        let mut found = self.context.cri.list_containers(pod_uid, request).await?.containers;
        found.sort_by_key(|container| std::cmp::Reverse(container.created_at));
        Ok(found)
    }

    /// The ID of the pod's newest ready sandbox.
    pub async fn ready_sandbox(&self, pod_uid: &str) -> Result<Option<String>> {
        let filter = cri::PodSandboxFilter {
            state: Some(cri::PodSandboxStateValue { state: cri::PodSandboxState::SandboxReady as i32 }),
            label_selector: HashMap::from([(labels::POD_UID.into(), pod_uid.into())]),
            ..Default::default()
        };
        let found = self.context.cri.list_pod_sandbox(pod_uid, cri::ListPodSandboxRequest { filter: Some(filter) }).await?.items;
        Ok(found.into_iter().max_by_key(|sandbox| sandbox.created_at).map(|sandbox| sandbox.id))
    }
}
