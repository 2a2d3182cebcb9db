//! Keeps the condition `Unused` of bound claims. Its transition time tells since when no pod has used a claim.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use tricorn_client::{Clock, Index, Informer, Key, Next, Objects, RequestError, volumes};

use super::protection::queue_claims;
use crate::framework::{Builder, Context, ControllerError, pods};

const UNUSED: &str = "Unused";

struct Controller {
    claims: Informer<PersistentVolumeClaim>,
    pods_by_claim: Index<Pod>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "pvc-unused").workers(2);
    let pods_by_claim = builder.index(pods::by_claim);
    builder.on_change(pods_by_claim.informer(), queue_claims);
    let this = Controller { claims: builder.watches(), pods_by_claim, objects: context.objects(), clock: context.clock.clone() };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(claim) = self.claims.get(&key) else { return Ok(Next::Done) };
        let is_used = self.pods_by_claim.get(&key.to_string()).iter().any(|pod| uses(pod, &claim));
        if let Some(claim) = with_condition(&claim, is_used, self.clock.now()) {
            self.objects.update_status(&claim).await?;
        }
        Ok(Next::Done)
    }
}

/// Unlike for a claim's protection, a pod without a node counts, and one that has ended does not.
fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let mut named =
        pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter(|v| volumes::claim_name(pod, v) == claim.metadata.name);
    !pods::is_terminal(pod) && named.any(|volume| volume.ephemeral.is_none() || volumes::is_created_for(claim, pod))
}

/// The claim with its new condition, or `None` if it needs no write. One that is not bound yet is left to the binder.
fn with_condition(claim: &PersistentVolumeClaim, is_used: bool, now: Timestamp) -> Option<PersistentVolumeClaim> {
    let (status, reason, message) = match is_used {
        true => ("False", "PodUsingPVC", "A pod is currently referencing this PVC"),
        false => ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC"),
    };
    let before = claim.status.as_ref().filter(|before| before.phase.as_deref() == Some("Bound"))?;
    if claim.metadata.deletion_timestamp.is_some()
        || before.conditions.iter().flatten().any(|old| old.type_ == UNUSED && old.status == status)
    {
        return None;
    }
    let mut claim = claim.clone();
    let conditions = claim.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != UNUSED);
    conditions.push(PersistentVolumeClaimCondition {
        type_: UNUSED.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(Time(now)),
        last_probe_time: None,
    });
    Some(claim)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::framework::harness::Harness;

    #[tokio::test]
    async fn a_bound_claim_is_unused_while_no_pod_that_can_still_run_names_it() {
        let h = Harness::start(&["pvc-protection-controller"]).await;
        let conditions = async || {
            h.wait_idle().await;
            let all = h.get::<PersistentVolumeClaim>("c").await.unwrap().status.unwrap().conditions.unwrap_or_default();
            Vec::from_iter(all.iter().map(|condition| format!("{}={}", condition.type_, condition.status)))
        };
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        h.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": spec})).await;
        assert!(conditions().await.is_empty());
        let status = json!({"phase": "Bound", "conditions": [{"type": "Resizing", "status": "True"}]});
        h.patch_status::<PersistentVolumeClaim>("c", json!({"status": status})).await;
        assert_eq!(conditions().await, ["Resizing=True", "Unused=True"]);

        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "c"}});
        h.create::<Pod>(json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}], "volumes": [volume]}}))
            .await;
        assert_eq!(conditions().await, ["Resizing=True", "Unused=False"]);
        h.set_phase("p", "Succeeded").await;
        assert_eq!(conditions().await, ["Resizing=True", "Unused=True"]);
    }
}
