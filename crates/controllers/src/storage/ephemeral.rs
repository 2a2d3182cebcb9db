//! Creates the claims of generic ephemeral volumes. Each is owned by its pod, so the garbage collector deletes it with the pod.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimTemplate, Pod, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tricorn_client::{Change, EventKind, Informer, Key, Next, Objects, Queue, Recorder, RequestError, volumes};

use crate::framework::{Builder, Context, ControllerError, owners, pods};

struct Controller {
    pods: Informer<Pod>,
    claims: Informer<PersistentVolumeClaim>,
    objects: Objects,
    recorder: Recorder,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "ephemeral_volume").workers(5);
    let this = Arc::new(Controller {
        pods: builder.reads(),
        claims: builder.reads(),
        objects: context.objects(),
        recorder: context.recorder.named("ephemeral_volume"),
    });
    builder.on_change(&this.pods, |change: &Change<Pod>, queue: &Queue<Key>| {
        let pod = change.latest();
        if templates(pod).next().is_some() {
            queue.add(Key::of(&**pod));
        }
    });
    let pods_by_claim = builder.index(pods::by_claim);
    builder.on_change(&this.claims, move |change: &Change<PersistentVolumeClaim>, queue: &Queue<Key>| {
        pods_by_claim.get(&Key::of(&**change.latest()).to_string()).iter().for_each(|pod| queue.add(Key::of(&**pod)));
    });
    builder.reconcile(this, Controller::reconcile).await
}

fn templates(pod: &Pod) -> impl Iterator<Item = (&Volume, &PersistentVolumeClaimTemplate)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| Some((volume, volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?)))
}

fn new_claim(pod: &Pod, key: Key, template: &PersistentVolumeClaimTemplate) -> PersistentVolumeClaim {
    let ObjectMeta { labels, annotations, .. } = template.metadata.clone().unwrap_or_default();
    let metadata = ObjectMeta {
        name: Some(key.name),
        namespace: Some(key.namespace),
        labels,
        annotations,
        owner_references: Some(vec![owners::controller_reference(pod)]),
        ..ObjectMeta::default()
    };
    PersistentVolumeClaim { metadata, spec: Some(template.spec.clone()), status: None }
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(pod) = self.pods.get(&key).filter(|pod| pods::is_active(pod)) else { return Ok(Next::Done) };
        for (volume, template) in templates(&pod) {
            let Some(name) = volumes::claim_name(&pod, volume) else { continue };
            let claim_key = Key::new(&key.namespace, name);
            let warn = |cause: String| {
                self.recorder.event(&*pod, EventKind::Warning, "FailedBinding", format!("ephemeral volume {}: {cause}", volume.name));
            };
            match self.claims.get(&claim_key) {
                Some(claim) if volumes::is_created_for(&claim, &pod) => {}
                Some(_) => warn(format!("PVC {claim_key} was not created for pod {key} (pod is not owner)")),
                None => match self.objects.create(&new_claim(&pod, claim_key, template)).await {
                    // The pod is queued again when a claim that exists already reaches the cache.
                    Err(error) if !error.is_already_exists() && !error.is_namespace_terminating() => {
                        warn(error.to_string());
                        return Err(error);
                    }
                    _ => {}
                },
            }
        }
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use kube::ResourceExt;
    use serde_json::json;

    use super::*;
    use crate::framework::harness::Harness;

    #[tokio::test]
    async fn a_pod_gets_its_own_claim_and_never_that_of_another() {
        let h = Harness::start(&["ephemeral-volume-controller", "pvc-protection-controller"]).await;
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let other: PersistentVolumeClaim = h.create(json!({"metadata": {"name": "p-data"}, "spec": spec})).await;
        let volume = json!({"name": "data", "ephemeral": {"volumeClaimTemplate": {"metadata": {"labels": {"a": "b"}}, "spec": spec}}});
        let containers = json!([{"name": "c", "image": "i"}]);
        let pod: Pod = h.create(json!({"metadata": {"name": "p"}, "spec": {"containers": containers, "volumes": [volume]}})).await;
        assert!(h.wait_event("FailedBinding").await.message.unwrap().contains("was not created for pod default/p"));
        assert!(h.get::<PersistentVolumeClaim>("p-data").await.unwrap().owner_references().is_empty());

        h.delete::<PersistentVolumeClaim>("p-data").await;
        let claim = h.wait_for::<PersistentVolumeClaim>("p-data", |claim| claim.uid() != other.uid()).await;
        assert!(volumes::is_created_for(&claim, &pod));
        assert_eq!(claim.labels()["a"], "b");
    }
}
