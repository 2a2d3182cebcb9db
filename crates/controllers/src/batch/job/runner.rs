//! Carries out the plan of a Job.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::core::{Selector, SelectorExt};
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use serde_json::json;
use tricorn_client::{Change, Key, Next, Queue, RequestError, Shared};

use super::backoff::Streak;
use super::plan::{FAILURES, FINALIZER, IGNORED, INDEX, Plan, Start, finished, plan, tracked};
use crate::framework::context::{Context, now};
use crate::framework::owners::{Claim, claim, controller_of, controller_reference, release_patch};
use crate::framework::pod_control::{Hands, adoption};
use crate::framework::pods;
use crate::framework::supervise::Failure;
use crate::framework::templates;

/// Jobs that are worked on at a time.
const WORKERS: usize = 8;
/// Pods without a Job that are let go at a time.
const SWEEPERS: usize = 4;
/// Variable that tells a container its index.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// Longest prefix that the server puts a suffix to: a longer one would lose its index.
const PREFIX_CHARACTERS: usize = 58;

struct Controller {
    hands: Hands,
    jobs: Shared<Job>,
    /// Of unfinished Jobs.
    memories: Mutex<HashMap<Key, Memory>>,
}

/// What is known of a Job beyond the cache.
#[derive(Clone, Default)]
struct Memory {
    uid: Option<String>,
    streak: Streak,
    /// The revision of the last status that was written.
    written: u64,
}

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), Failure> {
    let controller =
        Arc::new(Controller { hands: Hands::new(&context, "job-controller"), jobs: context.informers.of(), memories: Mutex::default() });
    controller.jobs.synced().await;
    controller.hands.pods.synced().await;
    let (queue, strays) = (Queue::new("job"), Queue::new("job-strays"));
    controller.clone().follow(&queue, &strays);
    let sweeper = controller.clone();
    let sweeping = strays.run(SWEEPERS, context.shutdown.clone(), move |key| {
        let sweeper = sweeper.clone();
        async move { sweeper.sweep(&key).await }
    });
    let working = queue.run(WORKERS, context.shutdown.clone(), move |key| {
        let controller = controller.clone();
        async move { controller.sync(&key).await }
    });
    futures::future::join(working, sweeping).await;
    Ok(())
}

/// Other groups have Jobs too.
fn is_job(owner: &OwnerReference) -> bool {
    owner.kind == "Job" && owner.api_version == "batch/v1"
}

fn is_managed_elsewhere(job: &Job) -> bool {
    job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref()).is_some_and(|by| by != "kubernetes.io/job-controller")
}

fn revision(job: &Job) -> u64 {
    job.metadata.resource_version.as_ref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

fn selector_of(job: &Job) -> Option<Selector> {
    let selector = job.spec.as_ref()?.selector.clone()?;
    Selector::try_from(selector).ok().filter(|selector| !selector.selects_all())
}

fn other_finalizers(pod: &Pod) -> Vec<&str> {
    pod.metadata.finalizers.iter().flatten().map(String::as_str).filter(|finalizer| *finalizer != FINALIZER).collect()
}

impl Controller {
    fn follow(self: Arc<Self>, queue: &Queue<Key>, strays: &Queue<Key>) {
        let (wake, sweep, own) = (queue.clone(), strays.clone(), self.clone());
        self.jobs.on_change(move |change| {
            let job = change.latest();
            let key = Key::of(job.as_ref());
            if matches!(change, Change::Deleted(_)) {
                own.hands.expectations.forget(&key);
                let left = own.hands.pods.controlled_by(job.metadata.uid.as_deref().unwrap_or_default());
                left.iter().for_each(|pod| sweep.add(Key::of(pod.as_ref())));
            }
            wake.add(key);
        });
        let (wake, sweep, own) = (queue.clone(), strays.clone(), self.clone());
        self.hands.pods.on_change(move |change| {
            let pod = change.latest();
            let owner = own.job_of(pod);
            if let Some(previous) = change.old().and_then(|old| own.job_of(old)).filter(|previous| owner.as_ref() != Some(previous)) {
                wake.add(previous);
            }
            if own.is_stray(pod) {
                sweep.add(Key::of(pod.as_ref()));
            }
            let Some(owner) = owner else {
                if controller_of(&pod.metadata).is_none() && !matches!(change, Change::Deleted(_)) {
                    own.matching_jobs(pod).into_iter().for_each(|job| wake.add(job));
                }
                return;
            };
            own.hands.expectations.saw(&owner, change);
            wake.add(owner);
        });
    }

    /// The Job that controls a pod, if it is there.
    fn job_of(&self, pod: &Pod) -> Option<Key> {
        let owner = controller_of(&pod.metadata).filter(|owner| is_job(owner))?;
        let key = Key::new(pod.metadata.namespace.as_deref().unwrap_or_default(), owner.name.as_str());
        let job = self.jobs.get(&key)?;
        (job.metadata.uid.as_ref() == Some(&owner.uid)).then_some(key)
    }

    /// The Jobs that might adopt a pod.
    fn matching_jobs(&self, pod: &Pod) -> Vec<Key> {
        let all = self.jobs.in_namespace(pod.metadata.namespace.as_deref().unwrap_or_default());
        all.iter().filter(|job| selector_of(job).is_some_and(|s| s.matches(pod.labels()))).map(|job| Key::of(job.as_ref())).collect()
    }

    /// Whether a pod waits to be counted by nobody. A Job that is not there may only not be seen yet: such a pod waits until it is
    /// deleted.
    fn is_stray(&self, pod: &Pod) -> bool {
        let is_lost = |owner: &OwnerReference| is_job(owner) && pods::is_deleting(pod) && self.job_of(pod).is_none();
        tracked(pod) && controller_of(&pod.metadata).is_none_or(is_lost)
    }

    async fn sweep(&self, key: &Key) -> Result<Next, RequestError> {
        if let Some(pod) = self.hands.pods.get(key).filter(|pod| self.is_stray(pod)) {
            self.release(&pod).await?;
        }
        Ok(Next::Done)
    }

    async fn sync(&self, key: &Key) -> Result<Next, RequestError> {
        let Some(job) = self.jobs.get(key) else {
            self.memories.lock().remove(key);
            // Pods that were asked for while it was deleted are never seen as its own.
            self.hands.expectations.forget(key);
            return Ok(Next::Done);
        };
        if is_managed_elsewhere(&job) {
            return Ok(Next::Done);
        }
        let mut known = self.memories.lock().get(key).cloned();
        if known.take_if(|known| known.uid != job.metadata.uid).is_some() {
            self.memories.lock().remove(key);
            self.hands.expectations.forget(key);
        }
        let mut memory = known.unwrap_or_else(|| Memory { uid: job.metadata.uid.clone(), ..Memory::default() });
        if revision(&job) < memory.written {
            // Pods that the newer status has noted may have lost their finalizer: by the older one they would never have been. The
            // newer one wakes us when it comes.
            return Ok(Next::Done);
        }
        let is_finished = finished(&job).is_some();
        let settled = self.hands.expectations.satisfied(key);
        let owned = match &job.metadata.uid {
            Some(uid) if is_finished => self.hands.pods.controlled_by(uid),
            _ => self.claim_pods(key, &job).await?,
        };
        let Plan { status, release, delete, create, look_again, events } = plan(&job, &owned, &mut memory.streak, settled, now());
        if is_finished {
            self.memories.lock().remove(key);
        } else {
            self.memories.lock().insert(key.clone(), memory);
        }
        if job.status.as_ref() != Some(&status) {
            let mut updated = job.as_ref().clone();
            updated.status = Some(status);
            let written = revision(&self.hands.objects.update_status(&updated).await?);
            if let Some(memory) = self.memories.lock().get_mut(key) {
                memory.written = written;
            }
            for (kind, reason, text) in events {
                self.hands.recorder.event(job.as_ref(), kind, &reason, text);
            }
        }
        let released = futures::future::join_all(release.iter().map(|pod| self.release(pod))).await;
        released.into_iter().collect::<Result<(), _>>()?;
        let pod = |place: usize| new_pod(&job, &create[place]);
        self.hands.carry_out(key, &job.object_ref(&()), create.len(), pod, &delete).await?;
        Ok(look_again.into_iter().chain(self.hands.expectations.left(key)).min().map_or(Next::Done, Next::After))
    }

    /// The pods of a Job. It adopts those that match it and are nobody's, and gives up those that do not match it any more.
    async fn claim_pods(&self, key: &Key, job: &Job) -> Result<Vec<Arc<Pod>>, RequestError> {
        let uid = job.metadata.uid.as_deref().unwrap_or_default();
        let Some(selector) = selector_of(job) else { return Ok(self.hands.pods.controlled_by(uid)) };
        let deleting = job.metadata.deletion_timestamp.is_some();
        let mut owned = Vec::new();
        for pod in self.hands.pods.controlled_by(uid).into_iter().chain(self.hands.pods.uncontrolled_in(&key.namespace)) {
            match claim(&pod.metadata, uid, deleting, selector.matches(pod.labels())) {
                Claim::Keep => owned.push(pod),
                Claim::Adopt => owned.push(self.adopt(key, job, &pod).await?),
                Claim::Release => {
                    let mut patch = release_patch(&pod.metadata, uid);
                    patch["metadata"]["finalizers"] = json!(other_finalizers(&pod));
                    self.patch_if_there(&pod, patch).await?;
                }
                Claim::Ignore => {}
            }
        }
        Ok(owned)
    }

    /// Makes a pod the Job's.
    async fn adopt(&self, key: &Key, job: &Job, pod: &Pod) -> Result<Arc<Pod>, RequestError> {
        let mut finalizers = other_finalizers(pod);
        finalizers.push(FINALIZER);
        let mut patch = adoption(&self.hands.objects, &pod.metadata, &controller_reference(job)).await?;
        patch["metadata"]["finalizers"] = json!(finalizers);
        self.hands.objects.merge::<Pod>(key.namespace(), pods::name(pod), patch).await.map(Arc::new)
    }

    /// Takes the finalizer off a pod.
    async fn release(&self, pod: &Pod) -> Result<(), RequestError> {
        let meta = &pod.metadata;
        let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version, "finalizers": other_finalizers(pod)}});
        self.patch_if_there(pod, patch).await
    }

    async fn patch_if_there(&self, pod: &Pod, patch: serde_json::Value) -> Result<(), RequestError> {
        match self.hands.objects.merge::<Pod>(pod.metadata.namespace.as_deref(), pods::name(pod), patch).await {
            Err(error) if !error.is_gone() => Err(error),
            _ => Ok(()),
        }
    }
}

fn new_pod(job: &Job, start: &Start) -> Pod {
    let empty = PodTemplateSpec::default();
    let template = job.spec.as_ref().map_or(&empty, |spec| &spec.template);
    let mut pod = templates::pod_from(template, job.metadata.namespace.as_deref().unwrap_or_default(), controller_reference(job));
    if !tracked(&pod) {
        pod.metadata.finalizers.get_or_insert_default().push(FINALIZER.to_owned());
    }
    let Some(index) = start.index else { return pod };
    let name = job.metadata.name.as_deref().unwrap_or_default();
    let end = format!("-{index}-");
    let room = PREFIX_CHARACTERS.saturating_sub(end.len());
    pod.metadata.generate_name = Some(format!("{name:.room$}{end}"));
    pod.labels_mut().insert(INDEX.to_owned(), index.to_string());
    pod.annotations_mut().insert(INDEX.to_owned(), index.to_string());
    if let Some((counted, ignored)) = start.failures {
        pod.annotations_mut().insert(FAILURES.to_owned(), counted.to_string());
        if ignored > 0 {
            pod.annotations_mut().insert(IGNORED.to_owned(), ignored.to_string());
        }
    }
    let source = EnvVarSource {
        field_ref: Some(ObjectFieldSelector { api_version: None, field_path: format!("metadata.labels['{INDEX}']") }),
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
    fn pods_know_their_index() {
        let name = "j".repeat(60);
        let template = json!({
            "metadata": {"labels": {"a": "b"}, "finalizers": [FINALIZER]},
            "spec": {
                "hostname": "h",
                "containers": [{"name": "c"}, {"name": "own", "env": [{"name": INDEX_VARIABLE, "value": "x"}]}],
                "initContainers": [{"name": "i"}],
            },
        });
        let job = json!({"metadata": {"name": name, "namespace": "default", "uid": "u"}, "spec": {"template": template}});
        let job: Job = serde_json::from_value(job).unwrap();
        let plain = new_pod(&job, &Start::default());
        assert_eq!((plain.finalizers(), plain.labels().len(), plain.annotations().len()), (&[FINALIZER.to_owned()][..], 1, 0));
        let pod = new_pod(&job, &Start { index: Some(7), failures: Some((2, 0)) });
        assert_eq!(pod.metadata.generate_name, Some(format!("{}-7-", "j".repeat(55))));
        assert_eq!((pod.labels()[INDEX].as_str(), pod.annotations()[INDEX].as_str()), ("7", "7"));
        assert_eq!((pod.annotations()[FAILURES].as_str(), pod.annotations().get(IGNORED)), ("2", None));
        let spec = pod.spec.unwrap();
        assert_eq!(spec.hostname, Some(format!("{name}-7")));
        let path = |container: &k8s_openapi::api::core::v1::Container| {
            let source = container.env.as_ref().unwrap()[0].value_from.clone();
            source.map(|source| source.field_ref.unwrap().field_path)
        };
        let label = Some(format!("metadata.labels['{INDEX}']"));
        let paths: Vec<_> = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(path).collect();
        assert_eq!(paths, [label.clone(), None, label]);
    }
}
