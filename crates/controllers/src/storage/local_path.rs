//! The `local-path` provisioner: a volume is a directory on the node that the scheduler chose for its first pod.
//!
//! It follows the protocol of an external provisioner. The node's kubelet creates and deletes the directory on request, so there is no
//! helper pod, and nodes need no rights to PersistentVolumes. The directory exists before the PersistentVolume does, and a finalizer holds
//! the PersistentVolume until the directory is gone.

mod class;
mod kubelet;
mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use tricorn_client::EventKind::{Normal, Warning};
use tricorn_client::volumes::{SELECTED_NODE, capacity, claim_class, volume_name};
use tricorn_client::{Deletion, Informer, Key, Next, Objects, Recorder, RequestError};

use super::expand::needs_expansion;
use crate::framework::{Builder, Context, ControllerError};
use kubelet::{Directories, Kubelets};
use plan::Reclaim;

/// The name that a StorageClass gives as its `provisioner`.
const PROVISIONER: &str = "tricorn.dev/local-path";
/// The delay before a rejected claim or a failed deletion is retried. It does not grow, so that a node that returns after days is soon
/// cleaned up.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// Workers mostly wait for kubelets, and a node that is down must not delay the others.
const WORKERS: usize = 16;

struct Provisioner {
    objects: Objects,
    recorder: Recorder,
    directories: Arc<dyn Directories>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
}

/// Runs the provisioner and keeps its default class. With `--disable local-storage` it only removes that class.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let kubelets = Arc::new(Kubelets(context.client.clone()));
    run_with(context, kubelets).await
}

async fn run_with(context: Context, directories: Arc<dyn Directories>) -> Result<(), ControllerError> {
    if !context.config.local_storage {
        return class::run(&context).await;
    }
    let mut provisioning = Builder::new(&context, "local-path-provision").workers(WORKERS);
    let mut reclaiming = Builder::new(&context, "local-path-reclaim").workers(WORKERS);
    reclaiming.reads::<Node>();
    let this = Arc::new(Provisioner {
        objects: context.objects(),
        recorder: context.recorder.clone(),
        directories,
        claims: provisioning.watches(),
        volumes: reclaiming.watches(),
        classes: provisioning.reads(),
        nodes: provisioning.reads(),
    });
    let provisioning = provisioning.reconcile(this.clone(), Provisioner::provision);
    tokio::try_join!(class::run(&context), provisioning, reclaiming.reconcile(this, Provisioner::reclaim)).map(drop)
}

impl Provisioner {
    async fn provision(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        match self.claims.get(&key) {
            Some(claim) if needs_expansion(&claim) => return self.expand(&claim).await,
            Some(claim) if plan::needs_volume(&claim) => {}
            _ => return Ok(Next::Done),
        }
        // The cache may still show a claim whose volume has been created, released and deleted since.
        let claim = self.objects.get::<PersistentVolumeClaim>(key.namespace(), &key.name).await?;
        let Some(mut claim) = claim.filter(plan::needs_volume) else { return Ok(Next::Done) };
        let name = plan::volume_name(&claim);
        if self.objects.get::<PersistentVolume>(None, &name).await?.is_some() {
            return Ok(Next::Done);
        }
        let class_name = claim_class(&claim).to_owned();
        let failed = |claim: &PersistentVolumeClaim, cause: String| {
            let message = format!("failed to provision volume with StorageClass {class_name:?}: {cause}");
            self.recorder.event(claim, Warning, "ProvisioningFailed", message);
        };
        let class = self.classes.named(&class_name).ok_or_else(|| "the class does not exist".to_owned());
        let (class, node) = match class.and_then(|class| plan::check(&claim, &class).map(|node| (class, node))) {
            Ok((class, Some(node))) => (class, node),
            Ok((_, None)) => return Ok(Next::Done),
            Err(cause) => {
                failed(&claim, cause);
                return Ok(Next::After(RETRY_INTERVAL));
            }
        };
        let path = match async { self.directories.create(&*self.node(&node)?, &name).await }.await {
            Ok(path) => path,
            Err(cause) => {
                failed(&claim, format!("node {node}: {cause}"));
                // This tells the scheduler to choose a node again.
                claim.annotations_mut().remove(SELECTED_NODE);
                return self.objects.update(&claim).await.map(|_| Next::Done);
            }
        };
        self.objects.create(&plan::volume(&claim, &class, &node, path)).await.inspect_err(|error| {
            // AlreadyExists means that an earlier attempt succeeded, which the retry finds out.
            if !error.is_already_exists() {
                failed(&claim, error.to_string());
            }
        })?;
        self.recorder.event(&claim, Normal, "ProvisioningSucceeded", format!("Successfully provisioned volume {name}"));
        Ok(Next::Done)
    }

    /// A directory has no size of its own, so only the numbers change. The kubelet enforces the volume's.
    async fn expand(&self, claim: &PersistentVolumeClaim) -> Result<Next, RequestError> {
        let Some(name) = volume_name(claim) else { return Ok(Next::Done) };
        let volume = self.objects.get::<PersistentVolume>(None, name).await?;
        if let Some((volume, claim)) = volume.and_then(|volume| plan::expand(volume, claim)) {
            self.objects.update(&volume).await?;
            self.objects.update_status(&claim).await?;
            self.recorder.event(&claim, Normal, "VolumeResizeSuccessful", format!("Resized volume {name} to {}", capacity(&volume)));
        }
        Ok(Next::Done)
    }

    async fn reclaim(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        if self.volumes.get(&key).is_none_or(|volume| plan::reclaim(&volume) == Reclaim::Nothing) {
            return Ok(Next::Done);
        }
        // Data is deleted only on the evidence of fresh reads: the policy may have just been changed to Retain.
        let Some(volume) = self.objects.get::<PersistentVolume>(None, &key.name).await? else { return Ok(Next::Done) };
        match plan::reclaim(&volume) {
            Reclaim::Nothing => {}
            Reclaim::RemoveFinalizer => self.remove_finalizer(&volume).await?,
            Reclaim::DeleteData { claim, claim_uid, node, path } => {
                // The phase lags behind an administrator who points claimRef at a new claim.
                let claim = self.objects.get::<PersistentVolumeClaim>(claim.namespace(), &claim.name).await?;
                if claim.is_some_and(|claim| claim.uid() == Some(claim_uid)) {
                    return Ok(Next::After(RETRY_INTERVAL));
                }
                if let Err(cause) = async { self.directories.delete(&*self.node(&node)?, &key.name, &path).await }.await {
                    self.recorder.event(&volume, Warning, "VolumeFailedDelete", format!("failed to delete {path} on node {node}: {cause}"));
                    return Ok(Next::After(RETRY_INTERVAL));
                }
                self.remove_finalizer(&volume).await?;
                self.objects.delete::<PersistentVolume>(None, &key.name, &Deletion::of_uid(volume.uid().unwrap_or_default())).await?;
            }
        }
        Ok(Next::Done)
    }

    async fn remove_finalizer(&self, volume: &PersistentVolume) -> Result<(), RequestError> {
        let mut volume = volume.clone();
        volume.finalizers_mut().retain(|finalizer| finalizer != plan::FINALIZER);
        self.objects.update(&volume).await.map(drop)
    }

    /// The name comes from an annotation that users can write. Only the name of an existing Node may become part of a URL.
    fn node(&self, name: &str) -> Result<Arc<Node>, String> {
        self.nodes.named(name).ok_or_else(|| "the node does not exist".to_owned())
    }
}
