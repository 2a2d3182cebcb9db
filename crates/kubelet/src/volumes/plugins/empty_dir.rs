//! `emptyDir` volumes, on disk or in memory.

use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::EmptyDirVolumeSource;

use super::{Plugin, SetUp, set_up_failed};
use crate::error::Error;
use crate::pod::resources;
use crate::volumes::ownership::FsGroup;
use crate::volumes::{MountedVolume, VolumeKind, mount, set_mode};

pub(super) struct EmptyDir<'a>(pub &'a EmptyDirVolumeSource);

#[async_trait::async_trait]
impl Plugin for EmptyDir<'_> {
    fn directory_name(&self) -> &'static str {
        "kubernetes.io~empty-dir"
    }

    async fn set_up(&self, request: &mut SetUp<'_>) -> Result<MountedVolume, String> {
        let (name, path) = (&request.volume.name, &request.directory);
        let in_memory = match self.0.medium.as_deref().unwrap_or_default() {
            "" => false,
            "Memory" => true,
            other => return Err(set_up_failed(name, format!("emptyDir.medium {other:?} is not supported; use \"Memory\" or none"))),
        };
        self.create(path, in_memory, FsGroup::of(request.pod)).map_err(|error| set_up_failed(name, Error::io("create", path)(error)))?;
        Ok(MountedVolume { path: path.clone(), kind: VolumeKind::Filesystem, read_only: false, selinux_relabel: false })
    }
}

impl EmptyDir<'_> {
    /// Sets the mode and group only once: after that they are up to the containers.
    fn create(&self, path: &Path, in_memory: bool, group: Option<FsGroup>) -> io::Result<()> {
        // Volume names contain no dots.
        let ready = path.with_extension("ready");
        if ready.exists() && (!in_memory || mount::has_own_filesystem(path)?) {
            return Ok(());
        }
        std::fs::create_dir_all(path)?;
        if in_memory {
            mount::mount_tmpfs(path, self.0.size_limit.as_ref().map(resources::whole))?;
        }
        set_mode(path, 0o777)?;
        group.map_or(Ok(()), |group| group.apply(path))?;
        std::fs::write(ready, "")
    }
}
