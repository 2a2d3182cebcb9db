//! The persistent volume binder: binds claims to volumes, passes claims to provisioners, and releases volumes whose claim is gone.
//!
//! A binding is two references, written without a transaction: first the volume's `claimRef`, then the claim's `volumeName`. Each write is
//! conditional on the version that was read, so a volume never gets two claims, and a binding that was interrupted is completed from
//! its first half. The two caches lag independently, so whatever undoes a binding is decided again from a fresh read.

mod claim;
#[cfg(test)]
mod tests;
mod volume;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use tracing::info;
use tricorn_client::{Change, EventKind, Index, Informer, Key, Next, Objects, Queue, Recorder, RequestError, volumes};

use self::claim::ClaimAction;
use self::volume::VolumeAction;
use crate::framework::{Builder, Context, ControllerError, pods};

/// How often the event that explains a Pending claim is repeated, so that it is current and does not expire.
const PENDING_RECHECK: Duration = Duration::from_secs(60);

struct Binder {
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    claims_by_volume: Index<PersistentVolumeClaim>,
    waiting_claims_by_class: Index<PersistentVolumeClaim>,
    volumes_by_claim: Index<PersistentVolume>,
    free_volumes_by_class: Index<PersistentVolume>,
    pods_by_claim: Index<Pod>,
    objects: Objects,
    recorder: Recorder,
}

/// Runs the binder until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    // One worker, since several would choose the same free volume and all but one would have to start again.
    let mut claims = Builder::new(&context, "claims").workers(1);
    let mut volumes = Builder::new(&context, "volumes").workers(2);
    let this = Arc::new(Binder {
        claims: claims.watches(),
        volumes: volumes.watches(),
        classes: claims.reads(),
        claims_by_volume: claims.index(claim_by_volume),
        waiting_claims_by_class: claims.index(waiting_claim_by_class),
        volumes_by_claim: volumes.index(volume_by_claim),
        free_volumes_by_class: claims.index(free_volume_by_class),
        pods_by_claim: claims.index(pods::by_claim),
        objects: context.objects(),
        recorder: context.recorder.named("persistentvolume-controller"),
    });
    let binder = this.clone();
    claims.on_change(&this.volumes, move |change: &Change<PersistentVolume>, queue: &Queue<Key>| {
        let volume = change.latest();
        let naming = binder.claims_by_volume.get(&volume.name_any());
        let waiting = free_volume_by_class(volume).into_iter().flat_map(|class| binder.waiting_claims_by_class.get(&class));
        naming.into_iter().chain(waiting).map(|claim| Key::of(&*claim)).chain(volume::claim_key(volume)).for_each(|key| queue.add(key));
    });
    let binder = this.clone();
    claims.on_change(&this.classes, move |change: &Change<StorageClass>, queue: &Queue<Key>| {
        // Claims without a class may be waiting for a default.
        for class in [&change.latest().name_any(), ""] {
            binder.waiting_claims_by_class.get(class).iter().for_each(|claim| queue.add(Key::of(&**claim)));
        }
    });
    let binder = this.clone();
    volumes.on_change(&this.claims, move |change: &Change<PersistentVolumeClaim>, queue: &Queue<Key>| {
        binder.volumes_by_claim.get(&Key::of(&**change.latest()).to_string()).iter().for_each(|volume| queue.add(Key::of(&**volume)));
    });
    tokio::try_join!(claims.reconcile(this.clone(), Binder::reconcile_claim), volumes.reconcile(this, Binder::reconcile_volume))?;
    Ok(())
}

fn claim_by_volume(claim: &PersistentVolumeClaim) -> Vec<String> {
    volumes::volume_name(claim).map(str::to_owned).into_iter().collect()
}

fn waiting_claim_by_class(claim: &PersistentVolumeClaim) -> Vec<String> {
    claim::needs_volume(claim).then(|| volumes::claim_class(claim).to_owned()).into_iter().collect()
}

fn volume_by_claim(volume: &PersistentVolume) -> Vec<String> {
    volume::claim_key(volume).iter().map(Key::to_string).collect()
}

fn free_volume_by_class(volume: &PersistentVolume) -> Vec<String> {
    volume::claim_ref(volume).is_none().then(|| volumes::volume_class(volume).to_owned()).into_iter().collect()
}

impl Binder {
    async fn reconcile_claim(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(claim) = self.claims.get(&key) else { return Ok(Next::Done) };
        if claim::needs_volume(&claim) {
            let mut candidates = self.volumes_by_claim.get(&key.to_string());
            candidates.extend(self.free_volumes_by_class.get(volumes::claim_class(&claim)));
            return self.execute(&claim, claim::choose(&claim, &candidates, &self.classes.all())).await;
        }
        let name = volumes::volume_name(&claim);
        let mut volume = name.and_then(|name| self.volumes.named(name));
        if let (Some(name), ClaimAction::Lost(..)) = (name, claim::check(&claim, volume.as_deref())) {
            volume = self.objects.get(None, name).await?.map(Arc::new);
        }
        self.execute(&claim, claim::check(&claim, volume.as_deref())).await
    }

    async fn execute(&self, claim: &PersistentVolumeClaim, action: ClaimAction<'_>) -> Result<Next, RequestError> {
        let event = match action {
            ClaimAction::Bind(volume) => return self.bind(claim, volume).await.map(|()| Next::Done),
            ClaimAction::AssignClass(class) => {
                let mut claim = claim.clone();
                claim.spec.get_or_insert_default().storage_class_name = Some(class.to_owned());
                return self.objects.update(&claim).await.map(|_| Next::Done);
            }
            ClaimAction::Lost(reason, message) => {
                if claim::phase(claim) != "Lost" {
                    self.objects.update_status(&claim::with_unbound_status(claim, "Lost")).await?;
                    self.recorder.event(claim, EventKind::Warning, reason, message);
                }
                return Ok(Next::Done);
            }
            ClaimAction::Provision(provisioner) => {
                let annotated = claim::with_provisioner(claim, provisioner);
                if annotated != *claim {
                    return self.objects.update(&annotated).await.map(|_| Next::Done);
                }
                let message = format!(
                    "Waiting for the provisioner '{provisioner}' or an administrator to create a volume. \
                     If this takes long, check that the provisioner is running."
                );
                Some((EventKind::Normal, "ExternalProvisioning", message))
            }
            ClaimAction::AwaitConsumer => Some(self.consumer_event(claim)),
            ClaimAction::Pending(event) => event,
        };
        if claim::phase(claim) != "Pending" {
            self.objects.update_status(&claim::with_unbound_status(claim, "Pending")).await?;
        }
        let Some((kind, reason, message)) = event else { return Ok(Next::Done) };
        self.recorder.event(claim, kind, reason, message);
        Ok(Next::After(PENDING_RECHECK))
    }

    fn consumer_event(&self, claim: &PersistentVolumeClaim) -> (EventKind, &'static str, String) {
        let consumers = self.pods_by_claim.get(&Key::of(claim).to_string());
        let names: Vec<_> =
            consumers.iter().filter(|pod| pods::is_active(pod) && pods::node(pod).is_none()).map(|pod| pods::name(pod)).collect();
        let (reason, message) = match names[..] {
            [] => ("WaitForFirstConsumer", "waiting for first consumer to be created before binding".to_owned()),
            [name] => ("WaitForPodScheduled", format!("waiting for pod {name} to be scheduled")),
            _ => ("WaitForPodScheduled", format!("waiting for pods {} to be scheduled", names.join(","))),
        };
        (EventKind::Normal, reason, message)
    }

    /// Writes those parts of the binding that are missing.
    async fn bind(&self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<(), RequestError> {
        let mut bound_volume = volumes::with_claim_ref(volume, claim);
        if bound_volume != *volume {
            bound_volume = self.objects.update(&bound_volume).await?;
        }
        self.set_phase(&bound_volume, "Bound", None).await?;
        let mut bound_claim = claim::with_volume(claim, volume);
        if bound_claim != *claim {
            bound_claim = self.objects.update(&bound_claim).await?;
        }
        let with_status = claim::with_bound_status(&bound_claim, volume);
        if with_status != bound_claim {
            self.objects.update_status(&with_status).await?;
        }
        Ok(())
    }

    async fn reconcile_volume(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(volume) = self.volumes.get(&key) else { return Ok(Next::Done) };
        let claim_key = volume::claim_key(&volume);
        let mut action = volume::plan(&volume, claim_key.as_ref().and_then(|key| self.claims.get(key)).as_deref());
        // The cache may not have seen the claim yet, or may still hold an earlier claim of the same name.
        if let (Some(key), VolumeAction::Release | VolumeAction::Unbind | VolumeAction::Fail(..)) = (&claim_key, &action) {
            let claim = self.objects.get::<PersistentVolumeClaim>(key.namespace(), &key.name).await?;
            action = volume::plan(&volume, claim.as_ref());
            // If the claim is deleted before the cache has seen it, no change of the claim queues this volume again.
            if action == VolumeAction::Wait || action == VolumeAction::Phase("Bound") {
                return Ok(Next::After(Duration::from_secs(1)));
            }
        }
        match action {
            VolumeAction::Wait => {}
            VolumeAction::Phase(phase) => self.set_phase(&volume, phase, None).await?,
            VolumeAction::Mismatch(mismatch) => {
                let message = format!("Cannot bind to the claim that this volume is reserved for: {mismatch}");
                self.recorder.event(&*volume, EventKind::Warning, "VolumeMismatch", message);
            }
            VolumeAction::Unbind => drop(self.objects.update(&volume::unbound(&volume)).await?),
            VolumeAction::Release => {
                self.set_phase(&volume, "Released", None).await?;
                info!(volume = %key, "released a persistent volume because its claim was deleted");
            }
            VolumeAction::Fail(reason, message) => {
                self.set_phase(&volume, "Failed", Some(message)).await?;
                self.recorder.event(&*volume, EventKind::Warning, reason, message);
            }
        }
        Ok(Next::Done)
    }

    async fn set_phase(&self, volume: &PersistentVolume, phase: &str, message: Option<&str>) -> Result<(), RequestError> {
        if volumes::volume_phase(volume) != phase {
            let mut volume = volume.clone();
            let status = volume.status.get_or_insert_default();
            (status.phase, status.message) = (Some(phase.to_owned()), message.map(str::to_owned));
            self.objects.update_status(&volume).await?;
        }
        Ok(())
    }
}
