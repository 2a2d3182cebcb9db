//! Resets a pod's DisruptionTarget condition when the disruption that it announced has not happened.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tricorn_client::{Change, Clock, Informer, Key, Next, Objects, Queue, RequestError};

use crate::framework::{Builder, Context, ControllerError, pods};

const DISRUPTION_TARGET: &str = "DisruptionTarget";
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(2);

struct Controller {
    pods: Informer<Pod>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "stale_pod_disruption").workers(1);
    let this = Arc::new(Controller { pods: builder.reads(), objects: context.objects(), clock: context.clock.clone() });
    builder.on_change(&this.pods, |change: &Change<Pod>, queue: &Queue<Key>| {
        if stale_at(change.latest()).is_some() {
            queue.add(Key::of(&**change.latest()));
        }
    });
    builder.reconcile(this, Controller::reconcile).await
}

/// When the pod's condition becomes stale. A kubelet's never does, since the kubelet ends the pod without deleting it.
fn stale_at(pod: &Pod) -> Option<Timestamp> {
    let condition = pods::condition(pod, DISRUPTION_TARGET)?;
    let pending = pods::is_active(pod) && condition.status == "True" && condition.reason.as_deref() != Some("TerminationByKubelet");
    condition.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0).checked_add(STALE_AFTER).ok().filter(|_| pending)
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(pod) = self.pods.get(&key) else { return Ok(Next::Done) };
        let Some(stale_at) = stale_at(&pod) else { return Ok(Next::Done) };
        let now = self.clock.now();
        if now < stale_at {
            return Ok(Next::After(self.clock.until(stale_at)));
        }
        let reset = PodCondition {
            type_: DISRUPTION_TARGET.to_owned(),
            status: "False".to_owned(),
            last_transition_time: Some(Time(now)),
            observed_generation: pod.metadata.generation,
            ..PodCondition::default()
        };
        let mut pod = Arc::unwrap_or_clone(pod);
        let conditions = pod.status.iter_mut().flat_map(|status| status.conditions.iter_mut().flatten());
        conditions.filter(|condition| condition.type_ == DISRUPTION_TARGET).for_each(|condition| *condition = reset.clone());
        self.objects.update_status(&pod).await.map(|_| Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::framework::harness::Harness;

    #[tokio::test]
    async fn only_a_disruption_that_did_not_happen_is_reset() {
        let h = Harness::start(&["disruption-controller"]).await;
        let in_an_hour = Time(h.clock.now() + SignedDuration::from_hours(1));
        for (name, reason) in [("a", "PreemptionByScheduler"), ("b", "TerminationByKubelet")] {
            h.create::<Pod>(json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}})).await;
            let condition = json!({"type": DISRUPTION_TARGET, "status": "True", "reason": reason, "lastTransitionTime": in_an_hour});
            h.patch_status::<Pod>(name, json!({"status": {"conditions": [condition]}})).await;
        }
        for (wait, expected) in [(3000, ["True", "True"]), (720, ["False", "True"])] {
            h.advance(Duration::from_secs(wait)).await;
            let all = h.list::<Pod>().await;
            assert_eq!(all.iter().map(|pod| &pods::condition(pod, DISRUPTION_TARGET).unwrap().status).collect::<Vec<_>>(), expected);
        }
    }
}
