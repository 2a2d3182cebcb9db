//! The node's container runtime: the agent's own containerd, or another runtime behind a CRI socket.

pub(crate) mod api;
mod cni;
mod containerd;
pub(crate) mod events;
mod external;
mod info;
mod processes;
mod shims;
pub mod teardown;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use containerd::SNAPSHOTTER;
pub use external::external_endpoint;
pub(crate) use info::RuntimeInfo;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use self::containerd::Containerd;
use crate::cgroup::Driver;
use crate::config::KubeletConfig;
use crate::context::Context;
use crate::cri::Cri;
use crate::error::{Error, Result};
use crate::images;

/// How long a runtime may take to serve CRI.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long CRI may take to list the images that were imported.
const IMPORT_NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A runtime that answers. The agent's own has the pause image and the imported archives.
#[derive(Debug)]
pub(crate) struct Runtime {
    /// What it is and can do.
    pub info: RuntimeInfo,
    containerd: Option<Containerd>,
}

impl Runtime {
    /// Starts containerd, or waits for the runtime at the configured endpoint.
    pub async fn start(config: &KubeletConfig, cri: &Cri) -> Result<Self> {
        let runtime = match &config.runtime_endpoint {
            Some(endpoint) => Self { info: external::connect(config, endpoint, cri).await?, containerd: None },
            None => Self::start_containerd(config, cri).await?,
        };
        let RuntimeInfo { name, version, cgroup_driver, .. } = &runtime.info;
        tracing::info!(name, version, ?cgroup_driver, "the container runtime is ready");
        Ok(runtime)
    }

    async fn start_containerd(config: &KubeletConfig, cri: &Cri) -> Result<Self> {
        external::record_endpoint(config)?;
        cni::remove_corrupt_results();
        let (containerd, info) = Containerd::start(config, Driver::choose(config)?, cri).await?;
        let socket = config.containerd_socket();
        images::durable::drop_unsynced(&socket).await?;
        images::import_pause(&socket).await?;
        let mut imported = vec![images::pause::IMAGE.to_owned()];
        imported.extend(import_archives(&socket, &config.images_dir).await);
        // CRI learns of an import from an event. A pod that started before that would try to pull the image.
        let deadline = Instant::now() + IMPORT_NOTICE_TIMEOUT;
        for name in imported {
            while cri.image(&name).await?.is_none() && Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(Self { info, containerd: Some(containerd) })
    }

    /// Stops the agent's own containerd. Containers keep running.
    pub async fn stop(self) {
        if let Some(containerd) = self.containerd {
            containerd.stop().await;
        }
    }
}

/// Syncs the layers and ends the leaked shims of the agent's own containerd, until cancelled.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    if context.config.runtime_endpoint.is_none() {
        let upkeep = futures::future::join(images::durable::keep_synced(&context.config), shims::keep_ending_leaked(&context));
        stop.run_until_cancelled(upkeep).await;
    }
}

/// Waits until the runtime answers. After [`READY_TIMEOUT`] it returns the last error.
async fn wait_until_ready(cri: &Cri) -> Result<cri::VersionResponse> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match cri.version("the container runtime", cri::VersionRequest::default()).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// The files in the images directory, sorted.
fn archives(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).filter(|path| path.is_file()).collect();
    paths.sort();
    paths
}

/// Imports every image archive in a directory, and returns the names of the images. An archive that fails is logged and skipped.
async fn import_archives(socket: &Path, directory: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for path in archives(directory) {
        let archive = path.display().to_string();
        let imported = match std::fs::File::open(&path) {
            Ok(file) => images::import(socket, &archive, file).await,
            Err(source) => Err(Error::io("open", &path)(source)),
        };
        match imported {
            Ok(images) => {
                tracing::info!(archive, images = images.join(","), "imported an image archive");
                names.extend(images);
            }
            Err(error) => tracing::warn!(archive, %error, "failed to import an image archive"),
        }
    }
    names
}
