//! Claims the pods of a ReplicaSet or ReplicationController, executes the plan and writes the status.

use std::collections::HashMap;
use std::sync::Arc;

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
        let Plan { create, delete } = plan::plan(spec.replicas.unwrap_or(1), &owned, &pods_per_node(&control, set), now);
        let pod = templates::pod_from(spec.template, &sync.key.namespace, controller_reference(set));
        let reason = if create > 0 { "FailedCreate" } else { "FailedDelete" };
        failure = control.execute(&sync, vec![pod; create], delete).await.err().map(|error| (reason, error));
    }
    let min_ready_seconds = spec.min_ready_seconds.unwrap_or(0);
    let template_labels = spec.template.metadata.as_ref().and_then(|meta| meta.labels.as_ref());
    let counts = plan::count(&owned, min_ready_seconds, now, |pod: &Pod| template_labels.is_none_or(|wanted| labels::has_all(pod, wanted)));
    let condition = failure.as_ref().map(|(reason, error)| (*reason, error.message()));
    let updated = set.with_status(plan::status(set.status(), set.meta().generation, &counts, condition, now));
    if updated != *set {
        control.objects.update_status(&updated).await?;
    }
    match failure {
        Some((_, error)) => Err(error),
        None => Ok(control.next(&sync, pods::next_available(&owned, min_ready_seconds, now))),
    }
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
