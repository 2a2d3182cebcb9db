//! `persistentVolumeClaim` and generic `ephemeral` volumes, bound to `local` or `hostPath` PersistentVolumes.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec};
use kube::ResourceExt;
use tricorn_client::{Kind, Objects, volumes as rules};

use super::{Plugin, SetUp, host_path, set_up_failed, type_name};
use crate::error::Error;
use crate::pod::spec;
use crate::volumes::claims::{self, BoundVolume, Source};
use crate::volumes::manager::usage;
use crate::volumes::ownership::FsGroup;
use crate::volumes::{MountedVolume, VolumeKind, blocking};

/// A node may read a claim and its volume only once the API server's authorizer has seen the pod and the binding, which can be a moment
/// after the kubelet has. A refusal is retried after these pauses, so that the pod does not wait for the worker's much slower retry.
const FORBIDDEN_RETRY_MILLISECONDS: [u64; 4] = [20, 50, 150, 400];

pub(super) struct Claim;

#[async_trait::async_trait]
impl Plugin for Claim {
    fn directory_name(&self) -> &'static str {
        claims::DIRECTORY
    }

    async fn set_up(&self, request: &mut SetUp<'_>) -> Result<MountedVolume, String> {
        let known = request.claims.get(spec::uid(request.pod), &request.volume.name);
        let is_new = known.is_none();
        let volume = match known {
            Some(volume) => volume,
            None => resolve(request).await?,
        };
        // Before every container start, because the runtime would create a missing path as an empty directory.
        check_source(&volume).map_err(|cause| set_up_failed(&volume.name, cause))?;
        if is_new {
            acquire(request, &volume).await.map_err(|cause| set_up_failed(&volume.name, cause))?;
        }
        let kind = if volume.source == Source::LocalBlock { VolumeKind::Block } else { VolumeKind::Filesystem };
        Ok(MountedVolume { path: volume.path, kind, read_only: volume.read_only, selinux_relabel: false })
    }
}

/// Reads the claim and its PersistentVolume, and checks that this pod may use them on this node.
async fn resolve(request: &SetUp<'_>) -> Result<BoundVolume, String> {
    let (pod, name) = (request.pod, &request.volume.name);
    let objects = Objects::new(request.client.clone(), "kubelet");
    let (namespace, claim_name) = (spec::namespace(pod), rules::claim_name(pod, request.volume).unwrap_or_default());
    let unusable = |cause: String| {
        format!(
            "Unable to attach or mount volumes: unmounted volumes=[{name}], unattached volumes=[], failed to process volumes=[{name}]: \
             error processing PVC {namespace}/{claim_name}: {cause}"
        )
    };
    let claim: PersistentVolumeClaim = fetch(&objects, Some(namespace), &claim_name).await.map_err(&unusable)?;
    if request.volume.ephemeral.is_some() && !rules::is_created_for(&claim, pod) {
        return Err(unusable(format!("PVC was not created for pod {namespace}/{} (pod is not owner)", spec::name(pod))));
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Err(unusable("PVC is being deleted".into()));
    }
    let volume_name = rules::volume_name(&claim).filter(|_| rules::is_bound(&claim)).ok_or_else(|| unusable("PVC is not bound".into()))?;
    let (volume, node) =
        tokio::try_join!(fetch::<PersistentVolume>(&objects, None, volume_name), fetch::<Node>(&objects, None, request.node_name))
            .map_err(&unusable)?;
    let spec = volume.spec.clone().unwrap_or_default();
    if spec.claim_ref.as_ref().and_then(|reference| reference.uid.clone()) != claim.uid() {
        return Err(unusable(format!("the claimRef of PersistentVolume {volume_name} does not point to this claim")));
    }
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    let used = usage(pod);
    if is_block && used.mounted.contains(name) {
        return Err(unusable(format!("volume {name} has volumeMode Block, but is specified in volumeMounts")));
    }
    if !is_block && used.devices.contains(name) {
        return Err(unusable(format!("volume {name} has volumeMode Filesystem, but is specified in volumeDevices")));
    }
    if !rules::is_accessible_from(&volume, &node) {
        return Err(format!("MountVolume.NodeAffinity check failed for volume \"{volume_name}\" : no matching NodeSelectorTerms"));
    }
    let mut bound = bound_volume(volume_name, &spec, is_block).map_err(|cause| set_up_failed(volume_name, cause))?;
    bound.read_only |= request.volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true));
    Ok(bound)
}

async fn fetch<K: Kind>(objects: &Objects, namespace: Option<&str>, name: &str) -> Result<K, String> {
    let mut pauses = FORBIDDEN_RETRY_MILLISECONDS.into_iter().map(Duration::from_millis);
    loop {
        match (objects.get(namespace, name).await, pauses.next()) {
            (Ok(found), _) => return found.ok_or_else(|| format!("{} \"{name}\" not found", K::kind(&()))),
            (Err(error), Some(pause)) if error.is_forbidden() => tokio::time::sleep(pause).await,
            (Err(error), _) => return Err(error.to_string()),
        }
    }
}

/// Refuses what the node cannot provide.
fn bound_volume(name: &str, spec: &PersistentVolumeSpec, is_block: bool) -> Result<BoundVolume, String> {
    let (path, source) = match (&spec.local, &spec.host_path) {
        (Some(local), _) => (&local.path, if is_block { Source::LocalBlock } else { Source::LocalDirectory }),
        (None, Some(_)) if is_block => return Err("volumeMode Block needs a local volume, not a hostPath".into()),
        (None, Some(host)) => (&host.path, Source::HostPath(host.type_.clone().unwrap_or_default())),
        (None, None) => {
            let kind = type_name(spec, &["capacity", "claimRef", "nodeAffinity"]);
            return Err(format!("PersistentVolumes of type {kind} are not supported; use local or hostPath"));
        }
    };
    if !path.starts_with('/') {
        return Err(format!("the path {path:?} is not absolute"));
    }
    let options = spec.mount_options.as_deref().unwrap_or_default();
    if let Some(option) = options.iter().find(|option| !["ro", "rw"].contains(&option.as_str())) {
        return Err(format!("mountOptions: {option:?} is not supported, only \"ro\" and \"rw\"; set it where the node mounts the disk"));
    }
    Ok(BoundVolume {
        name: name.to_owned(),
        path: path.into(),
        source,
        read_only: options.iter().any(|option| option == "ro"),
        exclusive: spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOncePod"),
    })
}

fn check_source(volume: &BoundVolume) -> Result<(), String> {
    if let Source::HostPath(kind) = &volume.source {
        return host_path::check(&volume.path, kind);
    }
    let path = volume.path.display();
    let found = volume.path.metadata().map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => format!("path \"{path}\" does not exist on this node; restore it, or delete the claim"),
        _ => format!("failed to inspect {path}: {error}"),
    })?;
    match (volume.source == Source::LocalBlock, found.file_type().is_block_device()) {
        (true, true) => Ok(()),
        (true, false) => Err(format!("volumeMode is Block, but {path} is not a block device")),
        (false, true) => Err(format!("{path} is a block device, which the node does not format; mount it and give the directory instead")),
        (false, false) if found.is_dir() => Ok(()),
        (false, false) => Err(format!("{path} is not a directory")),
    }
}

/// What happens once for each pod: the ReadWriteOncePod check, `fsGroup`, and the record.
async fn acquire(request: &SetUp<'_>, volume: &BoundVolume) -> Result<(), String> {
    let (uid, name) = (spec::uid(request.pod), &request.volume.name);
    let is_shared = request.claims.reserve(uid, name, volume)?;
    let failed = |operation, path| move |error| Error::io(operation, path)(error).to_string();
    match FsGroup::of(request.pod).filter(|_| volume.source == Source::LocalDirectory && !volume.read_only) {
        // Changing the group would take the files away from the pod that is using them.
        Some(group) if is_shared => {
            let gid = volume.path.metadata().map_err(failed("inspect", &volume.path))?.gid();
            if gid != group.gid {
                let message = format!("The requested fsGroup is {}, but the volume {} has GID {gid}", group.gid, volume.name);
                (request.warn)("AlreadyMountedVolume", format!("{message} and is in use by another pod, so its group is not changed"));
            }
        }
        Some(group) => {
            let path = volume.path.clone();
            blocking(move || group.apply(&path)).await.map_err(failed("apply fsGroup to", &volume.path))?;
        }
        None => {}
    }
    request.claims.commit(uid, name, volume, &request.directory).map_err(failed("write", &request.directory))
}
