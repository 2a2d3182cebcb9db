//! Executes the scheduler's actions against the API and the extenders, and records events.

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use serde_json::json;
use tracing::{debug, warn};
use tricorn_client::{Deletion, EventKind, Objects, Recorder, RequestError};

use crate::cache::{PodInfo, not_scheduled_condition};
use crate::config::Config;
use crate::framework::{Preemption, Stage};
use crate::scheduler::{Action, Outcome};

const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Executor {
    pub(crate) config: Arc<Config>,
    pub(crate) api: Objects,
    pub(crate) recorder: Recorder,
}

impl Executor {
    pub(crate) async fn execute(&self, pod: &PodInfo, action: Action) -> Outcome {
        match action {
            Action::Ask(question) => match self.config.extenders.ask(pod, question).await {
                Ok(answer) => Outcome::Answered(answer),
                Err(error) => {
                    warn!(pod = %pod.key, %error, "failed to schedule a pod");
                    self.report(pod, "SchedulerError", &error, None).await;
                    Outcome::Failed
                }
            },
            Action::PreBind { node, reservations } => {
                self.nominate(pod, Some(&node)).await;
                for (plugin, reservation) in reservations {
                    if let Err(error) = with_timeout(reservation.pre_bind(&self.api)).await {
                        return Outcome::PreBindFailed { plugin, error };
                    }
                }
                Outcome::PreBindWritten
            }
            Action::Bind { node } => self.bind(pod, &node).await,
            Action::Preempt { message, preemption, displaced } => {
                let preempted = self.preempt(pod, &preemption).await;
                for other in &displaced {
                    self.nominate(other, None).await;
                }
                self.report(pod, "Unschedulable", &message, preempted.then_some(preemption.node.as_str())).await;
                if preempted { Outcome::Unschedulable } else { Outcome::Failed }
            }
            Action::Release { message, release } => {
                if let Err(error) = with_timeout(release.release(pod, &self.api)).await {
                    warn!(pod = %pod.key, %error, "failed to release the claim of an unschedulable pod");
                }
                self.report(pod, "Unschedulable", &message, None).await;
                Outcome::Failed
            }
            Action::ReportUnschedulable { message, nominated_node, occurrences } => {
                self.record_failure(pod, &message, occurrences);
                self.write_condition(pod, "Unschedulable", &message, nominated_node.as_deref()).await;
                Outcome::Unschedulable
            }
            Action::ReportError { message } => {
                self.report(pod, "SchedulerError", &message, None).await;
                Outcome::Failed
            }
        }
    }

    async fn bind(&self, pod: &PodInfo, node: &str) -> Outcome {
        // After these errors the pod is gone, is about to be deleted with its namespace, or already has a node. The watch will show which.
        let mut is_obsolete = false;
        let is_expected = |error: &RequestError| error.is_not_found() || error.is_conflict() || error.is_namespace_terminating();
        let recorder = self.recorder.named(pod.scheduler_name());
        let result = match self.config.extenders.bind(pod, node).await {
            Ok(false) => {
                let request = self
                    .config
                    .profile(pod)
                    .and_then(|profile| profile.plugins(Stage::Bind).find_map(|plugin| plugin.bind(pod, node, &self.api)));
                let Some(request) = request else { return Outcome::Failed };
                with_timeout(async { request.await.inspect_err(|error| is_obsolete = is_expected(error)) }).await
            }
            by_extender => by_extender.map(drop),
        };
        let Err(error) = result else {
            recorder.event(pod.pod.as_ref(), EventKind::Normal, "Scheduled", format!("Successfully assigned {} to {node}", pod.key));
            return Outcome::Bound;
        };
        if is_obsolete {
            debug!(pod = %pod.key, %error, "the pod no longer needs a binding");
        } else {
            warn!(pod = %pod.key, node, %error, "failed to bind a pod");
            // PreBind's nomination would send the pod to the same node again.
            self.nominate(pod, None).await;
        }
        recorder.event(pod.pod.as_ref(), EventKind::Warning, "FailedScheduling", format!("binding rejected: {error}"));
        Outcome::Failed
    }

    /// Returns whether all victims were deleted.
    async fn preempt(&self, pod: &PodInfo, preemption: &Preemption) -> bool {
        for victim in &preemption.victims {
            if victim.is_terminating() {
                continue;
            }
            if let Err(error) = with_timeout(self.delete_victim(victim, pod.scheduler_name())).await {
                warn!(pod = %pod.key, victim = %victim.key, %error, "failed to preempt a pod");
                return false;
            }
            let message = format!("Preempted by pod {} on node {}", pod.uid(), preemption.node);
            self.recorder.named(pod.scheduler_name()).event(victim.pod.as_ref(), EventKind::Normal, "Preempted", message);
        }
        true
    }

    async fn delete_victim(&self, victim: &PodInfo, scheduler: &str) -> Result<(), RequestError> {
        let (key, uid) = (&victim.key, victim.pod.metadata.uid.clone().unwrap_or_default());
        let patch = json!({"metadata": {"uid": uid}, "status": {"conditions": [{
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "PreemptionByScheduler",
            "message": format!("{scheduler}: preempting to accommodate a higher priority pod"),
            "lastTransitionTime": Time(Timestamp::now()),
            "observedGeneration": victim.pod.metadata.generation,
        }]}});
        match self.api.strategic_status::<Pod>(key.namespace(), &key.name, patch).await {
            Ok(_) => self.api.delete::<Pod>(key.namespace(), &key.name, &Deletion::of_uid(uid)).await,
            Err(error) if error.is_gone() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Sets or clears `nominatedNodeName`. It only informs others, so a failure does not hold up the pod.
    async fn nominate(&self, pod: &PodInfo, node: Option<&str>) {
        let patch = json!({"metadata": {"uid": pod.uid()}, "status": {"nominatedNodeName": node}});
        if let Err(error) = with_timeout(self.api.strategic_status::<Pod>(pod.key.namespace(), &pod.key.name, patch)).await {
            debug!(pod = %pod.key, %error, "failed to write the nominated node");
        }
    }

    /// Records a failed attempt as an event and in the pod's condition.
    async fn report(&self, pod: &PodInfo, reason: &str, message: &str, nominated_node: Option<&str>) {
        self.record_failure(pod, message, 1);
        self.write_condition(pod, reason, message, nominated_node).await;
    }

    fn record_failure(&self, pod: &PodInfo, message: &str, occurrences: u32) {
        if occurrences > 0 {
            let (recorder, about) = (self.recorder.named(pod.scheduler_name()), pod.pod.object_ref(&()));
            recorder.repeated_event(about, EventKind::Warning, "FailedScheduling", message, occurrences);
        }
    }

    /// Writes the PodScheduled condition and the nominated node, unless the pod has both already.
    async fn write_condition(&self, info: &PodInfo, reason: &str, message: &str, nominated_node: Option<&str>) {
        // After an error the pod may have a nomination from PreBind, which `info` does not show.
        if reason == "Unschedulable" && info.is_unschedulable_with(message) && nominated_node == info.nominated_node() {
            return;
        }
        let pod = info.pod.as_ref();
        let old = not_scheduled_condition(pod);
        let since = old.and_then(|old| old.last_transition_time.clone()).unwrap_or_else(|| Time(Timestamp::now()));
        // The nominated node is always written, since the cached pod may not show the previous report yet.
        let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"nominatedNodeName": nominated_node, "conditions": [{
            "type": "PodScheduled",
            "status": "False",
            "reason": reason,
            "message": message,
            "lastProbeTime": null,
            "lastTransitionTime": since,
            "observedGeneration": pod.metadata.generation,
        }]}});
        if let Err(error) = with_timeout(self.api.strategic_status::<Pod>(info.key.namespace(), &info.key.name, patch)).await {
            debug!(pod = %info.key, %error, "failed to write the PodScheduled condition");
        }
    }
}

async fn with_timeout<T>(write: impl Future<Output = Result<T, impl Display>>) -> Result<T, String> {
    match tokio::time::timeout(WRITE_TIMEOUT, write).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the API server did not answer within {} seconds", WRITE_TIMEOUT.as_secs())),
    }
}
