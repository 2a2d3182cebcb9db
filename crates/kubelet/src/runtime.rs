//! The node's container runtime: the agent's own containerd, or another runtime behind a CRI socket.

pub mod api;
pub mod cleanup;
pub mod containerd;
pub mod events;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use containerd::{Containerd, SNAPSHOTTER};
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use crate::cgroup::Driver;
use crate::config::KubeletConfig;
use crate::context::Context;
use crate::cri::Cri;
use crate::error::Result;

/// What the runtime is and can do.
#[derive(Debug, Clone, Default)]
pub struct RuntimeInfo {
    /// Its name in container IDs, such as `containerd` or `cri-o`.
    pub name: String,
    /// Its version.
    pub version: String,
    /// The cgroup driver that it uses.
    pub cgroup_driver: Driver,
    /// Its handlers by name; the default one has the empty name. `None` if they are unknown, and the runtime itself refuses a wrong one.
    pub handlers: Option<BTreeMap<String, cri::RuntimeHandlerFeatures>>,
    /// Whether it enforces `supplementalGroupsPolicy`.
    pub supplemental_groups_policy: bool,
    /// Whether it mounts images as volumes, with subpaths.
    pub image_volumes: bool,
    /// Whether it applies SELinux labels.
    pub selinux: bool,
}

/// A runtime that answers, and has the pause image and the imported archives.
#[derive(Debug)]
pub struct Runtime {
    /// What it is and can do.
    pub info: RuntimeInfo,
    containerd: Containerd,
}

impl Runtime {
    /// Starts containerd, or waits for the runtime at the configured endpoint.
    pub async fn start(config: &KubeletConfig, cri: &Cri) -> Result<Self> {
        let cgroup_driver = Driver::choose(config)?;
        crate::cni::remove_corrupt_results();
        let containerd = Containerd::start(config, cri).await?;
        let socket = config.containerd_socket();
        crate::images::durable::drop_unsynced(&socket).await?;
        crate::images::import_pause(&socket).await?;
        import_archives(&socket, &config.images_dir).await;
        Ok(Self { info: RuntimeInfo { name: "containerd".into(), cgroup_driver, ..Default::default() }, containerd }) // SKELETON
    }

    /// Stops the agent's own containerd. Containers keep running.
    pub async fn stop(self) {
        self.containerd.stop().await;
    }
}

/// The runtime's upkeep, until cancelled.
pub async fn run(context: Arc<Context>, stop: CancellationToken) {
    crate::images::durable::keep_synced(context, stop).await;
}

/// Imports every image archive in a directory. An archive that fails is logged and skipped.
async fn import_archives(socket: &std::path::Path, directory: &std::path::Path) {
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file()).collect();
    paths.sort();
    for path in paths {
        let name = path.display().to_string();
        let imported = match std::fs::File::open(&path) {
            Ok(file) => crate::images::import(socket, &name, file).await,
            Err(source) => Err(crate::Error::io("open", &path)(source)),
        };
        match imported {
            Ok(images) => tracing::info!(archive = name, images = images.join(","), "imported an image archive"),
            Err(error) => tracing::warn!(archive = name, %error, "failed to import an image archive"),
        }
    }
}
