//! One plugin for each type of pod volume.

mod claim;
mod csi;
mod empty_dir;
mod host_path;
mod image;
mod nfs;
mod projected;

use std::fmt::Display;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Pod, Volume};

use super::payload::Objects;
use super::{MountedVolume, step_failed};
use crate::context::Context;
use crate::pod::env::DownwardValues;
use crate::pod::size_limit::SizeLimit;

/// The directory of `emptyDir` volumes, below a pod's `volumes`.
pub(super) const EMPTY_DIR_DIRECTORY: &str = "kubernetes.io~empty-dir";

/// Sets up one type of volume. There is no teardown method: a plugin keeps its state below the pod's `volumes` or in the records of
/// CSI, which the manager cleans up, also for a pod whose spec is no longer known.
#[async_trait::async_trait]
pub(super) trait Plugin: Send + Sync {
    /// The plugin's directory below a pod's `volumes`. Running pods depend on it across upgrades.
    fn directory_name(&self) -> &'static str;

    /// Upstream's name of the plugin, for metrics.
    fn name(&self, _request: &SetUp<'_>) -> String {
        self.directory_name().replace('~', "/")
    }

    /// Creates the volume, or refreshes it if it exists. The future may be dropped at any await. An error is the text of an event.
    async fn set_up(&self, request: &SetUp<'_>) -> Result<MountedVolume, String>;
}

/// The plugin for a volume; `None` if its type is not supported.
pub(super) fn find(volume: &Volume) -> Option<Box<dyn Plugin + '_>> {
    Some(match volume {
        Volume { empty_dir: Some(source), .. } => Box::new(empty_dir::EmptyDir(source)),
        Volume { host_path: Some(source), .. } => Box::new(host_path::HostPath(source)),
        Volume { config_map: Some(_), .. } => Box::new(projected::Projected::CONFIG_MAP),
        Volume { secret: Some(_), .. } => Box::new(projected::Projected::SECRET),
        Volume { downward_api: Some(_), .. } => Box::new(projected::Projected::DOWNWARD_API),
        Volume { projected: Some(_), .. } => Box::new(projected::Projected::COMBINED),
        Volume { persistent_volume_claim: Some(_), .. } | Volume { ephemeral: Some(_), .. } => Box::new(claim::Claim),
        Volume { csi: Some(source), .. } => Box::new(csi::InlineCsi(source)),
        Volume { nfs: Some(source), .. } => Box::new(nfs::Nfs(source)),
        Volume { image: Some(_), .. } => Box::new(image::Image),
        _ => return None,
    })
}

/// The inputs of [`Plugin::set_up`].
pub(super) struct SetUp<'a> {
    pub context: &'a Context,
    pub pod: &'a Pod,
    pub volume: &'a Volume,
    /// The path that the plugin may use for this volume. It may not exist yet.
    pub directory: PathBuf,
    pub objects: &'a dyn Objects,
    pub downward_values: &'a DownwardValues,
    /// The bytes that the pod's projected files may still take.
    pub size_limit: &'a tokio::sync::Mutex<SizeLimit>,
    /// Records a warning event with a reason and a message.
    pub warn: &'a (dyn Fn(&str, String) + Sync),
}

/// The reason of the event for a volume that cannot be set up.
pub(super) const FAILED_MOUNT: &str = "FailedMount";

/// The message of that event.
pub(super) fn set_up_failed(volume: &str, cause: impl Display) -> String {
    step_failed("MountVolume.SetUp", volume, cause)
}

/// The message of that event for a volume that the node cannot begin to mount.
pub(super) fn unusable(volume: &str, cause: impl Display) -> String {
    format!(
        "Unable to attach or mount volumes: unmounted volumes=[{volume}], unattached volumes=[], failed to process volumes=[{volume}]: {cause}"
    )
}

/// The type of a volume source, for messages: the name of the first field of `source` that holds an object and is not in `other_fields`.
pub(super) fn type_name(source: &impl serde::Serialize, other_fields: &[&str]) -> String {
    let fields = serde_json::to_value(source).unwrap_or_default();
    let mut fields = fields.as_object().into_iter().flatten();
    fields.find(|(name, value)| value.is_object() && !other_fields.contains(&name.as_str())).map_or("unknown", |(name, _)| name).to_owned()
}
