//! Claims the pods of a ReplicaSet or ReplicationController, executes the plan and writes the status.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::ReplicaSetStatus;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use tricorn_client::{Key, Next, RequestError};

use super::kinds::Replicated;
use super::plan::{self, Plan};
use crate::framework::owners::{controller_of, controller_reference};
use crate::framework::pod_control::PodControl;
use crate::framework::{Builder, Context, ControllerError, labels, pods, templates};

/// Objects that are reconciled at a time.
const WORKERS: usize = 8;

/// Runs the controller of kind `R` until shutdown.
pub(crate) async fn run<R: Replicated>(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, R::QUEUE).workers(WORKERS);
    let control = PodControl::<R>::new(&context, &mut builder);
    builder.reconcile(control, reconcile).await
}

async fn reconcile<R: Replicated>(control: Arc<PodControl<R>>, key: Key) -> Result<Next, RequestError> {
    let Some(sync) = control.begin_sync(key) else { return Ok(Next::Done) };
    let set = sync.owner.as_ref();
    let Some(spec) = set.spec() else { return Ok(Next::Done) };
    let (owned, now) = (control.claim(&sync).await?, control.clock.now());
    let mut failure = None;
    if sync.may_manage_pods() {
        let desired = spec.replicas.unwrap_or(1);
        let may_scale_down = owned.iter().filter(|pod| pods::is_active(pod)).count() > usize::try_from(desired).unwrap_or(0);
        let on_node = if may_scale_down { pods_per_node(&control, set) } else { HashMap::new() };
        let Plan { create, delete } = plan::plan(desired, &owned, &on_node, now);
        let to_create = (0..create).map(|_| templates::pod_from(spec.template, &sync.key.namespace, controller_reference(set))).collect();
        let reason = if create > 0 { "FailedCreate" } else { "FailedDelete" };
        failure = control.execute(&sync, to_create, delete).await.err().map(|error| (reason, error));
    }
    let min_ready_seconds = spec.min_ready_seconds.unwrap_or(0);
    let template_labels = spec.template.metadata.as_ref().and_then(|meta| meta.labels.as_ref());
    let counts = plan::count(&owned, min_ready_seconds, now, |pod: &Pod| template_labels.is_none_or(|wanted| labels::has_all(pod, wanted)));
    let condition = failure.as_ref().map(|(reason, error)| (*reason, error.message()));
    let old = set.status();
    let status = set.storable(plan::status(old.clone(), set.meta().generation, &counts, condition, now));
    // Pods that were just created or deleted are about to change the counts, so the next sync writes the generation with them.
    let can_wait = sync.has_changed_pods() && has_same_counts(&old, &status);
    if status != old && !can_wait {
        control.write_status(&sync, &set.with_status(status)).await?;
    }
    match failure {
        Some((_, error)) => Err(error),
        None => Ok(control.end_sync(&sync, owned.len(), pods::next_available(&owned, min_ready_seconds, now))),
    }
}

/// Whether the conditions and the counts of active pods are the same.
fn has_same_counts(old: &ReplicaSetStatus, new: &ReplicaSetStatus) -> bool {
    ReplicaSetStatus { observed_generation: old.observed_generation, terminating_replicas: old.terminating_replicas, ..new.clone() } == *old
}

/// The active pods on each node, of `set` and of its siblings, such as the other ReplicaSets of its Deployment.
fn pods_per_node<R: Replicated>(control: &PodControl<R>, set: &R) -> HashMap<String, usize> {
    let uids: Vec<String> = match controller_of(set.meta()) {
        Some(parent) => control.owners.controlled_by(&parent.uid).iter().filter_map(|sibling| sibling.uid()).collect(),
        None => set.uid().into_iter().collect(),
    };
    let mut counts = HashMap::new();
    for pod in uids.iter().flat_map(|uid| control.pods.controlled_by(uid)).filter(|pod| pods::is_active(pod)) {
        if let Some(node) = pods::node(&pod) {
            *counts.entry(node.to_owned()).or_insert(0) += 1;
        }
    }
    counts
}
