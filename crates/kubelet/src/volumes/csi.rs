//! Volumes of CSI drivers.
//!
//! A volume is reported in use, attached by the controller, staged once, and published for each pod; it goes back in reverse order. Its
//! record is on disk before each call whose outcome may be unknown, and stays until the call that undoes it has succeeded. So a kubelet
//! that is killed at any step repeats or undoes that step. Nothing that a driver can reach is ever removed recursively.

mod attach;
mod driver;
mod expansion;
mod layout;
mod node_info;
mod publish;
mod records;
mod registration;
mod registry;
mod request;
mod source;
mod teardown;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tricorn_proto::csi::{NodeGetVolumeStatsRequest, volume_usage::Unit};

use self::driver::Capability;
use self::layout::Layout;
use self::records::Records;
use self::registry::Registry;
use super::VolumeUsage;
use super::locks::Locks;
use crate::config::KubeletConfig;
use crate::context::Context;
use crate::error::Result;

pub(crate) use driver::call;
pub(super) use publish::{Origin, refresh, set_up};
pub(super) use source::Source;
pub(super) use tricorn_client::volumes::csi_unique_name as unique_name;

/// The directory of published volumes, below a pod's `volumes` in the kubelet directory.
pub(super) const DIRECTORY: &str = "kubernetes.io~csi";

/// The name of a driver in metrics.
pub(super) fn plugin_name(driver: &str) -> String {
    format!("kubernetes.io/csi:{driver}")
}

/// The node's drivers and their volumes.
pub(super) struct Csi {
    pub layout: Layout,
    registry: Registry,
    records: Records,
    /// By the volume's unique name.
    locks: Locks,
    /// Signals that a volume may have lost its last pod.
    released: Notify,
    /// For work that outlives a call. It is set by [`run`].
    context: Mutex<Weak<Context>>,
}

impl Csi {
    /// Reads the records of an earlier kubelet.
    pub fn load(config: &KubeletConfig) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            layout: Layout::new(&config.kubelet_dir),
            registry: Registry::default(),
            records: Records::load(config.root_dir.join("csi"))?,
            locks: Locks::default(),
            released: Notify::new(),
            context: Mutex::default(),
        }))
    }

    /// The volumes that the controller must not detach.
    pub fn in_use(&self) -> Vec<String> {
        self.records.select(|name, volume| volume.is_attachable.then(|| name.to_owned()))
    }

    /// Where the driver publishes a volume for a pod.
    pub fn target(&self, pod_uid: &str, source: &Source) -> PathBuf {
        self.layout.target(pod_uid, source)
    }

    /// Asks the driver what a published volume uses. `None` if it cannot tell.
    pub async fn usage(&self, unique_name: &str, target: &Path) -> Option<VolumeUsage> {
        self.records.published(unique_name, target)?;
        let volume = self.records.get(unique_name)?;
        let driver = self.registry.driver(&volume.driver)?;
        if !driver.has(Capability::GetVolumeStats).await.ok()? {
            return None;
        }
        let staging_target_path = volume.staging_path.as_deref().map(text).unwrap_or_default();
        let request = NodeGetVolumeStatsRequest { volume_id: volume.handle, volume_path: text(target), staging_target_path };
        let response = driver.node_get_volume_stats(request).await;
        let entries = response.inspect_err(|error| tracing::debug!(volume = unique_name, %error, "NodeGetVolumeStats failed")).ok()?.usage;
        let mut usage = VolumeUsage::default();
        for entry in &entries {
            let amounts = [entry.used, entry.available, entry.total].map(|amount| u64::try_from(amount).unwrap_or_default());
            match entry.unit() {
                Unit::Bytes => [usage.used_bytes, usage.available_bytes, usage.capacity_bytes] = amounts,
                Unit::Inodes => [usage.inodes_used, usage.inodes_free, usage.inodes] = amounts,
                Unit::Unknown => {}
            }
        }
        (!entries.is_empty()).then_some(usage)
    }
}

/// Does the work that no pod's worker waits for. It never returns.
pub(super) async fn run(context: &Arc<Context>) {
    *context.volumes.csi.context.lock() = Arc::downgrade(context);
    tokio::join!(registration::run(context), node_info::run(context), teardown::run(context), expansion::run(context));
}

/// A path as a field of a request.
fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Upstream's names for volumes, attachments and directories are made of this hash.
fn sha256_hex(parts: &[&str]) -> String {
    use sha2::Digest;
    sha2::Sha256::digest(parts.concat()).iter().map(|byte| format!("{byte:02x}")).collect()
}
