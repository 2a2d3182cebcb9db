//! `persistentVolumeClaim` and generic `ephemeral` volumes, bound to `local`, `hostPath`, `nfs` or `csi` PersistentVolumes.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{LocalVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod};
use kube::ResourceExt;
use tricorn_client::volumes as rules;

use super::{Plugin, SetUp, host_path, set_up_failed, type_name, unusable};
use crate::pod::spec;
use crate::volumes::api::fetch;
use crate::volumes::claims::{self, BoundVolume, Source};
use crate::volumes::host_mount::{HostMount, LOCAL_DIRECTORY};
use crate::volumes::manager::UsedVolumes;
use crate::volumes::ownership::FsGroup;
use crate::volumes::{MountedVolume, VolumeKind, blocking, csi, io_failed, step_failed};

/// On a PersistentVolume: a supplemental group for the pods that use it.
const GROUP_ANNOTATION: &str = "pv.beta.kubernetes.io/gid";

pub(super) struct Claim;

#[async_trait::async_trait]
impl Plugin for Claim {
    fn directory_name(&self) -> &'static str {
        claims::DIRECTORY
    }

    fn name(&self, request: &SetUp<'_>) -> String {
        match request.context.volumes.claims.source(spec::uid(request.pod), &request.volume.name) {
            None => "n/a".into(),
            Some(Source::HostPath(_)) => "kubernetes.io/host-path".into(),
            Some(Source::LocalDirectory | Source::LocalBlock) => LOCAL_DIRECTORY.replace('~', "/"),
            Some(Source::Mount(mount)) => mount.directory_name().replace('~', "/"),
            Some(Source::Csi { driver, .. }) => csi::plugin_name(&driver),
        }
    }

    async fn set_up(&self, request: &SetUp<'_>) -> Result<MountedVolume, String> {
        let (context, pod) = (request.context, request.pod);
        let Some(volume) = context.volumes.claims.get(spec::uid(pod), &request.volume.name) else {
            return acquire(request, &resolve(request).await?).await;
        };
        let Source::Csi { driver, handle, .. } = &volume.source else {
            return provide(request, &volume).await.map_err(|cause| set_up_failed(&volume.name, cause));
        };
        match csi::refresh(context, pod, &csi::unique_name(driver, handle), &volume.path, csi::Origin::Persistent(&volume.name)) {
            Some(published) => Ok(mounted(request, &volume, published.selinux_relabel)),
            // As after a reboot. The pod keeps its volume even if the claim is being deleted.
            None => acquire(request, &fetch(context, None, &volume.name).await.map_err(|cause| set_up_failed(&volume.name, cause))?).await,
        }
    }
}

/// Reads the claim and its PersistentVolume, and checks that this pod may use them on this node.
async fn resolve(request: &SetUp<'_>) -> Result<PersistentVolume, String> {
    let (context, pod, name) = (request.context, request.pod, request.volume.name.as_str());
    let (namespace, claim_name) = (spec::namespace(pod), rules::claim_name(pod, request.volume).unwrap_or_default());
    let unusable = |cause: String| unusable(name, format!("error processing PVC {namespace}/{claim_name}: {cause}"));
    let claim: PersistentVolumeClaim = fetch(context, Some(namespace), &claim_name).await.map_err(&unusable)?;
    if request.volume.ephemeral.is_some() && !rules::is_created_for(&claim, pod) {
        return Err(unusable(format!("PVC was not created for pod {namespace}/{} (pod is not owner)", spec::name(pod))));
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Err(unusable("PVC is being deleted".into()));
    }
    let volume_name = rules::volume_name(&claim).filter(|_| rules::is_bound(&claim)).ok_or_else(|| unusable("PVC is not bound".into()))?;
    let (volume, node) =
        tokio::try_join!(fetch::<PersistentVolume>(context, None, volume_name), fetch::<Node>(context, None, &context.config.node_name))
            .map_err(&unusable)?;
    if volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.clone()) != claim.uid() {
        return Err(unusable(format!("the claimRef of PersistentVolume {volume_name} does not point to this claim")));
    }
    let (is_block, used) = (volume.spec.as_ref().is_some_and(is_block), UsedVolumes::of(pod));
    if is_block && used.mounted.contains(name) {
        return Err(unusable(format!("volume {name} has volumeMode Block, but is specified in volumeMounts")));
    }
    if !is_block && used.devices.contains(name) {
        return Err(unusable(format!("volume {name} has volumeMode Filesystem, but is specified in volumeDevices")));
    }
    if !rules::is_accessible_from(&volume, &node) {
        return Err(step_failed("MountVolume.NodeAffinity check", volume_name, "no matching NodeSelectorTerms"));
    }
    Ok(volume)
}

fn is_block(spec: &PersistentVolumeSpec) -> bool {
    spec.volume_mode.as_deref() == Some("Block")
}

/// What happens once for each pod: the ReadWriteOncePod check, the first mount, `fsGroup`, and the record.
async fn acquire(request: &SetUp<'_>, persistent: &PersistentVolume) -> Result<MountedVolume, String> {
    let (context, pod, name) = (request.context, request.pod, &request.volume.name);
    let (claims, uid, volume_name) = (&context.volumes.claims, spec::uid(pod), persistent.name_any());
    let failed = |cause| set_up_failed(&volume_name, cause);
    let claim = request.volume.persistent_volume_claim.as_ref();
    let read_only = claim.is_some_and(|claim| claim.read_only == Some(true));
    let (volume, mounted) = match csi::Source::persistent(persistent, claim.is_some_and(|claim| is_only_read(pod, &claim.claim_name))) {
        Some(source) => {
            let kind = Source::Csi { driver: source.driver.clone(), handle: source.handle.clone(), is_block: source.is_block };
            let volume = bound_volume(persistent, context.volumes.csi.target(uid, &source), kind, read_only || source.read_only);
            claims.reserve(uid, name, &volume).map_err(failed)?;
            let published = csi::set_up(context, pod, name, &source).await?;
            let mounted = mounted(request, &volume, published.selinux_relabel);
            (volume, mounted)
        }
        None => {
            let volume = of_the_host(persistent, read_only).map_err(failed)?;
            let is_shared = claims.reserve(uid, name, &volume).map_err(failed)?;
            let mounted = provide(request, &volume).await.map_err(failed)?;
            if is_local_file_system(&volume.source) && !volume.read_only {
                apply_fs_group(request, &volume_name, &mounted.path, is_shared).await.map_err(failed)?;
            }
            (volume, mounted)
        }
    };
    claims.commit(uid, name, &volume, &request.directory).map_err(io_failed("write", &request.directory)).map_err(failed)?;
    Ok(mounted)
}

/// Whether all of the pod's volumes that name this claim are read-only. A driver publishes it once for all of them.
fn is_only_read(pod: &Pod, claim_name: &str) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.flat_map(|volume| &volume.persistent_volume_claim).all(|claim| claim.claim_name != claim_name || claim.read_only == Some(true))
}

fn bound_volume(persistent: &PersistentVolume, path: PathBuf, source: Source, read_only: bool) -> BoundVolume {
    let mut modes = persistent.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    let exclusive = modes.any(|mode| mode == "ReadWriteOncePod");
    let group = persistent.annotations().get(GROUP_ANNOTATION).and_then(|gid| gid.parse::<u32>().ok()).map(i64::from);
    BoundVolume { name: persistent.name_any(), path, source, read_only, exclusive, group }
}

/// A volume that needs no driver. Refuses what the node cannot provide.
fn of_the_host(persistent: &PersistentVolume, read_only: bool) -> Result<BoundVolume, String> {
    let spec = persistent.spec.clone().unwrap_or_default();
    let options = spec.mount_options.as_deref().unwrap_or_default();
    let mut read_only = read_only || options.iter().any(|option| option == "ro");
    // The runtime applies these two.
    let needs_mount = options.iter().find(|option| !["ro", "rw"].contains(&option.as_str()));
    let (path, source) = match (&spec.local, &spec.host_path, &spec.nfs) {
        (Some(local), ..) if is_block(&spec) => (absolute(&local.path)?, Source::LocalBlock),
        (Some(local), ..) => (absolute(&local.path)?, local_file_system(local, read_only, options, needs_mount.is_some())?),
        (_, Some(_), _) | (.., Some(_)) if is_block(&spec) => return Err("volumeMode Block needs a local or CSI volume".into()),
        (_, Some(host), _) => (absolute(&host.path)?, Source::HostPath(host.type_.clone().unwrap_or_default())),
        (.., Some(nfs)) => {
            read_only |= nfs.read_only == Some(true);
            (PathBuf::new(), Source::Mount(HostMount::nfs(&nfs.server, &nfs.path, read_only, options)?))
        }
        (None, None, None) => {
            let kind = type_name(&spec, &["capacity", "claimRef", "nodeAffinity"]);
            return Err(format!("PersistentVolumes of type {kind} are not supported; use csi, nfs, local or hostPath"));
        }
    };
    if let Some(option) = needs_mount.filter(|_| !matches!(source, Source::Mount(_))) {
        return Err(format!("mountOptions: {option:?} is not supported for a hostPath or a raw block device, only \"ro\" and \"rw\""));
    }
    Ok(bound_volume(persistent, path, source, read_only))
}

fn absolute(path: &str) -> Result<PathBuf, String> {
    if path.starts_with('/') { Ok(path.into()) } else { Err(format!("the path {path:?} is not absolute")) }
}

fn local_file_system(local: &LocalVolumeSource, read_only: bool, options: &[String], needs_mount: bool) -> Result<Source, String> {
    let path = Path::new(&local.path);
    Ok(if inspect(path)?.is_block_device() {
        Source::Mount(HostMount::device(path, local.fs_type.as_deref(), read_only, options)?)
    } else if needs_mount {
        Source::Mount(HostMount::directory(path, options)?)
    } else {
        Source::LocalDirectory
    })
}

fn is_local_file_system(source: &Source) -> bool {
    matches!(source, Source::LocalDirectory | Source::Mount(HostMount::Device { .. } | HostMount::Directory { .. }))
}

fn inspect(path: &Path) -> Result<std::fs::FileType, String> {
    path.metadata().map(|found| found.file_type()).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => format!("path \"{}\" does not exist on this node; restore it, or delete the claim", path.display()),
        _ => io_failed("inspect", path)(error),
    })
}

/// Checks or mounts a volume that needs no driver. This comes before every container start, because the runtime would create a missing
/// path as an empty directory.
async fn provide(request: &SetUp<'_>, volume: &BoundVolume) -> Result<MountedVolume, String> {
    let (mounted, path) = (mounted(request, volume, is_local_file_system(&volume.source)), &volume.path);
    match &volume.source {
        Source::HostPath(kind) => host_path::check(path, kind)?,
        Source::Mount(source) => request.context.volumes.mounter.mount(spec::uid(request.pod), source, &mounted.path).await?,
        Source::LocalBlock if !inspect(path)?.is_block_device() => {
            return Err(format!("volumeMode is Block, but {} is not a block device", path.display()));
        }
        Source::LocalDirectory if !inspect(path)?.is_dir() => return Err(format!("{} is not a directory", path.display())),
        Source::LocalBlock | Source::LocalDirectory | Source::Csi { .. } => {}
    }
    Ok(mounted)
}

fn mounted(request: &SetUp<'_>, volume: &BoundVolume, selinux_relabel: bool) -> MountedVolume {
    let path = volume.mounted_path(&request.context.volumes.volumes_dir(spec::uid(request.pod)), &request.volume.name);
    let is_block = matches!(volume.source, Source::LocalBlock | Source::Csi { is_block: true, .. });
    MountedVolume {
        path,
        kind: if is_block { VolumeKind::Block } else { VolumeKind::Filesystem },
        read_only: volume.read_only,
        selinux_relabel,
    }
}

async fn apply_fs_group(request: &SetUp<'_>, volume_name: &str, path: &Path, is_shared: bool) -> Result<(), String> {
    let Some(group) = FsGroup::of(request.pod) else { return Ok(()) };
    if !is_shared {
        let volume = path.to_owned();
        return blocking(move || group.apply(&volume)).await.map_err(io_failed("apply fsGroup to", path));
    }
    // Changing the group would take the files away from the pod that is using them.
    let gid = path.metadata().map_err(io_failed("inspect", path))?.gid();
    if gid != group.gid {
        let message = format!("The requested fsGroup is {}, but the volume {volume_name} has GID {gid}", group.gid);
        (request.warn)("AlreadyMountedVolume", format!("{message} and is in use by another pod, so its group is not changed"));
    }
    Ok(())
}
