//! One view of ReplicaSets and ReplicationControllers.

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec, ReplicationController};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::framework::owners::controller_of;
use crate::framework::pod_control::Workload;
use crate::framework::pods;

/// The fields of the spec that both kinds have.
pub(crate) struct Spec<'a> {
    pub(super) replicas: Option<i32>,
    pub(super) min_ready_seconds: Option<i32>,
    pub(super) template: &'a PodTemplateSpec,
}

/// A kind that keeps a number of identical pods running.
pub(crate) trait Replicated: Workload {
    /// The name of its controller's queue.
    const QUEUE: &str;

    fn spec(&self) -> Option<Spec<'_>>;
    fn status(&self) -> ReplicaSetStatus;
    fn with_status(&self, status: ReplicaSetStatus) -> Self;

    /// `status` without the fields that this kind lacks.
    fn storable(&self, status: ReplicaSetStatus) -> ReplicaSetStatus {
        status
    }
}

/// A terminated or terminating orphan would never count as a replica, so it is not adopted.
fn is_owned_or_active(pod: &Pod) -> bool {
    controller_of(&pod.metadata).is_some() || pods::is_active(pod)
}

impl Workload for ReplicaSet {
    const COMPONENT: &str = "replicaset-controller";

    fn label_selector(&self) -> Option<LabelSelector> {
        Some(self.spec.selector.clone())
    }

    fn accepts(&self, pod: &Pod) -> bool {
        is_owned_or_active(pod)
    }
}

impl Replicated for ReplicaSet {
    const QUEUE: &str = "replicaset";

    fn spec(&self) -> Option<Spec<'_>> {
        let spec = &self.spec;
        Some(Spec { replicas: spec.replicas, min_ready_seconds: spec.min_ready_seconds, template: spec.template.as_ref()? })
    }

    fn status(&self) -> ReplicaSetStatus {
        self.status.clone().unwrap_or_default()
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Self {
        Self { status: Some(status), ..self.clone() }
    }
}

impl Workload for ReplicationController {
    const COMPONENT: &str = "replication-controller";

    fn label_selector(&self) -> Option<LabelSelector> {
        Some(LabelSelector { match_labels: self.spec.as_ref()?.selector.clone(), match_expressions: None })
    }

    fn accepts(&self, pod: &Pod) -> bool {
        is_owned_or_active(pod)
    }
}

impl Replicated for ReplicationController {
    const QUEUE: &str = "replicationmanager";

    fn spec(&self) -> Option<Spec<'_>> {
        let spec = self.spec.as_ref()?;
        Some(Spec { replicas: spec.replicas, min_ready_seconds: spec.min_ready_seconds, template: spec.template.as_ref()? })
    }

    fn status(&self) -> ReplicaSetStatus {
        convert_status(&self.status).unwrap_or_default()
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Self {
        Self { status: convert_status(&status), ..self.clone() }
    }

    fn storable(&self, status: ReplicaSetStatus) -> ReplicaSetStatus {
        ReplicaSetStatus { terminating_replicas: None, ..status }
    }
}

/// The two statuses have the same JSON, except that a ReplicationController has no `terminatingReplicas`.
fn convert_status<T: DeserializeOwned>(status: &impl Serialize) -> Option<T> {
    serde_json::to_value(status).and_then(serde_json::from_value).ok()
}
