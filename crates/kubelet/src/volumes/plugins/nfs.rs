//! `nfs` volumes in a pod's spec. Their ownership is never changed.

use k8s_openapi::api::core::v1::NFSVolumeSource;

use super::{Plugin, SetUp, set_up_failed};
use crate::pod::spec;
use crate::volumes::host_mount::{HostMount, NFS_DIRECTORY};
use crate::volumes::{MountedVolume, VolumeKind};

pub(super) struct Nfs<'a>(pub &'a NFSVolumeSource);

#[async_trait::async_trait]
impl Plugin for Nfs<'_> {
    fn directory_name(&self) -> &'static str {
        NFS_DIRECTORY
    }

    async fn set_up(&self, request: &SetUp<'_>) -> Result<MountedVolume, String> {
        let (path, read_only) = (request.directory.clone(), self.0.read_only == Some(true));
        let failed = |cause| set_up_failed(&request.volume.name, cause);
        let source = HostMount::nfs(&self.0.server, &self.0.path, read_only, &[]).map_err(failed)?;
        request.context.volumes.mounter.mount(spec::uid(request.pod), &source, &path).await.map_err(failed)?;
        Ok(MountedVolume { path, kind: VolumeKind::Filesystem, read_only, selinux_relabel: false })
    }
}
