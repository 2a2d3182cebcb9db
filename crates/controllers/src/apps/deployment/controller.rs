//! Claims a Deployment's ReplicaSets and executes its plan.

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use serde_json::json;
use tricorn_client::{Change, Clock, Deletion, EventKind, Index, Informer, Key, Next, Objects, Recorder, RequestError};

use super::plan::{Action, plan};
use super::revisions::{REVISION, ReplicaSets, same_template};
use super::scaling::{is_recreate, size};
use super::status;
use crate::framework::own_writes::OwnWrites;
use crate::framework::owners::{claim_all, claim_candidates, controller_key, controller_of, orphans_by_label};
use crate::framework::pacer::Pacer;
use crate::framework::{Builder, Context, ControllerError, labels};

/// Deployments that are reconciled at a time.
const WORKERS: usize = 8;

struct Controller {
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
    deployments: Informer<Deployment>,
    sets: Informer<ReplicaSet>,
    orphans: Index<ReplicaSet>,
    pods: Informer<Pod>,
    own_writes: OwnWrites<Deployment>,
    own_set_writes: OwnWrites<ReplicaSet>,
    pacer: Pacer,
}

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "deployment").workers(WORKERS);
    let this = Arc::new(Controller {
        objects: context.objects(),
        recorder: context.recorder.clone(),
        clock: context.clock.clone(),
        deployments: builder.watches(),
        sets: builder.owns("Deployment"),
        orphans: builder.index(orphans_by_label::<ReplicaSet>),
        pods: builder.reads(),
        own_writes: OwnWrites::new(&mut builder),
        own_set_writes: OwnWrites::new(&mut builder),
        pacer: builder.pacer(),
    });
    // An orphaned ReplicaSet queues the Deployments that could adopt it.
    let by_selector = builder.index(|one: &Deployment| labels::by_required_labels(one, one.spec.selector.match_labels.as_ref()));
    builder.on_later_change(&this.sets, move |change, queue| {
        let set = change.latest();
        if controller_of(&set.metadata).is_none() {
            let all = labels::selecting(&by_selector, set.as_ref());
            let matching = all.iter().filter(|deployment| selector(deployment).is_some_and(|selector| selector.matches(set.labels())));
            matching.for_each(|deployment| queue.add(Key::of(deployment.as_ref())));
        }
    });
    // A Recreate rollout continues when the last old pod is deleted.
    let (sets, deployments) = (this.sets.clone(), this.deployments.clone());
    builder.on_change(&this.pods, move |change, queue| {
        if let Change::Deleted(pod) = change
            && let Some(set) = controller_key("ReplicaSet", &pod.metadata).and_then(|key| sets.get(&key))
            && let Some(deployment) = controller_key("Deployment", &set.metadata)
            && deployments.get(&deployment).is_some_and(|deployment| is_recreate(&deployment))
        {
            queue.add(deployment);
        }
    });
    builder.reconcile(this, Controller::reconcile).await
}

fn selector(deployment: &Deployment) -> Option<Selector> {
    labels::workload_selector(&deployment.spec.selector)
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(deployment) = self.deployments.get(&key) else { return Ok(Next::Done) };
        let Some(selector) = selector(&deployment) else {
            let text = "This deployment is selecting all pods. A non-empty selector is required.";
            self.recorder.event(deployment.as_ref(), EventKind::Warning, "SelectingAll", text);
            return Ok(Next::Done);
        };
        let candidates = claim_candidates(&self.orphans, deployment.as_ref(), &deployment.spec.selector);
        let owned = claim_all(&self.objects, candidates, deployment.as_ref(), None, |set| selector.matches(set.labels())).await?;
        if self.own_writes.is_stale(&deployment) || owned.iter().any(|set| self.own_set_writes.is_stale(set)) {
            return Ok(Next::Done);
        }
        // Only a Recreate rollout looks at pods.
        let uids = owned.iter().filter(|_| is_recreate(&deployment)).filter_map(|set| set.uid());
        let all_pods: Vec<_> = uids.flat_map(|uid| self.pods.controlled_by(&uid)).collect();
        let (mut latest, mut is_resizing) = (Cow::Borrowed(deployment.as_ref()), false);
        for action in plan(&deployment, &ReplicaSets::of(&deployment, owned), &all_pods, self.clock.now()) {
            // A resized ReplicaSet queues the Deployment again at once, and that sync writes a status that includes it.
            if !(is_resizing && matches!(action, Action::UpdateStatus(_))) {
                self.execute(&mut latest, action, &mut is_resizing).await?;
            }
        }
        if let Cow::Owned(changed) = &latest {
            self.write_status(changed).await?;
            self.pacer.synced(&key, 0, !is_resizing);
        }
        Ok(Next::earliest([latest.status.as_ref().and_then(|status| status::requeue_after(&deployment, status, self.clock.now()))]))
    }

    /// Executes an action on a ReplicaSet. One on the Deployment only changes `deployment`, so that they all share one write.
    /// Sets `is_resizing` if the size of a ReplicaSet has changed, which admission may prevent.
    async fn execute(&self, deployment: &mut Cow<'_, Deployment>, action: Action, is_resizing: &mut bool) -> Result<(), RequestError> {
        let namespace = deployment.metadata.namespace.as_deref();
        match action {
            Action::Create(set) => self.create(deployment, &set).await,
            Action::Scale { set, to, annotations } => {
                let version = &set.metadata.resource_version;
                let patch = json!({
                    "metadata": {"annotations": annotations, "resourceVersion": version},
                    "spec": {"replicas": to},
                });
                let scaled = self.objects.merge(namespace, &set.name_any(), patch).await?;
                self.own_set_writes.record(&scaled);
                *is_resizing |= size(&scaled) != size(&set);
                self.report_scaling(deployment, &set.name_any(), size(&set), to);
                Ok(())
            }
            Action::UpdateNewSet { set, annotations, min_ready_seconds } => {
                let version = &set.metadata.resource_version;
                let patch = json!({
                    "metadata": {"annotations": annotations, "resourceVersion": version},
                    "spec": {"minReadySeconds": min_ready_seconds},
                });
                self.own_set_writes.record(&self.objects.merge(namespace, &set.name_any(), patch).await?);
                Ok(())
            }
            Action::SetRevision(revision) => {
                // Through the status subresource, which does not raise the generation.
                deployment.to_mut().annotations_mut().insert(REVISION.to_owned(), revision);
                Ok(())
            }
            Action::Delete(set) => {
                let deletion = Deletion::of_uid(set.uid().unwrap_or_default());
                self.objects.delete::<ReplicaSet>(namespace, &set.name_any(), &deletion).await
            }
            Action::UpdateStatus(status) => {
                deployment.to_mut().status = Some(*status);
                Ok(())
            }
        }
    }

    /// The write is conditional: new conditions are derived from the previous ones, so a stale status could erase the start of a rollout.
    async fn write_status(&self, deployment: &Deployment) -> Result<(), RequestError> {
        self.own_writes.record(&self.objects.update_status(deployment).await?);
        Ok(())
    }

    async fn create(&self, deployment: &Deployment, set: &ReplicaSet) -> Result<(), RequestError> {
        match self.objects.create(set).await {
            Ok(created) => {
                if size(&created) > 0 {
                    self.report_scaling(deployment, &created.name_any(), 0, size(&created));
                }
                Ok(())
            }
            Err(error) if error.is_already_exists() => self.resolve_name_clash(deployment, set, error).await,
            Err(error) if error.is_namespace_terminating() => Ok(()),
            Err(error) => {
                let name = set.name_any();
                let text = format!("Failed to create new replica set \"{name}\": {error}");
                self.recorder.event(deployment, EventKind::Warning, "ReplicaSetCreateError", text);
                Err(error)
            }
        }
    }

    /// Handles AlreadyExists. The name belongs either to our own ReplicaSet, which is not cached yet, or to another template with the
    /// same hash, in which case `collisionCount` is raised.
    async fn resolve_name_clash(&self, deployment: &Deployment, set: &ReplicaSet, error: RequestError) -> Result<(), RequestError> {
        let namespace = deployment.metadata.namespace.as_deref();
        let Some(existing) = self.objects.get::<ReplicaSet>(namespace, &set.name_any()).await? else { return Err(error) };
        let ours = controller_of(&existing.metadata).is_some_and(|owner| Some(&owner.uid) == deployment.metadata.uid.as_ref());
        if ours && same_template(&existing, &deployment.spec.template) {
            return Ok(());
        }
        let mut updated = deployment.clone();
        let count = updated.status.get_or_insert_default().collision_count.get_or_insert(0);
        *count = count.saturating_add(1);
        self.write_status(&updated).await?;
        Err(error)
    }

    fn report_scaling(&self, deployment: &Deployment, set: &str, from: i32, to: i32) {
        let direction = if to > from { "up" } else { "down" };
        if from != to {
            let text = format!("Scaled {direction} replica set {set} from {from} to {to}");
            self.recorder.event(deployment, EventKind::Normal, "ScalingReplicaSet", text);
        }
    }
}
