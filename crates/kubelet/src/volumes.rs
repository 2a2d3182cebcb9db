//! The volume manager: sets up a pod's volumes before its first container, refreshes them while it runs, and tears them down after its
//! last container.
//!
//! The desired state is the pod's spec. The actual state is on disk, below the pod's directory and in the records of [`csi`], so a
//! restarted kubelet takes the same path as a running one. Every recursive removal goes through [`remove_tree`].

mod api;
mod atomic;
mod claims;
pub mod container;
mod csi;
mod deadline;
mod host_mount;
pub(crate) mod inotify;
pub mod local_path;
mod locks;
mod manager;
pub mod mount;
mod ownership;
pub mod payload;
mod plugins;
mod programs;
mod remove;
pub mod subpath;
#[cfg(test)]
mod testing;
mod usage;
mod walk;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;
use tricorn_client::EventKind;

use crate::context::Context;
use crate::pod::spec;

pub(crate) use csi::call as call_plugin;
pub use local_path::{OverCapacity, over_capacity};
pub(crate) use locks::Locks;
pub use manager::VolumeManager;
pub use remove::remove_tree;
pub use usage::{VolumeUsage, directory_usage};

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

/// Creates or refreshes the pod's volumes. A failure is also recorded as an event. The future may be dropped at any await.
pub async fn set_up(context: &Context, pod: &Pod, addresses: &[String]) -> crate::Result<MountedVolumes> {
    let warn = |reason: &str, message| context.recorder.event_about(spec::reference(pod, None), EventKind::Warning, reason, message);
    manager::set_up(context, pod, &context.objects, &context.downward_values(addresses, pod), &warn).await
}

/// Registers CSI drivers, expands their volumes, and unstages those that no pod uses, until cancelled.
pub async fn run(context: Arc<Context>, stop: CancellationToken) {
    stop.run_until_cancelled(csi::run(&context)).await;
}

/// The pod with only those volumes that hold a service account token or a pod certificate.
pub fn with_credentials_only(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|volume| {
            let mut sources = volume.projected.iter().flat_map(|it| it.sources.iter().flatten());
            sources.any(|source| source.service_account_token.is_some() || source.pod_certificate.is_some())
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

/// The text of the event for a step that failed, such as `MountVolume.SetUp`. Clients match this format.
fn step_failed(step: &str, volume: &str, cause: impl std::fmt::Display) -> String {
    format!("{step} failed for volume \"{volume}\" : {cause}")
}

/// Turns an error of the operating system into the cause of an event.
fn io_failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> String + use<> {
    let failed = crate::Error::io(operation, path);
    move |error| failed(error).to_string()
}
