//! Reports a pod's status and its back-off events to the API.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::time::Instant;
use tricorn_client::EventKind::{Normal, Warning};

use super::Worker;
use crate::error::{Error, Result};
use crate::pod::plan::Plan;
use crate::pod::spec::{self, PodContainer};
use crate::pod::{image, status};

/// The minimum time before an overwritten status is written again. Without it, two kubelets with the same node name would overwrite each
/// other in a tight loop.
const MIN_REWRITE_INTERVAL: Duration = Duration::from_secs(10);

impl Worker {
    /// Patches the pod's status if it has changed, or if another writer has overwritten it.
    pub(super) async fn report_status(&mut self, pod: &Pod, pod_containers: &[PodContainer], plan: &Plan) -> Result<()> {
        let node_ips = self.context.config.node_ips();
        let current = status::status(status::Input {
            pod,
            pod_containers,
            observed: &self.observed,
            sync_state: &self.sync_state,
            waiting: &plan.waiting,
            node_ips: &node_ips,
            finished: plan.finished,
            now: Timestamp::now(),
        });
        // The node lifecycle controller also writes `Ready`, and a restore brings back an old status. Timestamps cannot reveal this, since
        // their resolution is one second.
        let is_unready = is_ready(&current) && !pod.status.as_ref().is_some_and(is_ready);
        let is_old = self.status_written_at.elapsed() >= MIN_REWRITE_INTERVAL
            && pod.status.as_ref().is_none_or(|known| !has_same_instances(known, &current));
        self.status_base_version.take_if(|version| pod.metadata.resource_version.as_ref() != Some(version));
        let is_overwritten = self.status_base_version.is_none() && (is_unready || is_old);
        if !is_overwritten && self.last_status.as_ref().is_some_and(|last_status| is_equivalent(last_status, &current)) {
            return Ok(());
        }
        let object = format!("status of pod {}", spec::display(pod));
        let fields = status::patch(&current, self.last_status.as_ref().or(pod.status.as_ref()));
        let fields = fields.map_err(|error| Error::Invalid(format!("encode {object}: {error}")))?;
        let patch = json!({"metadata": {"uid": spec::uid(pod)}, "status": fields});
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), spec::namespace(pod));
        match api.patch_status(spec::name(pod), &PatchParams::default(), &Patch::Strategic(patch)).await {
            Ok(_) => {
                (self.last_status, self.status_base_version, self.status_written_at) =
                    (Some(current), pod.metadata.resource_version.clone(), Instant::now());
                Ok(())
            }
            // The pod was deleted or replaced, which the watch will report.
            Err(kube::Error::Api(status)) if status.code == 409 || tricorn_client::is_gone(&status) => Ok(()),
            // The pod must still be managed if the API rejects its status. The next sync tries again.
            Err(kube::Error::Api(status)) if status.code == 422 => {
                tracing::warn!(pod = spec::display(pod), error = %status.message, "the API server rejected a pod status as invalid");
                Ok(())
            }
            Err(error) => Err(Error::api("patch", object)(error)),
        }
    }

    /// Records a BackOff event whenever a container's back-off message changes.
    pub(super) fn record_backoff_events(&mut self, pod: &Pod, plan: &Plan) {
        for (name, waiting) in &plan.waiting {
            let (kind, message) = match waiting.reason.as_str() {
                "CrashLoopBackOff" => (Warning, format!("Back-off restarting failed container {name} in pod {}", spec::display(pod))),
                image::IMAGE_PULL_BACK_OFF => (Normal, waiting.message.split(": ").next().unwrap_or_default().to_owned()),
                _ => continue,
            };
            if self.backoff_messages.insert(name.clone(), waiting.message.clone()).as_ref() != Some(&waiting.message) {
                self.context.recorder.event_about(spec::reference(pod, Some(name)), kind, "BackOff", message);
            }
        }
    }
}

fn is_ready(status: &PodStatus) -> bool {
    status.conditions.iter().flatten().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Whether two statuses have the same phase, addresses and containers.
fn has_same_instances(one: &PodStatus, other: &PodStatus) -> bool {
    let [these, those] = [one, other].map(|status| status.container_statuses.iter().flatten().map(|container| &container.container_id));
    (&one.phase, &one.pod_ips) == (&other.phase, &other.pod_ips) && these.eq(those)
}

/// Whether two statuses are equal, ignoring the order of their conditions.
fn is_equivalent(one: &PodStatus, other: &PodStatus) -> bool {
    let sorted = |status: &PodStatus| {
        let mut status = status.clone();
        if let Some(conditions) = &mut status.conditions {
            conditions.sort_by(|one, other| one.type_.cmp(&other.type_));
        }
        serde_json::to_value(status).unwrap_or_default()
    };
    sorted(one) == sorted(other)
}
