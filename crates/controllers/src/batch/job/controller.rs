//! Claims a Job's pods and executes its plan. Also removes the tracking finalizer from pods whose Job is gone.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference};
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tricorn_client::{Change, Key, Next, RequestError};

use super::backoff::BackoffRecord;
use super::plan::{
    COMPLETION_INDEX, INDEX_FAILURE_COUNT, INDEX_IGNORED_FAILURE_COUNT, NewPod, Plan, TRACKING_FINALIZER, finished, has_tracking_finalizer,
    plan,
};
use crate::framework::owners::{controller_of, controller_reference};
use crate::framework::pod_control::{PodControl, Workload};
use crate::framework::{Builder, Context, ControllerError, parallelize, pods, templates};

/// Jobs that are reconciled at a time.
const WORKERS: usize = 8;
/// The environment variable that holds a container's completion index.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The API server truncates a longer `generateName`, which would cut off the index.
const MAX_PREFIX_BYTES: usize = 58;

impl Workload for Job {
    const COMPONENT: &str = "job-controller";
    const POD_FINALIZER: Option<&str> = Some(TRACKING_FINALIZER);

    fn label_selector(&self) -> Option<LabelSelector> {
        self.spec.as_ref()?.selector.clone()
    }

    /// The plan has its own back-off for tracked and terminated pods, so only pods that vanish without the finalizer count here.
    fn is_loss(pod: &Pod) -> bool {
        !has_tracking_finalizer(pod) && !pods::is_terminal(pod)
    }
}

struct Controller {
    control: Arc<PodControl<Job>>,
    /// The state of each unfinished Job.
    states: Mutex<HashMap<Key, JobState>>,
}

/// What the controller remembers about a Job between syncs.
#[derive(Clone, Default)]
struct JobState {
    uid: Option<String>,
    backoff_record: BackoffRecord,
}

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut jobs = Builder::new(&context, "job").workers(WORKERS);
    let this = Arc::new(Controller { control: PodControl::new(&context, &mut jobs), states: Mutex::default() });

    // A second queue, of pods that still have the finalizer although no Job will count them.
    let mut orphans = Builder::new(&context, "job_orphan_pod");
    let own = this.clone();
    orphans.on_change(&this.control.pods, move |change, queue| {
        if own.is_orphan(change.latest()) {
            queue.add(Key::of(change.latest().as_ref()));
        }
    });
    let pods = this.control.pods.clone();
    orphans.on_change(&this.control.owners, move |change, queue| {
        if let Change::Deleted(job) = change {
            pods.controlled_by(&job.uid().unwrap_or_default()).iter().for_each(|pod| queue.add(Key::of(pod.as_ref())));
        }
    });
    tokio::try_join!(jobs.reconcile(this.clone(), Controller::reconcile), orphans.reconcile(this, Controller::release_orphan)).map(drop)
}

/// Checks the API version too, since other groups also define a kind Job.
fn is_job(owner: &OwnerReference) -> bool {
    owner.kind == "Job" && owner.api_version == "batch/v1"
}

fn is_managed_elsewhere(job: &Job) -> bool {
    job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref()).is_some_and(|by| by != "kubernetes.io/job-controller")
}

impl Controller {
    /// Whether a pod has the finalizer but no Job to count it. A Job that is missing may only not be cached yet, so its pod counts as
    /// an orphan only once it is being deleted.
    fn is_orphan(&self, pod: &Pod) -> bool {
        let is_gone = |owner: &OwnerReference| is_job(owner) && pods::is_deleting(pod) && self.control.owner_of(pod).is_none();
        has_tracking_finalizer(pod) && controller_of(&pod.metadata).is_none_or(is_gone)
    }

    async fn release_orphan(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        if let Some(pod) = self.control.pods.get(&key).filter(|pod| self.is_orphan(pod)) {
            self.remove_finalizer(&pod).await?;
        }
        Ok(Next::Done)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let control = &self.control;
        // A stale status would miss pods that the newer one has counted. `begin_sync` waits for that one, and the state must outlast the wait.
        let Some(sync) = control.begin_sync(key.clone()).filter(|sync| !is_managed_elsewhere(&sync.owner)) else {
            if control.owners.get(&key).is_none_or(|job| is_managed_elsewhere(&job)) {
                self.states.lock().remove(&key);
            }
            return Ok(Next::Done);
        };
        let job = sync.owner.as_ref();
        let known = self.states.lock().get(&key).filter(|known| known.uid == job.metadata.uid).cloned();
        let mut state = known.unwrap_or_else(|| JobState { uid: job.uid(), ..JobState::default() });
        let is_finished = finished(job).is_some();
        let owned = if is_finished { control.pods.controlled_by(&job.uid().unwrap_or_default()) } else { control.claim(&sync).await? };
        let Plan { status, remove_finalizers, delete, create, requeue_after, events } =
            plan(job, &owned, &mut state.backoff_record, sync.expectations_satisfied, control.clock.now());
        if is_finished {
            self.states.lock().remove(&key);
        } else {
            self.states.lock().insert(key.clone(), state);
        }
        if job.status.as_ref() != Some(&status) {
            control.write_status(&sync, &Job { status: Some(status), ..job.clone() }).await?;
            for (kind, reason, text) in events {
                control.recorder.event(job, kind, &reason, text);
            }
        }
        let this = &self;
        let released = parallelize::each(remove_finalizers, |pod| async move { this.remove_finalizer(&pod).await }).await;
        released.into_iter().collect::<Result<(), _>>()?;
        control.execute(&sync, create.iter().map(|planned| new_pod(job, planned)).collect(), delete).await?;
        Ok(control.end_sync(&sync, owned.len(), requeue_after))
    }

    async fn remove_finalizer(&self, pod: &Pod) -> Result<(), RequestError> {
        let (meta, others) = (&pod.metadata, Vec::from_iter(pod.finalizers().iter().filter(|finalizer| *finalizer != TRACKING_FINALIZER)));
        let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version, "finalizers": others}});
        match self.control.objects.merge::<Pod>(meta.namespace.as_deref(), pods::name(pod), patch).await {
            Err(error) if !error.is_gone() => Err(error),
            _ => Ok(()),
        }
    }
}

fn new_pod(job: &Job, planned: &NewPod) -> Pod {
    let empty = PodTemplateSpec::default();
    let template = job.spec.as_ref().map_or(&empty, |spec| &spec.template);
    let mut pod = templates::pod_from(template, job.metadata.namespace.as_deref().unwrap_or_default(), controller_reference(job));
    if !has_tracking_finalizer(&pod) {
        pod.metadata.finalizers.get_or_insert_default().push(TRACKING_FINALIZER.to_owned());
    }
    let Some(index) = planned.index else { return pod };
    let name = job.metadata.name.as_deref().unwrap_or_default();
    let suffix = format!("-{index}-");
    let max_name_length = MAX_PREFIX_BYTES.saturating_sub(suffix.len());
    pod.metadata.generate_name = Some(format!("{name:.max_name_length$}{suffix}"));
    pod.labels_mut().insert(COMPLETION_INDEX.to_owned(), index.to_string());
    pod.annotations_mut().insert(COMPLETION_INDEX.to_owned(), index.to_string());
    if let Some((counted, ignored)) = planned.failures {
        pod.annotations_mut().insert(INDEX_FAILURE_COUNT.to_owned(), counted.to_string());
        if ignored > 0 {
            pod.annotations_mut().insert(INDEX_IGNORED_FAILURE_COUNT.to_owned(), ignored.to_string());
        }
    }
    let source = EnvVarSource {
        field_ref: Some(ObjectFieldSelector { api_version: None, field_path: format!("metadata.labels['{COMPLETION_INDEX}']") }),
        ..EnvVarSource::default()
    };
    let variable = EnvVar { name: INDEX_VARIABLE.to_owned(), value_from: Some(source), value: None };
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(format!("{name}-{index}"));
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
            let env = container.env.get_or_insert_default();
            if !env.iter().any(|known| known.name == INDEX_VARIABLE) {
                env.push(variable.clone());
            }
        }
    }
    pod
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn an_indexed_pod_gets_its_index_in_name_labels_and_environment() {
        let name = "j".repeat(60);
        let template = json!({
            "metadata": {"labels": {"a": "b"}, "finalizers": [TRACKING_FINALIZER]},
            "spec": {
                "hostname": "h",
                "containers": [{"name": "c"}, {"name": "own", "env": [{"name": INDEX_VARIABLE, "value": "x"}]}],
                "initContainers": [{"name": "i"}],
            },
        });
        let job = json!({"metadata": {"name": name, "namespace": "default", "uid": "u"}, "spec": {"template": template}});
        let job: Job = serde_json::from_value(job).unwrap();
        let plain = new_pod(&job, &NewPod::default());
        assert_eq!((plain.finalizers(), plain.labels().len(), plain.annotations().len()), (&[TRACKING_FINALIZER.to_owned()][..], 1, 0));
        let pod = new_pod(&job, &NewPod { index: Some(7), failures: Some((2, 0)) });
        assert_eq!(pod.metadata.generate_name, Some(format!("{}-7-", "j".repeat(55))));
        assert_eq!((pod.labels()[COMPLETION_INDEX].as_str(), pod.annotations()[COMPLETION_INDEX].as_str()), ("7", "7"));
        assert_eq!((pod.annotations()[INDEX_FAILURE_COUNT].as_str(), pod.annotations().get(INDEX_IGNORED_FAILURE_COUNT)), ("2", None));
        let spec = pod.spec.unwrap();
        assert_eq!(spec.hostname, Some(format!("{name}-7")));
        let path = |container: &k8s_openapi::api::core::v1::Container| {
            let source = container.env.as_ref().unwrap()[0].value_from.clone();
            source.map(|source| source.field_ref.unwrap().field_path)
        };
        let label = Some(format!("metadata.labels['{COMPLETION_INDEX}']"));
        let paths: Vec<_> = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(path).collect();
        assert_eq!(paths, [label.clone(), None, label]);
    }
}
