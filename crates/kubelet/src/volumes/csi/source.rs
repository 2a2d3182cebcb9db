//! What the API says about a CSI volume, whether it is a PersistentVolume or inline.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{CSIVolumeSource, PersistentVolume, SecretReference};
use kube::ResourceExt;
use tricorn_proto::csi::VolumeCapability;
use tricorn_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode};

use super::driver::Capability;
use super::{sha256_hex, unique_name};

/// A volume of a driver.
#[derive(Debug, Clone, Default)]
pub struct Source {
    pub driver: String,
    pub handle: String,
    /// The PersistentVolume's name, or an inline volume's name in its pod.
    pub name: String,
    /// The namespace and name of the claim. `None` for an inline volume.
    pub claim: Option<(String, String)>,
    pub is_block: bool,
    pub read_only: bool,
    pub size_bytes: i64,
    pub fs_type: String,
    pub access_modes: Vec<String>,
    pub mount_options: Vec<String>,
    pub attributes: BTreeMap<String, String>,
    pub stage_secret: Option<SecretReference>,
    pub publish_secret: Option<SecretReference>,
    pub expand_secret: Option<SecretReference>,
}

impl Source {
    /// `None` for a volume of another type.
    pub fn persistent(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        let (csi, claim) = (spec.csi.clone()?, spec.claim_ref.clone().unwrap_or_default());
        Some(Self {
            driver: csi.driver,
            handle: csi.volume_handle,
            name: volume.name_any(),
            claim: Some((claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default())),
            is_block: spec.volume_mode.as_deref() == Some("Block"),
            read_only: read_only || csi.read_only == Some(true),
            size_bytes: tricorn_client::volumes::capacity(volume).value(),
            fs_type: csi.fs_type.unwrap_or_default(),
            access_modes: spec.access_modes.clone().unwrap_or_default(),
            mount_options: spec.mount_options.clone().unwrap_or_default(),
            attributes: csi.volume_attributes.unwrap_or_default(),
            stage_secret: csi.node_stage_secret_ref,
            publish_secret: csi.node_publish_secret_ref,
            expand_secret: csi.node_expand_secret_ref,
        })
    }

    pub fn inline(pod_uid: &str, namespace: &str, name: &str, csi: &CSIVolumeSource) -> Self {
        let secret = csi.node_publish_secret_ref.as_ref();
        Self {
            driver: csi.driver.clone(),
            handle: format!("csi-{}", sha256_hex(&[pod_uid, name])),
            name: name.to_owned(),
            read_only: csi.read_only == Some(true),
            fs_type: csi.fs_type.clone().unwrap_or_default(),
            access_modes: vec!["ReadWriteOnce".into()],
            attributes: csi.volume_attributes.clone().unwrap_or_default(),
            publish_secret: secret.map(|secret| SecretReference { name: Some(secret.name.clone()), namespace: Some(namespace.to_owned()) }),
            ..Default::default()
        }
    }

    pub fn unique_name(&self) -> String {
        unique_name(&self.driver, &self.handle)
    }

    pub fn is_inline(&self) -> bool {
        self.claim.is_none()
    }

    /// Its entry in a CSIDriver's `volumeLifecycleModes`.
    pub fn lifecycle_mode(&self) -> &'static str {
        if self.is_inline() { "Ephemeral" } else { "Persistent" }
    }

    /// The name of its VolumeAttachment for a node.
    pub fn attachment_name(&self, node_name: &str) -> String {
        format!("csi-{}", sha256_hex(&[&self.handle, &self.driver, node_name]))
    }

    /// The names that events have for staging and publishing it.
    pub fn steps(&self) -> (&'static str, &'static str) {
        if self.is_block { ("MapVolume.SetUpDevice", "MapVolume.MapPodDevice") } else { ("MountVolume.MountDevice", "MountVolume.SetUp") }
    }

    /// How a driver with these capabilities is to provide it. `mount_group` is the pod's `fsGroup`, if the driver applies it.
    pub fn capability(&self, capabilities: &[Capability], mount_group: Option<u32>, extra_option: Option<&str>) -> VolumeCapability {
        let counts_writers = capabilities.contains(&Capability::SingleNodeMultiWriter);
        let mode = match self.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => Mode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => Mode::MultiNodeMultiWriter,
            _ if !counts_writers => Mode::SingleNodeWriter,
            Some("ReadWriteOncePod") => Mode::SingleNodeSingleWriter,
            _ => Mode::SingleNodeMultiWriter,
        };
        let access_type = if self.is_block {
            AccessType::Block(BlockVolume {})
        } else {
            AccessType::Mount(MountVolume {
                fs_type: self.fs_type.clone(),
                mount_flags: self.mount_options.iter().cloned().chain(extra_option.map(str::to_owned)).collect(),
                volume_mount_group: mount_group.map(|gid| gid.to_string()).unwrap_or_default(),
            })
        };
        VolumeCapability { access_type: Some(access_type), access_mode: Some(AccessMode { mode: mode.into() }) }
    }

    /// Whether the kubelet applies a pod's `fsGroup` to it under a CSIDriver's `fsGroupPolicy`.
    pub fn takes_fs_group(&self, policy: Option<&str>) -> bool {
        let is_single_node = self.access_modes.iter().any(|mode| mode == "ReadWriteOnce" || mode == "ReadWriteOncePod");
        match policy {
            _ if self.read_only || self.is_block => false,
            Some("None") => false,
            Some("File") => true,
            _ => is_single_node && !self.fs_type.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(access_mode: &str, fs_type: &str) -> Source {
        Source { access_modes: vec![access_mode.into()], fs_type: fs_type.into(), ..Default::default() }
    }

    #[test]
    fn access_modes_depend_on_whether_the_driver_counts_writers() {
        for (access_mode, expected) in [
            ("ReadWriteOnce", [Mode::SingleNodeWriter, Mode::SingleNodeMultiWriter]),
            ("ReadWriteOncePod", [Mode::SingleNodeWriter, Mode::SingleNodeSingleWriter]),
            ("ReadOnlyMany", [Mode::MultiNodeReaderOnly; 2]),
            ("ReadWriteMany", [Mode::MultiNodeMultiWriter; 2]),
        ] {
            let mode =
                |capabilities: &[Capability]| source(access_mode, "").capability(capabilities, None, None).access_mode.unwrap().mode();
            assert_eq!([mode(&[]), mode(&[Capability::SingleNodeMultiWriter])], expected);
        }
    }

    #[test]
    fn fs_group_follows_the_drivers_policy() {
        assert!(source("ReadWriteOnce", "ext4").takes_fs_group(None));
        assert!(source("ReadWriteMany", "").takes_fs_group(Some("File")));
        assert!(!source("ReadWriteOnce", "").takes_fs_group(Some("ReadWriteOnceWithFSType")));
        assert!(!source("ReadWriteMany", "ext4").takes_fs_group(None));
        assert!(!source("ReadWriteOnce", "ext4").takes_fs_group(Some("None")));
        assert!(!Source { read_only: true, ..source("ReadWriteOnce", "ext4") }.takes_fs_group(Some("File")));
    }
}
