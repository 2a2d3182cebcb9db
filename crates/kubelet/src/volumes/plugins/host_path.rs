//! `hostPath` volumes. Their ownership is never changed.

use std::fs::FileType;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::{Plugin, SetUp, set_up_failed};
use crate::volumes::{MountedVolume, VolumeKind, io_failed, set_mode};

pub(super) struct HostPath<'a>(pub &'a HostPathVolumeSource);

#[async_trait::async_trait]
impl Plugin for HostPath<'_> {
    fn directory_name(&self) -> &'static str {
        "kubernetes.io~host-path"
    }

    async fn set_up(&self, request: &SetUp<'_>) -> Result<MountedVolume, String> {
        let path = PathBuf::from(&self.0.path);
        check(&path, self.0.type_.as_deref().unwrap_or_default()).map_err(|cause| set_up_failed(&request.volume.name, cause))?;
        Ok(MountedVolume { path, kind: VolumeKind::Filesystem, read_only: false, selinux_relabel: false })
    }
}

/// Checks `path` against a hostPath `type`, after creating it if the type says so.
pub(super) fn check(path: &Path, kind: &str) -> Result<(), String> {
    let (matches, description): (fn(&FileType) -> bool, _) = match kind {
        "" => return Ok(()),
        "Directory" | "DirectoryOrCreate" => (FileType::is_dir, "directory"),
        "File" | "FileOrCreate" => (FileType::is_file, "file"),
        "Socket" => (FileType::is_socket, "socket file"),
        "CharDevice" => (FileType::is_char_device, "character device"),
        "BlockDevice" => (FileType::is_block_device, "block device"),
        other => return Err(format!("unknown hostPath type {other}")),
    };
    if !path.exists() {
        create(path, kind).map_err(io_failed("create", path))?;
    }
    if path.metadata().is_ok_and(|found| matches(&found.file_type())) {
        Ok(())
    } else {
        Err(format!("hostPath type check failed: {} is not a {description}", path.display()))
    }
}

fn create(path: &Path, kind: &str) -> io::Result<()> {
    match kind {
        "DirectoryOrCreate" => std::fs::create_dir_all(path).and_then(|()| set_mode(path, 0o755)),
        // Appending never truncates a file that another pod has just created.
        "FileOrCreate" => std::fs::File::options().append(true).create(true).open(path).and_then(|_| set_mode(path, 0o644)),
        _ => Ok(()),
    }
}
