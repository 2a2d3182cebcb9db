//! The DaemonSet controller: one pod on every suitable node.

mod plan;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::Node;
use kube::core::{Selector, SelectorExt};
use kube::{Resource, ResourceExt};
use tricorn_client::{Change, EventKind, Key, Next, Queue, RequestError, Shared};

use self::plan::{Plan, daemon_template, pin, plan, status};
use crate::apps::history;
use crate::framework::context::{Context, now};
use crate::framework::owners::controller_reference;
use crate::framework::pod_control::{Hands, claim_all};
use crate::framework::pods;
use crate::framework::supervise::Failure;
use crate::framework::templates;

/// DaemonSets that are worked on at a time.
const WORKERS: usize = 4;

struct Controller {
    hands: Hands,
    sets: Shared<DaemonSet>,
    nodes: Shared<Node>,
    revisions: Shared<ControllerRevision>,
}

/// Runs the controller until shutdown.
pub(crate) async fn run(context: Context) -> Result<(), Failure> {
    let controller = Arc::new(Controller {
        hands: Hands::new(&context, "daemonset-controller"),
        sets: context.informers.of(),
        nodes: context.informers.of(),
        revisions: context.informers.of(),
    });
    controller.sets.synced().await;
    controller.hands.pods.synced().await;
    controller.nodes.synced().await;
    controller.revisions.synced().await;
    let queue = Queue::new("daemonset");
    controller.clone().follow(&queue);
    queue
        .run(WORKERS, context.shutdown.clone(), move |key| {
            let controller = controller.clone();
            async move { controller.sync(&key).await }
        })
        .await;
    Ok(())
}

/// What of a node decides whether daemon pods go there.
fn matters(old: &Node, new: &Node) -> bool {
    let spec = |node: &Node| node.spec.as_ref().map(|spec| (spec.taints.clone(), spec.unschedulable));
    old.metadata.labels != new.metadata.labels || spec(old) != spec(new)
}

impl Controller {
    fn follow(self: Arc<Self>, queue: &Queue<Key>) {
        let (wake, own) = (queue.clone(), self.clone());
        self.sets.on_change(move |change| {
            let key = Key::of(change.latest().as_ref());
            if matches!(change, Change::Deleted(_)) {
                own.hands.expectations.forget(&key);
            }
            wake.add(key);
        });
        let (wake, own) = (queue.clone(), self.clone());
        self.nodes.on_change(move |change| {
            if change.old().is_none_or(|old| matters(old, change.latest())) {
                own.sets.all().iter().for_each(|set| wake.add(Key::of(set.as_ref())));
            }
        });
        let (wake, own) = (queue.clone(), self.clone());
        self.hands.pods.on_change(move |change| own.hands.expectations.follow("DaemonSet", change, &wake));
    }

    async fn sync(&self, key: &Key) -> Result<Next, RequestError> {
        let Some(set) = self.sets.get(key) else { return Ok(Next::Done) };
        let Some(spec) = &set.spec else { return Ok(Next::Done) };
        let Ok(selector) = Selector::try_from(spec.selector.clone()) else { return Ok(Next::Done) };
        if selector.selects_all() {
            let text = "This daemon set is selecting all pods. A non-empty selector is required.";
            self.hands.recorder.event(set.as_ref(), EventKind::Warning, "SelectingAll", text);
            return Ok(Next::Done);
        }
        let settled = self.hands.expectations.satisfied(key);
        let owned = claim_all(&self.hands.objects, &self.hands.pods, set.as_ref(), |pod| selector.matches(pod.labels())).await?;
        let nodes = self.nodes.all();
        let owner = history::Owner {
            namespace: &key.namespace,
            reference: controller_reference(set.as_ref()),
            template: &spec.template,
            annotations: set.annotations(),
            collisions: set.status.as_ref().and_then(|status| status.collision_count),
        };
        let hash = history::hash(&owner);
        let template = daemon_template(&set, &hash);
        if !template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref()).is_some_and(|labels| selector.matches(labels)) {
            // Each pod would be let go as soon as it is made, and another one made in its place.
            let text = "The selector does not match the labels that this daemon set's pods are given.";
            self.hands.recorder.event(set.as_ref(), EventKind::Warning, "FailedCreate", text);
            return Ok(Next::Done);
        }
        let (mut failure, mut due) = (None, None);
        if settled && set.metadata.deletion_timestamp.is_none() {
            let known = history::owned(&self.hands.objects, &self.revisions, set.as_ref(), &selector).await?;
            history::record(&self.hands.objects, &owner, &known).await?;
            let plan = plan(&set, &template, &nodes, &owned, &hash, now());
            due = plan.due;
            failure = self.carry_out(key, &set, &template, plan).await.err();
            let mut in_use: Vec<String> = owned.iter().filter_map(|pod| pod.labels().get(history::HASH).cloned()).collect();
            in_use.push(hash.clone());
            history::trim(&self.hands.objects, &known, &in_use, spec.revision_history_limit.unwrap_or(10)).await?;
        }
        let status = status(&set, &template, &nodes, &owned, &hash, now());
        if set.status.as_ref() != Some(&status) {
            let mut updated = set.as_ref().clone();
            updated.status = Some(status);
            self.hands.objects.update_status(&updated).await?;
        }
        let wait = spec.min_ready_seconds.unwrap_or(0);
        let soonest = owned.iter().filter_map(|pod| pods::available_at(pod, wait)).filter(|at| *at > now()).chain(due).min();
        let look_again = soonest.map(|at| std::time::Duration::try_from(at.duration_since(now())).unwrap_or_default());
        failure.map_or(Ok(look_again.into_iter().chain(self.hands.expectations.left(key)).min().map_or(Next::Done, Next::After)), Err)
    }

    async fn carry_out(
        &self,
        key: &Key,
        set: &DaemonSet,
        template: &k8s_openapi::api::core::v1::PodTemplateSpec,
        plan: Plan,
    ) -> Result<(), RequestError> {
        for pod in &plan.failed {
            let node = pods::node(pod).unwrap_or_default();
            let text = format!("Found failed daemon pod {}/{} on node {node}, will try to kill it", key.namespace, pods::name(pod));
            self.hands.recorder.event(set, EventKind::Warning, "FailedDaemonPod", text);
        }
        let reference = controller_reference(set);
        let pod = |place: usize| templates::pod_from(&pin(template, &plan.create[place]), &key.namespace, reference.clone());
        self.hands.carry_out(key, &set.object_ref(&()), plan.create.len(), pod, &plan.delete).await
    }
}
