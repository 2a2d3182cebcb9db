//! Deletes pods from nodes with a NoExecute taint that they do not tolerate, or whose toleration has run out.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tricorn_client::scheduling::find_toleration;
use tricorn_client::{Change, Clock, Deletion, EventKind, Informer, Key, Next, Objects, Recorder, RequestError};

use super::lifecycle::is_readiness_eviction_taint;
use super::taints;
use crate::framework::{Builder, Context, ControllerError, pods};

const WORKERS: usize = 8;

/// When a pod was first seen with each of its node's taints, by [`timer_name`].
type Timers = HashMap<String, Timestamp>;

struct Controller {
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    /// For each pod whose toleration is running out: its UID and its timers.
    tainted_since: Mutex<HashMap<Key, (String, Timers)>>,
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "taint_eviction").workers(WORKERS);
    let this = Controller {
        nodes: builder.reads(),
        pods: builder.reads(),
        tainted_since: Mutex::default(),
        objects: context.objects(),
        recorder: context.recorder.named("taint-eviction-controller"),
        clock: context.clock.clone(),
    };
    let pods_by_node = builder.index(pods::by_node);
    builder.on_change(&this.nodes, move |change, queue| {
        let before = change.old().into_iter().flat_map(|old| no_execute(old));
        if !before.eq(no_execute(change.latest())) {
            pods_by_node.get(&change.latest().name_any()).iter().for_each(|pod| queue.add(Key::of(pod.as_ref())));
        }
    });
    let nodes = this.nodes.clone();
    builder.on_change(&this.pods, move |change: &Change<Pod>, queue| {
        let pod = change.latest();
        let is_relevant = change.old().is_none_or(|old| pods::node(old) != pods::node(pod) || tolerations(old) != tolerations(pod));
        if is_relevant && pods::node(pod).and_then(|name| nodes.named(name)).is_some_and(|node| no_execute(&node).next().is_some()) {
            queue.add(Key::of(pod.as_ref()));
        }
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

fn no_execute(node: &Node) -> impl Iterator<Item = &Taint> {
    taints(node).iter().filter(|taint| taint.effect == "NoExecute")
}

fn tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
}

/// The taints `not-ready` and `unreachable` share a timer, or a node that alternates between them would keep its pods for ever.
fn timer_name(taint: &Taint) -> &str {
    if is_readiness_eviction_taint(taint) { "" } else { &taint.key }
}

/// Starts the timers of new taints, and drops those of taints that are gone.
///
/// As upstream, a toleration runs from when this controller first saw the pod with the taint: a taint need not say when it was added, and
/// may be older than the pod or than this leader.
fn update_timers(old: &Timers, node: &Node, now: Timestamp) -> Timers {
    no_execute(node).map(timer_name).map(|name| (name.to_owned(), old.get(name).copied().unwrap_or(now))).collect()
}

/// When a pod must be evicted; `None` if never.
fn deadline(pod: &Pod, node: &Node, timers: &Timers) -> Option<Timestamp> {
    let of_taint = |taint: &Taint| {
        let seconds = find_toleration(pod, taint).map_or(Some(0), |toleration| toleration.toleration_seconds)?;
        timers.get(timer_name(taint))?.checked_add(SignedDuration::from_secs(seconds.max(0))).ok()
    };
    no_execute(node).filter_map(of_taint).min()
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let known = self.tainted_since.lock().remove(&key);
        let Some(pod) = self.pods.get(&key).filter(|pod| !pods::is_deleting(pod)) else { return Ok(Next::Done) };
        let Some(node) = pods::node(&pod).and_then(|name| self.nodes.named(name)) else { return Ok(Next::Done) };
        let now = self.clock.now();
        let old = known.filter(|(uid, _)| uid == pods::uid(&pod)).map(|(_, timers)| timers).unwrap_or_default();
        let timers = update_timers(&old, &node, now);
        let Some(deadline) = deadline(&pod, &node, &timers) else {
            if !old.is_empty() {
                self.recorder.event(pod.as_ref(), EventKind::Normal, "TaintManagerEviction", format!("Cancelling deletion of Pod {key}"));
            }
            return Ok(Next::Done);
        };
        // Kept until the eviction succeeds, so that a retry does not start the time again.
        self.tainted_since.lock().insert(key.clone(), (pods::uid(&pod).to_owned(), timers));
        if now < deadline {
            return Ok(Next::After(deadline.duration_since(now).unsigned_abs()));
        }
        match self.evict(&key, &pod).await {
            Err(error) if !error.is_gone() => return Err(error),
            _ => self.tainted_since.lock().remove(&key),
        };
        Ok(Next::Done)
    }

    async fn evict(&self, key: &Key, pod: &Pod) -> Result<(), RequestError> {
        self.recorder.event(pod, EventKind::Normal, "TaintManagerEviction", format!("Marking for deletion Pod {key}"));
        let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"conditions": [{
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "DeletionByTaintManager",
            "message": "Taint manager: deleting due to NoExecute taint",
            "lastTransitionTime": Time(self.clock.now()),
            "observedGeneration": pod.metadata.generation,
        }]}});
        self.objects.strategic_status::<Pod>(key.namespace(), &key.name, patch).await?;
        self.objects.delete::<Pod>(key.namespace(), &key.name, &Deletion::of_uid(pods::uid(pod))).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    /// The deadline, in seconds, after the pod has been seen with each of these sets of taints, 100 seconds apart.
    fn deadline_after(tolerations: serde_json::Value, history: &[&[&str]]) -> Option<i64> {
        let pod: Pod = serde_json::from_value(json!({"spec": {"tolerations": tolerations}})).unwrap();
        let (mut timers, mut node) = (Timers::new(), Node::default());
        for (keys, step) in history.iter().zip(0..) {
            let taints: Vec<_> = keys.iter().map(|key| json!({"key": key, "effect": "NoExecute"})).collect();
            node = serde_json::from_value(json!({"spec": {"taints": taints}})).unwrap();
            timers = update_timers(&timers, &node, Timestamp::from_second(100 * step).unwrap());
        }
        deadline(&pod, &node, &timers).map(Timestamp::as_second)
    }

    fn toleration(key: &str, seconds: Option<i64>) -> serde_json::Value {
        json!({"key": key, "operator": "Exists", "tolerationSeconds": seconds})
    }

    #[test]
    fn the_first_matching_toleration_sets_the_deadline() {
        for (seconds, expected) in [
            (vec![], Some(0)),
            (vec![None], None),
            (vec![Some(300), Some(20)], Some(300)),
            (vec![None, Some(20)], None),
            (vec![Some(20), None], Some(20)),
            (vec![Some(-5)], Some(0)),
            (vec![Some(i64::MAX)], None),
        ] {
            assert_eq!(
                deadline_after(seconds.iter().map(|seconds| toleration("", *seconds)).collect(), &[&["k"]]),
                expected,
                "{seconds:?}"
            );
        }
        assert_eq!(deadline_after(json!([]), &[&[]]), None);
    }

    #[test]
    fn each_taint_has_its_own_timer_and_the_earliest_decides() {
        let tolerations = json!([toleration("a", Some(300)), toleration("b", Some(20))]);
        assert_eq!(deadline_after(tolerations.clone(), &[&["a"], &["a", "b"]]), Some(120));
        assert_eq!(deadline_after(tolerations, &[&["a"], &[], &["a"]]), Some(500));
    }

    #[test]
    fn a_change_between_not_ready_and_unreachable_does_not_restart_the_toleration() {
        let history: [&[&str]; 2] = [&["node.kubernetes.io/not-ready"], &["node.kubernetes.io/unreachable"]];
        assert_eq!(deadline_after(json!([toleration("", Some(300))]), &history), Some(300));
    }
}
