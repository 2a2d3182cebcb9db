//! Deletes pods from nodes with a NoExecute taint that they do not tolerate, or whose toleration has run out.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tricorn_client::scheduling::tolerates;
use tricorn_client::{Change, Clock, Deletion, EventKind, Informer, Key, Next, Objects, Recorder, RequestError};

use super::taints;
use crate::framework::{Builder, Context, ControllerError, pods};

const WORKERS: usize = 8;

struct Controller {
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    /// For each pod whose toleration is running out: its UID, and when it was first seen with the taint.
    tainted_since: Mutex<HashMap<Key, (String, Timestamp)>>,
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

/// When a pod must be evicted; `None` if never.
///
/// As upstream, a toleration runs from `since`, when this controller first saw the pod on the tainted node: a taint need not say when
/// it was added, and may be older than the pod or than this leader. For a taint that was added later, it runs from then.
fn deadline<'a>(tolerations: &[Toleration], taints: impl Iterator<Item = &'a Taint>, since: Timestamp) -> Option<Timestamp> {
    let of_taint = |taint: &Taint| {
        let mut matching = tolerations.iter().filter(|toleration| tolerates(toleration, taint)).peekable();
        if matching.peek().is_none() {
            return Some(since);
        }
        let seconds = matching.filter_map(|toleration| toleration.toleration_seconds).min()?;
        let start = taint.time_added.as_ref().map_or(since, |added| added.0.max(since));
        start.checked_add(SignedDuration::from_secs(seconds.max(0))).ok()
    };
    taints.filter_map(of_taint).min()
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let known = self.tainted_since.lock().remove(&key);
        let Some(pod) = self.pods.get(&key).filter(|pod| !pods::is_deleting(pod)) else { return Ok(Next::Done) };
        let Some(node) = pods::node(&pod).and_then(|name| self.nodes.named(name)) else { return Ok(Next::Done) };
        let now = self.clock.now();
        let since = known.filter(|(uid, _)| uid == pods::uid(&pod)).map_or(now, |(_, since)| since);
        let Some(deadline) = deadline(tolerations(&pod), no_execute(&node), since) else { return Ok(Next::Done) };
        // Kept until the eviction succeeds, so that a retry does not start the time again.
        self.tainted_since.lock().insert(key.clone(), (pods::uid(&pod).to_owned(), since));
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
        }]}});
        self.objects.strategic_status::<Pod>(key.namespace(), &key.name, patch).await?;
        self.objects.delete::<Pod>(key.namespace(), &key.name, &Deletion::of_uid(pods::uid(pod))).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn the_shortest_toleration_sets_the_deadline() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let taint = |added| Taint { key: "k".into(), effect: "NoExecute".into(), time_added: Some(Time(at(added))), value: None };
        let toleration = |seconds| Toleration { operator: Some("Exists".into()), toleration_seconds: seconds, ..Default::default() };
        for (tolerations, added, expected) in [
            (vec![], 1, Some(100)),
            (vec![toleration(None)], 1, None),
            (vec![toleration(Some(300))], 1, Some(400)),
            (vec![toleration(Some(300)), toleration(Some(20))], 1, Some(120)),
            (vec![toleration(Some(0))], 1, Some(100)),
            (vec![toleration(Some(i64::MAX))], 1, None),
            (vec![toleration(Some(300))], 700, Some(1000)),
        ] {
            assert_eq!(deadline(&tolerations, [taint(added)].iter(), at(100)), expected.map(at), "{tolerations:?}");
        }
        assert_eq!(deadline(&[], [].iter(), at(0)), None);
    }
}
