//! Measures volumes.

use std::collections::HashSet;
use std::fs::Metadata;
use std::io::{self, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, Volume};

use super::claims::Source;
use super::local_path::is_local_path;
use super::walk::{open_directory, walk};
use super::{VolumeManager, blocking, csi, deadline, mount, plugins};
use crate::pod::spec;

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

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

impl VolumeManager {
    /// Measures those of the pod's volumes that are set up, except for host paths and images. This can be slow.
    pub async fn usage(&self, pod: &Pod) -> Vec<VolumeUsage> {
        let mut usages = Vec::new();
        for volume in pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default() {
            let Some(usage) = self.measure(spec::uid(pod), volume).await else { continue };
            let on_disk = volume.empty_dir.as_ref().is_some_and(|source| source.medium.as_deref().is_none_or(str::is_empty));
            usages.push(VolumeUsage {
                name: volume.name.clone(),
                claim: tricorn_client::volumes::claim_name(pod, volume),
                is_ephemeral_storage: on_disk || volume.config_map.is_some(),
                ..usage
            });
        }
        usages
    }

    async fn measure(&self, pod_uid: &str, volume: &Volume) -> Option<VolumeUsage> {
        let volumes_dir = self.volumes_dir(pod_uid);
        if let Some(bound) = self.claims.get(pod_uid, &volume.name) {
            let path = bound.mounted_path(&volumes_dir, &volume.name);
            return match &bound.source {
                Source::HostPath(_) => None,
                _ if is_local_path(&bound) => {
                    let usage = blocking(move || of_directory(&path)).await.ok()?;
                    let capacity_bytes = self.local_path.capacity_bytes(&bound.name).unwrap_or(usage.capacity_bytes);
                    let available_bytes = usage.available_bytes.min(capacity_bytes.saturating_sub(usage.used_bytes));
                    Some(VolumeUsage { capacity_bytes, available_bytes, ..usage })
                }
                Source::LocalDirectory => deadline::run(&bound.path, move || of_file_system(&path)).await.ok(),
                Source::LocalBlock => deadline::run(&bound.path, move || of_device(&path)).await.ok(),
                Source::Mount(_) => of_mount(path).await,
                Source::Csi { driver, handle, .. } => self.csi.usage(&csi::unique_name(driver, handle), &path).await,
            };
        }
        if let Some(inline) = &volume.csi {
            let source = csi::Source::inline(pod_uid, "", &volume.name, inline);
            return self.csi.usage(&source.unique_name(), &self.csi.target(pod_uid, &source)).await;
        }
        let path = volumes_dir.join(plugins::find(volume)?.directory_name()).join(&volume.name);
        if volume.nfs.is_some() || mount::is_mount_point(&path).ok()? {
            return of_mount(path).await;
        }
        blocking(move || of_directory(&path)).await.ok()
    }
}

fn of_directory(path: &Path) -> io::Result<VolumeUsage> {
    let (used_bytes, inodes_used) = directory_usage(path)?;
    Ok(VolumeUsage { used_bytes, inodes_used, ..of_file_system(path)? })
}

async fn of_mount(point: PathBuf) -> Option<VolumeUsage> {
    if !mount::is_mount_point(&point).ok()? {
        return None;
    }
    deadline::run(&point.clone(), move || of_file_system(&point)).await.ok()
}

fn of_file_system(path: &Path) -> io::Result<VolumeUsage> {
    let status = nix::sys::statvfs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(status.fragment_size());
    Ok(VolumeUsage {
        used_bytes: bytes(status.blocks().saturating_sub(status.blocks_free())),
        available_bytes: bytes(status.blocks_available()),
        capacity_bytes: bytes(status.blocks()),
        inodes_used: status.files().saturating_sub(status.files_free()),
        inodes_free: status.files_free(),
        inodes: status.files(),
        ..Default::default()
    })
}

fn of_device(path: &Path) -> io::Result<VolumeUsage> {
    Ok(VolumeUsage { capacity_bytes: std::fs::File::open(path)?.seek(io::SeekFrom::End(0))?, ..Default::default() })
}

/// The bytes and inodes that a directory takes with all below it. This blocks. It follows no link, enters no mount, and counts a file with
/// several names once.
pub fn directory_usage(path: &Path) -> io::Result<(u64, u64)> {
    let root = open_directory(path)?;
    let (mut bytes, mut inodes, mut linked) = (0, 0, HashSet::new());
    let mut count = |metadata: &Metadata| {
        if metadata.is_dir() || metadata.nlink() < 2 || linked.insert(metadata.ino()) {
            bytes += metadata.blocks() * BLOCK_BYTES;
            inodes += 1;
        }
    };
    count(&root.metadata()?);
    let walked = walk(&root, |entry| {
        entry.opened.into_iter().for_each(|(_, metadata)| count(metadata));
        Ok(())
    });
    // A container that moves a directory ends the walk. What was counted until then may already exceed its limit.
    if let Err(error) = walked {
        tracing::debug!(path = %path.display(), %error, "measured only a part of a directory");
    }
    Ok((bytes, inodes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::testing::{bind, private_mounts, write};

    #[test]
    fn links_and_mounts_add_no_data() {
        let Some(root) = private_mounts() else { return };
        let (volume, outside) = (root.path().join("volume"), root.path().join("outside"));
        for path in [volume.join("sub/file"), outside.join("file")] {
            write(&path, &"x".repeat(1 << 20));
        }
        std::fs::hard_link(volume.join("sub/file"), volume.join("again")).unwrap();
        std::os::unix::fs::symlink(&outside, volume.join("link")).unwrap();
        bind(&outside, &volume.join("mounted"));

        let (bytes, inodes) = directory_usage(&volume).unwrap();
        assert_eq!((bytes >> 20, inodes), (1, 4));
    }
}
