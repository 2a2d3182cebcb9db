//! Volumes whose files come from API objects: `configMap`, `secret`, `downwardAPI` and `projected`.

use std::io;
use std::path::Path;

use super::{FAILED_MOUNT, Plugin, SetUp, set_up_failed};
use crate::volumes::ownership::FsGroup;
use crate::volumes::{MountedVolume, VolumeKind, atomic, io_failed, mount, payload, set_mode};

pub(super) struct Projected {
    directory_name: &'static str,
    /// Secrets, tokens and private keys never reach the disk.
    in_memory: bool,
}

impl Projected {
    pub const CONFIG_MAP: Self = Self { directory_name: "kubernetes.io~configmap", in_memory: false };
    pub const SECRET: Self = Self { directory_name: "kubernetes.io~secret", in_memory: true };
    pub const DOWNWARD_API: Self = Self { directory_name: "kubernetes.io~downward-api", in_memory: false };
    pub const COMBINED: Self = Self { directory_name: "kubernetes.io~projected", in_memory: true };

    fn write(&self, path: &Path, files: &atomic::Files, group: Option<u32>) -> io::Result<()> {
        std::fs::create_dir_all(path)?;
        if self.in_memory {
            mount::mount_tmpfs(path, None)?;
        }
        if !atomic::is_written(path) {
            std::os::unix::fs::chown(path, None, group)?;
            set_mode(path, 0o777 | if self.in_memory { 0o1000 } else { 0 } | if group.is_some() { 0o2000 } else { 0 })?;
        }
        atomic::write(path, files, group)
    }
}

#[async_trait::async_trait]
impl Plugin for Projected {
    fn directory_name(&self) -> &'static str {
        self.directory_name
    }

    async fn set_up(&self, request: &SetUp<'_>) -> Result<MountedVolume, String> {
        let path = request.directory.clone();
        let had_files = atomic::is_written(&path);
        let group = FsGroup::of(request.pod).map(|group| group.gid);
        let mut size_limit = request.size_limit.lock().await;
        let files = payload::files(request.pod, request.volume, request.objects, request.downward_values, &mut size_limit).await;
        let written = files.and_then(|files| self.write(&path, &files, group).map_err(io_failed("write", &path)));
        match written.map_err(|cause| set_up_failed(&request.volume.name, cause)) {
            Ok(()) => {}
            // Containers can go on, and restart, with the old files.
            Err(message) if had_files => (request.warn)(FAILED_MOUNT, message),
            Err(message) => return Err(message),
        }
        // Read-only, because the kubelet writes here as root and must not meet links that a container has made.
        Ok(MountedVolume { path, kind: VolumeKind::Projected, read_only: true, selinux_relabel: true })
    }
}
