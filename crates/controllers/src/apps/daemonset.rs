//! The DaemonSet controller: runs one pod on every eligible node.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;
use kube::core::SelectorExt;
use tricorn_client::{EventKind, Index, Key, Next, RequestError};

use self::plan::{Plan, daemon_template, pin_to_node, plan, status, target_node};
use super::history::{History, RevisionCache};
use crate::framework::owners::controller_reference;
use crate::framework::pod_control::{PodControl, SyncState, Workload};
use crate::framework::{Builder, Context, ControllerError, labels, pods, templates};

impl Workload for DaemonSet {
    const COMPONENT: &str = "daemonset-controller";

    fn label_selector(&self) -> Option<LabelSelector> {
        Some(self.spec.selector.clone())
    }

    /// Each node backs off separately, so that a kubelet that rejects its pod does not delay the other nodes.
    fn backoff_key(pod: &Pod) -> String {
        target_node(pod).unwrap_or_default()
    }
}

struct Controller {
    control: Arc<PodControl<DaemonSet>>,
    nodes: Index<Node>,
    revisions: RevisionCache,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "daemonset");
    let this = Arc::new(Controller {
        control: PodControl::new(&context, &mut builder),
        nodes: builder.index(labels::by_label),
        revisions: RevisionCache::watch(&mut builder, "DaemonSet"),
    });
    let sets = this.control.owners.clone();
    builder.on_later_change(this.nodes.informer(), move |change, queue| {
        if change.old().is_none_or(|old| affects_placement(old, change.latest())) {
            sets.all().iter().for_each(|set| queue.add(Key::of(set.as_ref())));
        }
    });
    builder.reconcile(this, Controller::reconcile).await
}

fn affects_placement(old: &Node, new: &Node) -> bool {
    old.metadata.labels != new.metadata.labels || old.spec.as_ref().map(|spec| &spec.taints) != new.spec.as_ref().map(|spec| &spec.taints)
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let control = &self.control;
        let Some(sync) = control.begin_sync(key) else { return Ok(Next::Done) };
        let set = sync.owner.as_ref();
        let spec = &set.spec;
        let Some(selector) = labels::workload_selector(&spec.selector) else {
            let text = "This daemon set is selecting all pods. A non-empty selector is required.";
            control.recorder.event(set, EventKind::Warning, "SelectingAll", text);
            return Ok(Next::Done);
        };
        let owned = control.claim(&sync).await?;
        let history = History::claim(&control.objects, &self.revisions, set, &selector, &owned).await?;
        let latest = history.record(&spec.template, set.status.as_ref().and_then(|status| status.collision_count)).await?;
        let template = daemon_template(set, &latest.hash);
        if !template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref()).is_some_and(|labels| selector.matches(labels)) {
            // Each pod would be released as soon as it is created.
            let text = "The selector does not match the labels that this daemon set's pods are given.";
            control.recorder.event(set, EventKind::Warning, "FailedCreate", text);
            return Ok(Next::Done);
        }
        let (nodes, now) = (self.relevant_nodes(&template, &owned), control.clock.now());
        let mut executed = Ok(());
        if sync.may_manage_pods() {
            let plan = plan(set, &template, &nodes, &owned, &latest.hash, |node| sync.is_backing_off(node), now);
            executed = self.execute(&sync, &template, plan).await;
            history.truncate(&[&latest.name], spec.revision_history_limit).await?;
        }
        let mut status = status(set, &template, &nodes, &owned, &latest.hash, now);
        status.collision_count = Some(latest.collisions).filter(|count| *count != 0);
        if set.status.as_ref() != Some(&status) {
            control.write_status(&sync, &DaemonSet { status: Some(status), ..set.clone() }).await?;
        }
        executed.map(|()| control.end_sync(&sync, nodes.len(), pods::next_available(&owned, spec.min_ready_seconds.unwrap_or(0), now)))
    }

    /// The nodes that match the template's `nodeSelector` or have one of the pods, ordered by name.
    fn relevant_nodes(&self, template: &PodTemplateSpec, owned: &[Arc<Pod>]) -> Vec<Arc<Node>> {
        let required = template.spec.as_ref().and_then(|spec| spec.node_selector.clone()).unwrap_or_default();
        let occupied = owned.iter().filter_map(|pod| self.nodes.informer().named(&target_node(pod)?));
        let nodes = labels::selected(&self.nodes, "", &required).into_iter().chain(occupied);
        nodes.map(|node| (node.name_any(), node)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    async fn execute(&self, sync: &SyncState<DaemonSet>, template: &PodTemplateSpec, plan: Plan) -> Result<(), RequestError> {
        let (set, namespace) = (sync.owner.as_ref(), &sync.key.namespace);
        for pod in &plan.failed {
            let node = pods::node(pod).unwrap_or_default();
            let text = format!("Found failed daemon pod {namespace}/{} on node {node}, will try to kill it", pods::name(pod));
            self.control.recorder.event(set, EventKind::Warning, "FailedDaemonPod", text);
        }
        let to_create =
            plan.create.iter().map(|node| templates::pod_from(&pin_to_node(template, node), namespace, controller_reference(set)));
        self.control.execute(sync, to_create.collect(), plan.delete).await
    }
}
