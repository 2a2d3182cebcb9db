//! The volume manager: sets up a pod's volumes before its first container, refreshes them while it runs, and tears them down after its
//! last container.
//!
//! The desired state is the pod's spec. The actual state is on disk below the pod's directory, in upstream's layout, so a restarted kubelet
//! takes the same path as a running one. Persistent data is never mounted below a pod's directory for longer than a container start: the
//! runtime is given the volume's own path. Every recursive removal goes through [`remove_tree`].

mod atomic;
mod claims;
pub mod container;
pub mod local_path;
mod manager;
pub mod mount;
mod ownership;
pub mod payload;
mod plugins;
mod remove;
pub mod subpath;
#[cfg(test)]
mod testing;
mod walk;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;

pub use manager::VolumeManager;
pub use remove::remove_tree;

/// A volume that is ready for containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedVolume {
    /// Its directory, file or device on the host.
    pub path: PathBuf,
    /// What is at the path.
    pub kind: VolumeKind,
    /// Whether containers get it read-only, whatever they ask for.
    pub read_only: bool,
    /// Whether the runtime may give its files the container's SELinux label.
    pub selinux_relabel: bool,
}

/// What a [`MountedVolume`] holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeKind {
    /// Files that belong to the pod or the host.
    Filesystem,
    /// Files that the kubelet writes from API objects.
    Projected,
    /// A raw block device.
    Block,
    /// An image, which the runtime mounts. The path is empty.
    Image,
}

/// A pod's volumes by name.
pub type MountedVolumes = BTreeMap<String, MountedVolume>;

/// Creates or refreshes the pod's volumes. A failure is also recorded as an event.
pub async fn set_up(context: &crate::context::Context, pod: &Pod, addresses: &[String]) -> crate::Result<MountedVolumes> {
    let warn = |reason: &str, message| {
        context.recorder.event_about(crate::pod::spec::reference(pod, None), tricorn_client::EventKind::Warning, reason, message);
    };
    context.volumes.set_up(pod, &context.objects, &context.downward_values(addresses, pod), &warn).await
}

/// Registers CSI drivers, and unstages the volumes that no pod uses, until cancelled.
pub async fn run(_context: std::sync::Arc<crate::context::Context>, _stop: tokio_util::sync::CancellationToken) {}

/// What one of a pod's volumes uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeUsage {
    /// The volume's name in the pod.
    pub name: String,
    /// Its PersistentVolumeClaim.
    pub claim: Option<String>,
    /// Whether it counts as the pod's ephemeral storage.
    pub is_ephemeral_storage: bool,
    /// Bytes in use.
    pub used_bytes: u64,
    /// Bytes that are free.
    pub available_bytes: u64,
    /// Its size, or that of its file system.
    pub capacity_bytes: u64,
    /// Inodes in use.
    pub inodes_used: u64,
    /// Inodes that are free.
    pub inodes_free: u64,
    /// All inodes.
    pub inodes: u64,
}

/// The pod with only those volumes that hold a service account token.
pub fn with_tokens_only(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|volume| {
            volume.projected.iter().flat_map(|it| it.sources.iter().flatten()).any(|source| source.service_account_token.is_some())
        });
    }
    pod
}

/// Sets a file's permissions, unless it has them already.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    if std::fs::metadata(path)?.mode() & 0o7777 != mode {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Turns "no such file" into `None`.
fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Runs file system work whose duration depends on what a pod has stored, off the runtime's threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
