//! The StatefulSet controller: pods with names, order and claims of their own.

mod plan;

use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use tricorn_client::{Change, Deletion, EventKind, Key, Next, Objects, Queue, Recorder, RequestError, Shared};

use self::plan::{Plan, Revisions, claim_name, new_pod, ordinal, plan, status};
use crate::apps::history;
use crate::framework::context::{Context, now};
use crate::framework::expectations::Expectations;
use crate::framework::owners::controller_reference;
use crate::framework::parallelize::{self, slow_start};
use crate::framework::pod_control::claim_all;
use crate::framework::pods;
use crate::framework::supervise::Failure;

/// StatefulSets that are worked on at a time.
const WORKERS: usize = 4;

struct Controller {
    objects: Objects,
    recorder: Recorder,
    sets: Shared<StatefulSet>,
    pods: Shared<Pod>,
    claims: Shared<PersistentVolumeClaim>,
    revisions: Shared<ControllerRevision>,
    expectations: Expectations,
}

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), Failure> {
    let controller = Arc::new(Controller {
        objects: context.objects("statefulset-controller"),
        recorder: context.recorder.named("statefulset-controller"),
        sets: context.informers.of(),
        pods: context.informers.of(),
        claims: context.informers.of(),
        revisions: context.informers.of(),
        expectations: Expectations::default(),
    });
    controller.sets.synced().await;
    controller.pods.synced().await;
    controller.claims.synced().await;
    controller.revisions.synced().await;
    let queue = Queue::new("statefulset");
    let (wake, own) = (queue.clone(), controller.clone());
    controller.sets.on_change(move |change| {
        let key = Key::of(change.latest().as_ref());
        if matches!(change, Change::Deleted(_)) {
            own.expectations.forget(&key);
        }
        wake.add(key);
    });
    let (wake, own) = (queue.clone(), controller.clone());
    controller.pods.on_change(move |change| own.expectations.follow("StatefulSet", change, &wake));
    queue
        .run(WORKERS, context.shutdown.clone(), move |key| {
            let controller = controller.clone();
            async move { controller.sync(&key).await }
        })
        .await;
    Ok(())
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Next, RequestError> {
        let Some(set) = self.sets.get(key) else { return Ok(Next::Done) };
        let Some(spec) = &set.spec else { return Ok(Next::Done) };
        let Ok(selector) = Selector::try_from(spec.selector.clone()) else { return Ok(Next::Done) };
        let settled = self.expectations.satisfied(key);
        // A pod with a foreign name could never take its place in the order.
        let matches = |pod: &Pod| selector.matches(pod.labels()) && ordinal(&key.name, pod).is_some();
        let owned = claim_all(&self.objects, &self.pods, set.as_ref(), matches).await?;
        let owner = history::Owner {
            namespace: &key.namespace,
            reference: controller_reference(set.as_ref()),
            template: &spec.template,
            annotations: set.annotations(),
            collisions: set.status.as_ref().and_then(|status| status.collision_count).filter(|count| *count != 0),
        };
        let update = history::name(&owner);
        let current = set.status.as_ref().and_then(|status| status.current_revision.clone()).filter(|name| !name.is_empty());
        let revisions = Revisions { current: current.unwrap_or_else(|| update.clone()), update };
        let known = history::owned(&self.objects, &self.revisions, set.as_ref(), &selector).await?;
        let mut failure = None;
        if settled && set.metadata.deletion_timestamp.is_none() {
            history::record(&self.objects, &owner, &known).await?;
            let plan = plan(&set, &owned, &revisions, now());
            let held = known.iter().find(|revision| revision.name_any() == revisions.current);
            let old = held.and_then(|revision| history::template(revision)).unwrap_or_else(|| spec.template.clone());
            failure = self.carry_out(key, &set, &old, &revisions, plan).await.err();
            let of_pods = owned.iter().filter_map(|pod| pod.labels().get(history::HASH).cloned());
            let in_use: Vec<String> = of_pods.chain([revisions.current.clone(), revisions.update.clone()]).collect();
            history::trim(&self.objects, &known, &in_use, spec.revision_history_limit.unwrap_or(10)).await?;
        }
        let status = status(&set, &owned, &revisions, now());
        if set.status.as_ref() != Some(&status) {
            let mut updated = set.as_ref().clone();
            updated.status = Some(status);
            self.objects.update_status(&updated).await?;
        }
        let wait = spec.min_ready_seconds.unwrap_or(0);
        let soonest = owned.iter().filter_map(|pod| pods::available_at(pod, wait)).filter(|at| *at > now()).min();
        let look_again = soonest.and_then(|at| std::time::Duration::try_from(at.duration_since(now())).ok());
        failure.map_or(Ok(look_again.into_iter().chain(self.expectations.left(key)).min().map_or(Next::Done, Next::After)), Err)
    }

    async fn carry_out(
        &self,
        key: &Key,
        set: &StatefulSet,
        old: &PodTemplateSpec,
        revisions: &Revisions,
        plan: Plan,
    ) -> Result<(), RequestError> {
        if plan.create.is_empty() && plan.delete.is_empty() {
            return Ok(());
        }
        self.expectations.expect(key, plan.create.len(), &plan.delete, &self.pods);
        let present = set.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
        let (mut failure, mut taken) = (None, None);
        for batch in slow_start(plan.create.len()) {
            // What has refused one, a quota perhaps, would refuse the rest.
            if failure.is_some() {
                batch.for_each(|_| self.expectations.created(key));
                continue;
            }
            let create = |place: usize| {
                let (at, newest) = plan.create[place];
                let (template, revision) = if newest { (&present, &revisions.update) } else { (old, &revisions.current) };
                self.create(key, set, at, new_pod(set, template, revision, at, controller_reference(set)))
            };
            for error in join_all(batch.map(create)).await.into_iter().filter_map(Result::err) {
                // The pod that has its name may be nobody's, and then nothing tells when it has gone.
                let kind = if error.is_already_exists() { &mut taken } else { &mut failure };
                *kind = Some(error);
            }
        }
        let deleted = parallelize::each(plan.delete, |pod| async move { self.delete(key, set, &pod).await }).await;
        deleted.into_iter().find_map(Result::err).or(failure).or(taken).map_or(Ok(()), Err)
    }

    /// Makes the pod of ordinal `at`, unless the namespace is on its way out.
    async fn create(&self, key: &Key, set: &StatefulSet, at: i32, pod: Pod) -> Result<(), RequestError> {
        let made = match self.ensure_claims(key, set, at).await {
            Ok(()) => self.objects.create(&pod).await.map(|_| ()),
            Err(error) => Err(error),
        };
        let what = format!("create Pod {} in StatefulSet {}", pods::name(&pod), key.name);
        let Err(error) = made else {
            self.recorder.event(set, EventKind::Normal, "SuccessfulCreate", format!("{what} successful"));
            return Ok(());
        };
        self.expectations.created(key);
        if error.is_namespace_terminating() {
            return Ok(());
        }
        if !error.is_already_exists() {
            self.recorder.event(set, EventKind::Warning, "FailedCreate", format!("{what} failed error: {}", error.message()));
        }
        Err(error)
    }

    async fn delete(&self, key: &Key, set: &StatefulSet, pod: &Pod) -> Result<(), RequestError> {
        let deleted = self.objects.delete::<Pod>(key.namespace(), pods::name(pod), &Deletion::of_uid(pods::uid(pod))).await;
        deleted.inspect_err(|_| self.expectations.deleted(key, pods::uid(pod)))?;
        let text = format!("delete Pod {} in StatefulSet {} successful", pods::name(pod), key.name);
        self.recorder.event(set, EventKind::Normal, "SuccessfulDelete", text);
        Ok(())
    }

    /// The claims of a pod are made before it, and outlive it.
    async fn ensure_claims(&self, key: &Key, set: &StatefulSet, at: i32) -> Result<(), RequestError> {
        let spec = set.spec.clone().unwrap_or_default();
        for template in spec.volume_claim_templates.unwrap_or_default() {
            let name = claim_name(template.metadata.name.as_deref().unwrap_or(""), &key.name, at);
            if self.claims.get(&Key::new(key.namespace.clone(), name.clone())).is_some() {
                continue;
            }
            let mut claim = PersistentVolumeClaim { spec: template.spec.clone(), ..Default::default() };
            claim.metadata.name = Some(name);
            claim.metadata.namespace = Some(key.namespace.clone());
            claim.metadata.annotations.clone_from(&template.metadata.annotations);
            let mut labels = template.metadata.labels.clone().unwrap_or_default();
            labels.extend(spec.selector.match_labels.clone().unwrap_or_default());
            claim.metadata.labels = Some(labels);
            match self.objects.create(&claim).await {
                Err(error) if !error.is_already_exists() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}
