//! The directories that drivers share with the kubelet. They are upstream's, because manifests mount them and some drivers parse them.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::{DIRECTORY, Source, sha256_hex};
use crate::error::{Error, Result};
use crate::volumes::{if_present, mount};

const PLUGIN: &str = "plugins/kubernetes.io/csi";
const BLOCK_STAGING: &str = "plugins/kubernetes.io/csi/volumeDevices/staging";
const BLOCK_PUBLISH: &str = "plugins/kubernetes.io/csi/volumeDevices/publish";
const PODS: &str = "pods";
const REGISTRY: &str = "plugins_registry";
/// The directories that stay when they are empty.
const PERMANENT: [&str; 5] = [PLUGIN, BLOCK_STAGING, BLOCK_PUBLISH, PODS, REGISTRY];
/// Describes the volume of the mount point beside it. The kubelet does not read it, but some drivers and backup tools do.
const VOLUME_DATA: &str = "vol_data.json";

/// The kubelet directory.
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Creates the directories on a shared mount. `own_pods_dir` is where the kubelet keeps the other volumes of pods.
    pub fn create(&self, own_pods_dir: &Path) -> Result<()> {
        for path in PERMANENT.map(|name| self.root.join(name)) {
            create_directory(&path).map_err(Error::io("create", &path))?;
        }
        // A pod's own directory is removed recursively.
        if self.root.join(PODS).canonicalize().ok() == own_pods_dir.canonicalize().ok() {
            return Err(Error::Invalid(format!("--kubelet-dir {} is the agent's own directory; give another one", self.root.display())));
        }
        if let Err(error) = mount::make_shared(&self.root) {
            tracing::warn!(path = %self.root.display(), %error, "failed to make the kubelet directory a shared mount; CSI drivers will not start");
        }
        Ok(())
    }

    /// Where drivers put their registration sockets.
    pub fn registry(&self) -> PathBuf {
        self.root.join(REGISTRY)
    }

    pub fn staging_path(&self, source: &Source) -> PathBuf {
        if source.is_block {
            self.root.join(BLOCK_STAGING).join(&source.name)
        } else {
            self.root.join(PLUGIN).join(&source.driver).join(sha256_hex(&[&source.handle])).join("globalmount")
        }
    }

    pub fn target(&self, pod_uid: &str, source: &Source) -> PathBuf {
        if source.is_block {
            self.root.join(BLOCK_PUBLISH).join(&source.name).join(pod_uid)
        } else {
            self.root.join(PODS).join(pod_uid).join("volumes").join(DIRECTORY).join(&source.name).join("mount")
        }
    }

    /// Removes a staging or target path that its driver has released, and the directories above it that are empty then. Fails while it
    /// is mounted.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        if mount::is_mount_point(path)? {
            return Err(io::Error::other("the driver has left it mounted"));
        }
        match mount::remove_mount_point(path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                tracing::warn!(path = %path.display(), "keeping the files that are left in the mount point of a CSI volume");
                return Ok(());
            }
            removed => removed?,
        }
        let is_removable = |directory: &&Path| {
            let Ok(relative) = directory.strip_prefix(&self.root) else { return false };
            // A driver's container may have the driver's directory mounted.
            relative.parent() != Some(Path::new(PLUGIN)) && !PERMANENT.iter().any(|name| Path::new(name).starts_with(relative))
        };
        if path.parent().filter(is_removable).is_some() {
            if_present(std::fs::remove_file(path.with_file_name(VOLUME_DATA)))?;
        }
        for directory in path.ancestors().skip(1).take_while(is_removable) {
            if if_present(std::fs::remove_dir(directory)).is_err() {
                break;
            }
        }
        Ok(())
    }
}

pub fn create_directory(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(path)
}

/// Creates the directory above a staging or target path, and for a file system the description in it.
pub fn create_parent(path: &Path, volume_data: Option<&serde_json::Value>) -> io::Result<()> {
    path.parent().map_or(Ok(()), create_directory)?;
    volume_data.map_or(Ok(()), |data| std::fs::write(path.with_file_name(VOLUME_DATA), data.to_string()))
}
