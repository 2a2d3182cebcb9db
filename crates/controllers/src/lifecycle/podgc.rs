//! The pod garbage collector: force-deletes pods whose node is gone or out of service, and terminating pods that were never scheduled.
//! It also limits the number of terminated pods.
//!
//! A forced deletion lets a StatefulSet start a second pod with the same identity, so a node is read from the API server first.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;
use tricorn_client::{Change, Clock, Deletion, Index, Informer, Key, Next, Objects, Queue, RequestError};

use crate::framework::{Builder, Context, ControllerError, parallelize, pods};

/// How long a node must be missing before its pods are deleted. It may only be registering again.
const QUARANTINE: Duration = Duration::from_secs(40);
/// Delay before terminated pods are sorted, so that many terminations cost one sort.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// The taint with which an administrator states that a node is shut down.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// The only value of the index of terminated pods.
const TERMINATED: &str = "terminated";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum WorkItem {
    /// Check whether this node is missing or out of service.
    Node(String),
    /// Check whether this pod was deleted before it was scheduled.
    Unscheduled(Key),
    /// Check the number of terminated pods.
    Terminated,
}

impl fmt::Display for WorkItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => write!(f, "pods of node {name}"),
            Self::Unscheduled(key) => write!(f, "pod {key}"),
            Self::Terminated => f.write_str("terminated pods"),
        }
    }
}

struct Controller {
    nodes: Informer<Node>,
    pods_by_node: Index<Pod>,
    terminated: Index<Pod>,
    /// How many terminated pods may stay; 0 keeps all.
    terminated_max: usize,
    missing_since: Mutex<HashMap<String, Instant>>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::<WorkItem>::new(&context, "podgc");
    let this = Arc::new(Controller {
        nodes: builder.reads(),
        pods_by_node: builder.index(pods::by_node),
        terminated: builder.index(|pod: &Pod| Vec::from_iter(pods::is_terminal(pod).then(|| TERMINATED.to_owned()))),
        terminated_max: context.config.terminated_pods_max,
        missing_since: Mutex::default(),
        objects: context.objects(),
        clock: context.clock.clone(),
    });
    let own = this.clone();
    builder.on_change(&this.nodes, move |change, queue| {
        let node = change.latest();
        own.missing_since.lock().remove(&node.name_any());
        if matches!(change, Change::Deleted(_)) || is_out_of_service(node) {
            queue.add(WorkItem::Node(node.name_any()));
        }
    });
    let own = this.clone();
    builder.on_change(this.pods_by_node.informer(), move |change, queue| own.pod_changed(change, queue));
    builder.reconcile(this, Controller::reconcile).await
}

fn is_out_of_service(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == OUT_OF_SERVICE) && !conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn is_deleted_unscheduled(pod: &Pod) -> bool {
    pods::is_deleting(pod) && pods::node(pod).is_none()
}

impl Controller {
    fn pod_changed(&self, change: &Change<Pod>, queue: &Queue<WorkItem>) {
        let (Change::Added(pod) | Change::Updated { new: pod, .. }) = change else { return };
        if let Some(name) = pods::node(pod)
            && self.nodes.named(name).is_none_or(|node| pods::is_deleting(pod) && is_out_of_service(&node))
        {
            queue.add(WorkItem::Node(name.to_owned()));
        }
        if is_deleted_unscheduled(pod) {
            queue.add(WorkItem::Unscheduled(Key::of(pod.as_ref())));
        }
        if self.terminated_max > 0 && pods::is_terminal(pod) {
            queue.add_after(WorkItem::Terminated, BATCH_DELAY);
        }
    }

    async fn reconcile(self: Arc<Self>, work: WorkItem) -> Result<Next, RequestError> {
        match work {
            WorkItem::Node(name) => self.reconcile_node(name).await,
            WorkItem::Unscheduled(key) => {
                let pod = self.pods_by_node.informer().get(&key).filter(|pod| is_deleted_unscheduled(pod));
                self.delete_all(Vec::from_iter(pod), None).await
            }
            WorkItem::Terminated if self.terminated.count(TERMINATED) <= self.terminated_max => Ok(Next::Done),
            WorkItem::Terminated => {
                let mut oldest = self.terminated.get(TERMINATED);
                oldest.sort_by_key(|pod| pod.creation_timestamp());
                oldest.truncate(oldest.len().saturating_sub(self.terminated_max));
                self.delete_all(oldest, None).await
            }
        }
    }

    async fn reconcile_node(&self, name: String) -> Result<Next, RequestError> {
        let mut pods = self.pods_by_node.get(&name);
        if pods.is_empty() {
            self.missing_since.lock().remove(&name);
            return Ok(Next::Done);
        }
        if let Some(node) = self.nodes.named(&name) {
            self.missing_since.lock().remove(&name);
            pods.retain(|pod| pods::is_deleting(pod));
            let may_force = !pods.is_empty() && is_out_of_service(&node);
            if may_force && self.objects.get::<Node>(None, &name).await?.is_some_and(|latest| is_out_of_service(&latest)) {
                return self.delete_all(pods, Some("PodGC: node is out of service")).await;
            }
            return Ok(Next::Done);
        }
        let now = self.clock.instant();
        let end = *self.missing_since.lock().entry(name.clone()).or_insert(now) + QUARANTINE;
        if now < end {
            return Ok(Next::After(end - now));
        }
        if self.objects.get::<Node>(None, &name).await?.is_none() {
            self.delete_all(pods, Some("PodGC: node no longer exists")).await?;
        }
        // The next sync finds no pods, and forgets the node.
        Ok(Next::After(QUARANTINE))
    }

    /// `disruption` is the message of the `DisruptionTarget` condition for pods that are still running.
    async fn delete_all(&self, pods: Vec<Arc<Pod>>, disruption: Option<&str>) -> Result<Next, RequestError> {
        let results = parallelize::each(pods, |pod| async move { self.delete(&pod, disruption).await }).await;
        match results.into_iter().filter_map(Result::err).find(|error| !error.is_gone()) {
            Some(error) => Err(error),
            None => Ok(Next::Done),
        }
    }

    async fn delete(&self, pod: &Pod, disruption: Option<&str>) -> Result<(), RequestError> {
        let (namespace, name) = (pod.metadata.namespace.as_deref(), pods::name(pod));
        // A Job counts a pod only once it has a terminal phase.
        if !pods::is_terminal(pod) {
            let mut status = json!({"phase": "Failed"});
            if let Some(message) = disruption {
                status["conditions"] = json!([{
                    "type": "DisruptionTarget",
                    "status": "True",
                    "reason": "DeletionByPodGC",
                    "message": message,
                    "lastTransitionTime": Time(self.clock.now()),
                }]);
            }
            // The patch is conditional, so that a pod that has succeeded since it was cached is not marked as failed.
            let metadata = json!({"resourceVersion": pod.metadata.resource_version});
            self.objects.strategic_status::<Pod>(namespace, name, json!({"metadata": metadata, "status": status})).await?;
        }
        self.objects.delete::<Pod>(namespace, name, &Deletion::of_uid(pods::uid(pod)).grace(0)).await
    }
}
