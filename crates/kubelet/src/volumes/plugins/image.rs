//! `image` volumes. The image is pulled and mounted when a container that uses it starts.

use std::path::PathBuf;

use super::{Plugin, SetUp};
use crate::volumes::{MountedVolume, VolumeKind};

pub(super) struct Image;

#[async_trait::async_trait]
impl Plugin for Image {
    fn directory_name(&self) -> &'static str {
        "kubernetes.io~image"
    }

    async fn set_up(&self, _request: &SetUp<'_>) -> Result<MountedVolume, String> {
        Ok(MountedVolume { path: PathBuf::new(), kind: VolumeKind::Image, read_only: true, selinux_relabel: false })
    }
}
