//! Says on a claim whose request has grown who is to expand it. The work is done by the CSI driver's resizer and the kubelet, or by
//! the `local-path` provisioner.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use tricorn_client::{EventKind, Informer, Key, Next, Recorder, RequestError, volumes};
use tricorn_meta::Quantity;

use crate::framework::{Builder, Context, ControllerError};

struct Controller {
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    recorder: Recorder,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "volume_expand").workers(1);
    let this = Controller { claims: builder.reads(), volumes: builder.reads(), recorder: context.recorder.named("volume_expand") };
    builder.on_change(&this.claims, |change, queue| {
        let claim = change.latest();
        if change.old().is_none_or(|old| volumes::requested_size(old) < volumes::requested_size(claim)) {
            queue.add(Key::of(&**claim));
        }
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

/// Whether a bound claim requests more than it has.
pub(super) fn needs_expansion(claim: &PersistentVolumeClaim) -> bool {
    let size = claim.status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage")?.0.parse::<Quantity>().ok());
    size.is_some_and(|size| size < volumes::requested_size(claim))
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(claim) = self.claims.get(&key).filter(|claim| needs_expansion(claim)) else { return Ok(Next::Done) };
        let volume = volumes::volume_name(&claim).and_then(|name| self.volumes.named(name));
        if volume.is_some_and(|volume| volumes::capacity(&volume) < volumes::requested_size(&claim)) {
            self.recorder.event(&*claim, EventKind::Normal, "ExternalExpanding", "waiting for an external controller to expand this PVC");
        }
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::storage::v1::StorageClass;
    use serde_json::json;

    use super::*;
    use crate::framework::harness::Harness;

    #[tokio::test]
    async fn a_grown_claim_waits_for_the_resizer_and_keeps_its_capacity() {
        let h = Harness::start(&["expand-controller", "persistent-volume-binder"]).await;
        h.create::<StorageClass>(json!({"metadata": {"name": "s"}, "provisioner": "d", "allowVolumeExpansion": true})).await;
        let (modes, size, csi) = (["ReadWriteOnce"], json!({"storage": "1Gi"}), json!({"driver": "d", "volumeHandle": "h"}));
        let spec = json!({"accessModes": modes, "storageClassName": "s", "capacity": size, "csi": csi});
        h.create::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": spec})).await;
        let spec = json!({"accessModes": modes, "storageClassName": "s", "resources": {"requests": size}});
        h.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "c"}, "spec": spec})).await;
        h.wait_for::<PersistentVolumeClaim>("c", |claim| claim.status.as_ref().is_some_and(|status| status.capacity.is_some())).await;

        h.patch::<PersistentVolumeClaim>("c", json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}})).await;
        h.wait_event("ExternalExpanding").await;
        // The resizer grows the volume first. The claim's capacity is the kubelet's to change, once the file system has grown.
        h.patch::<PersistentVolume>("v", json!({"spec": {"capacity": {"storage": "2Gi"}}})).await;
        h.wait_idle().await;
        assert!(needs_expansion(&h.get("c").await.unwrap()));
    }
}
