//! `csi` volumes in a pod's spec, which live as long as the pod.

use k8s_openapi::api::core::v1::CSIVolumeSource;

use super::{Plugin, SetUp};
use crate::pod::spec;
use crate::volumes::{MountedVolume, VolumeKind, csi};

pub(super) struct InlineCsi<'a>(pub &'a CSIVolumeSource);

#[async_trait::async_trait]
impl Plugin for InlineCsi<'_> {
    fn directory_name(&self) -> &'static str {
        csi::DIRECTORY
    }

    fn name(&self, _request: &SetUp<'_>) -> String {
        csi::plugin_name(&self.0.driver)
    }

    async fn set_up(&self, request: &SetUp<'_>) -> Result<MountedVolume, String> {
        let (context, pod, name) = (request.context, request.pod, &request.volume.name);
        let source = csi::Source::inline(spec::uid(pod), spec::namespace(pod), name, self.0);
        let path = context.volumes.csi.target(spec::uid(pod), &source);
        let published = match csi::refresh(context, pod, &source.unique_name(), &path, csi::Origin::Inline(&source)) {
            Some(published) => published,
            None => csi::set_up(context, pod, name, &source).await?,
        };
        Ok(MountedVolume { path, kind: VolumeKind::Filesystem, read_only: source.read_only, selinux_relabel: published.selinux_relabel })
    }
}
