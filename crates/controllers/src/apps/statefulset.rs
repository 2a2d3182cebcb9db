//! The StatefulSet controller: runs pods with stable names, ordered rollouts and their own PersistentVolumeClaims.

mod claims;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;
use serde_json::json;
use tricorn_client::{EventKind, Informer, Key, Next, RequestError};

use self::plan::{Revisions, identity_labels, new_pod, ordinal, ordinals, plan, split_ordinal, status};
use super::history::{History, RevisionCache};
use crate::framework::pod_control::{Action, PodControl, SyncState, Workload};
use crate::framework::{Builder, Context, ControllerError, labels, parallelize, pods};

impl Workload for StatefulSet {
    const COMPONENT: &str = "statefulset-controller";

    fn label_selector(&self) -> Option<LabelSelector> {
        Some(self.spec.selector.clone())
    }

    fn accepts(&self, pod: &Pod) -> bool {
        ordinal(self, pod).is_some()
    }

    fn backoff_key(pod: &Pod) -> String {
        pod.name_any()
    }

    fn event_message(&self, action: Action, pod: &str, error: Option<&str>) -> String {
        let outcome = error.map_or_else(|| "successful".to_owned(), |error| format!("failed error: {error}"));
        format!("{action} Pod {pod} in StatefulSet {} {outcome}", self.name_any())
    }
}

struct Controller {
    control: Arc<PodControl<StatefulSet>>,
    claims: Informer<PersistentVolumeClaim>,
    revisions: RevisionCache,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "statefulset");
    let this = Arc::new(Controller {
        control: PodControl::new(&context, &mut builder),
        claims: builder.reads(),
        revisions: RevisionCache::watch(&mut builder, "StatefulSet"),
    });
    let sets = builder.index(claims::by_prefix);
    builder.on_change(&this.claims, move |change, queue| {
        let affected = claims::index_value(change.latest()).map(|value| sets.get(&value)).unwrap_or_default();
        affected.iter().for_each(|set| queue.add(Key::of(set.as_ref())));
    });
    builder.reconcile(this, Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let control = &self.control;
        let Some(sync) = control.begin_sync(key) else { return Ok(Next::Done) };
        let set = sync.owner.as_ref();
        let spec = &set.spec;
        let Some(selector) = labels::workload_selector(&spec.selector) else { return Ok(Next::Done) };
        let owned = control.claim(&sync).await?;
        let history = History::claim(&control.objects, &self.revisions, set, &selector, &owned).await?;
        let old_status = set.status.clone().unwrap_or_default();
        let latest = history.record(&spec.template, old_status.collision_count).await?;
        // If the current revision has been deleted, its template is lost and the latest takes its place.
        let current =
            old_status.current_revision.filter(|name| *name != latest.name).and_then(|name| Some((history.template(&name)?, name)));
        let (current_template, current) = current.map_or_else(|| (None, latest.name.clone()), |(template, name)| (Some(template), name));
        let revisions = Revisions { current, update: latest.name };
        let mut executed = Ok(());
        if sync.may_manage_pods() {
            executed = self.execute(&sync, &owned, &revisions, [current_template.as_ref().unwrap_or(&spec.template), &spec.template]).await;
            history.truncate(&[&revisions.current, &revisions.update], spec.revision_history_limit).await?;
        }
        let now = control.clock.now();
        let mut status = status(set, &owned, &revisions, now);
        status.collision_count = Some(latest.collisions);
        if set.status.as_ref() != Some(&status) {
            control.write_status(&sync, &StatefulSet { status: Some(status), ..set.clone() }).await?;
        }
        executed.map(|()| control.end_sync(&sync, owned.len(), pods::next_available(&owned, spec.min_ready_seconds.unwrap_or(0), now)))
    }

    async fn execute(
        &self,
        sync: &SyncState<StatefulSet>,
        owned: &[Arc<Pod>],
        revisions: &Revisions,
        [current, update]: [&PodTemplateSpec; 2],
    ) -> Result<(), RequestError> {
        let set = sync.owner.as_ref();
        let mut plan = plan(set, owned, revisions, self.control.clock.now());
        // Include ordinals that have claims but no pod, so that a change to `Retain` protects those claims too.
        let of_claims = self.claims.controlled_by(&set.uid().unwrap_or_default());
        let mut members: BTreeMap<i32, Option<Arc<Pod>>> =
            of_claims.iter().filter_map(|claim| Some((split_ordinal(&claim.name_any())?.1, None))).collect();
        members.extend(owned.iter().filter_map(|pod| Some((ordinal(set, pod)?, Some(pod.clone())))));
        let reconcile_ordinal = |(index, pod): (i32, Option<Arc<Pod>>)| async move {
            self.reconcile_ordinal(set, index, pod.as_deref()).await.err().map(|error| (index, error))
        };
        let mut failures: BTreeMap<i32, RequestError> =
            parallelize::each(members.into_iter().collect(), reconcile_ordinal).await.into_iter().flatten().collect();
        // A pod that is scaled down must own its claims before it is deleted.
        plan.delete.retain(|pod| ordinal(set, pod).is_none_or(|index| ordinals(set).contains(&index) || !failures.contains_key(&index)));
        plan.create.retain(|(index, _)| self.are_claims_usable(set, *index));
        let to_create = plan.create.iter().map(|&(index, is_updated)| match is_updated {
            true => new_pod(set, update, &revisions.update, index),
            false => new_pod(set, current, &revisions.current, index),
        });
        let create_claims = |pod: &Pod| self.create_missing_claims(set, ordinal(set, pod).unwrap_or_default());
        self.control.execute_with(sync, to_create.collect(), plan.delete, create_claims).await?;
        failures.pop_first().map_or(Ok(()), |(_, error)| Err(error))
    }

    fn cached_claim(&self, set: &StatefulSet, template: &PersistentVolumeClaim, index: i32) -> Option<Arc<PersistentVolumeClaim>> {
        self.claims.get(&Key::new(set.namespace().unwrap_or_default(), claims::name(set, template, index)))
    }

    fn cached_claims(&self, set: &StatefulSet, index: i32) -> Vec<Arc<PersistentVolumeClaim>> {
        claims::templates(set).iter().filter_map(|template| self.cached_claim(set, template, index)).collect()
    }

    /// A pod is not created while one of its claims is being deleted. The claim's removal requeues the StatefulSet.
    fn are_claims_usable(&self, set: &StatefulSet, index: i32) -> bool {
        let is_being_deleted = |claim: &&Arc<PersistentVolumeClaim>| {
            claim.metadata.deletion_timestamp.is_some() || claims::awaits_collection(set, index, claim)
        };
        let Some(name) = self.cached_claims(set, index).iter().find(is_being_deleted).map(|claim| claim.name_any()) else { return true };
        let message =
            set.event_message(Action::Create, &format!("{}-{index}", set.name_any()), Some(&format!("pvc {name} is being deleted")));
        self.control.recorder.event(set, EventKind::Warning, "FailedCreate", message);
        false
    }

    /// Corrects the owners of an ordinal's claims and the identity labels of its pod, and gives a pending pod the claims it lacks.
    async fn reconcile_ordinal(&self, set: &StatefulSet, index: i32, pod: Option<&Pod>) -> Result<(), RequestError> {
        let PodControl { objects, recorder, .. } = self.control.as_ref();
        for claim in self.cached_claims(set, index) {
            let ownership = claims::ownership(set, index, pod, &claim);
            if ownership.is_conflicting {
                let message = format!(
                    "PersistentVolumeClaim {} has another controller, so the retention policy does not apply to it",
                    claim.name_any()
                );
                recorder.event(set, EventKind::Warning, "ConflictingController", message);
            }
            if let Some(owners) = ownership.update {
                let mut claim = claim.as_ref().clone();
                claim.metadata.owner_references = Some(owners);
                objects.update(&claim).await?;
            }
        }
        let Some(pod) = pod.filter(|pod| pods::is_active(pod) && ordinals(set).contains(&index)) else { return Ok(()) };
        if pods::phase(pod) == "Pending" {
            self.create_missing_claims(set, index).await?;
        }
        let identity = identity_labels(set, index);
        if !labels::has_all(pod, &identity) {
            let patch = json!({"metadata": {"uid": pod.metadata.uid, "labels": identity}});
            objects.merge::<Pod>(pod.metadata.namespace.as_deref(), pods::name(pod), patch).await?;
        }
        Ok(())
    }

    async fn create_missing_claims(&self, set: &StatefulSet, index: i32) -> Result<(), RequestError> {
        for template in claims::templates(set) {
            if self.cached_claim(set, template, index).is_some() {
                continue;
            }
            let (claim, name, recorder) = (claims::new_claim(set, template, index), set.name_any(), &self.control.recorder);
            let (action, pod_description) =
                (format!("Create Claim {}", claim.name_any()), format!("Pod {name}-{index} in StatefulSet {name}"));
            match self.control.objects.create(&claim).await {
                Ok(_) => recorder.event(set, EventKind::Normal, "SuccessfulCreate", format!("{action} {pod_description} success")),
                Err(error) if error.is_already_exists() || error.is_namespace_terminating() => {}
                Err(error) => {
                    recorder.event(
                        set,
                        EventKind::Warning,
                        "FailedCreate",
                        format!("{action} for {pod_description} failed error: {}", error.message()),
                    );
                    return Err(error);
                }
            }
        }
        Ok(())
    }
}
