//! Brings a pod's volumes to the state that its spec asks for.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;

use super::claims::Claims;
use super::local_path::LocalPath;
use super::payload::Objects;
use super::plugins::{self, FAILED_MOUNT, SetUp, set_up_failed, type_name};
use super::{MountedVolumes, blocking, mount, remove_tree, subpath};
use crate::config::KubeletConfig;
use crate::error::{Error, Result};
use crate::pod::env::DownwardValues;
use crate::pod::spec;
use crate::size_limit::SizeLimit;

/// The volumes of all pods on the node. Calls for one pod must not overlap: its worker makes them.
pub struct VolumeManager {
    pods_dir: PathBuf,
    node_name: String,
    client: kube::Client,
    claims: Claims,
    /// The directories of the `local-path` provisioner.
    pub local_path: LocalPath,
}

impl VolumeManager {
    /// Creates the manager, with the state that an earlier kubelet has left on disk.
    pub fn new(config: &KubeletConfig, client: kube::Client) -> Result<Self> {
        let pods_dir = config.pods_dir();
        let claims = Claims::load(&pods_dir).map_err(Error::io("read the volume records in", &pods_dir))?;
        let local_path = LocalPath::new(config.local_storage_dir.clone(), claims.clone());
        Ok(Self { pods_dir, node_name: config.node_name.clone(), client, claims, local_path })
    }

    /// Prepares the host's directories and mounts.
    pub async fn start(&self) -> Result<()> {
        Ok(()) // SKELETON
    }

    /// The Node's `status.volumesInUse`. `None` while that is not known yet, and the Node's list must stay.
    pub fn in_use(&self) -> Option<Vec<String>> {
        None // SKELETON
    }

    /// Measures the volumes that are set up for a pod. This can be slow.
    pub async fn usage(&self, _pod: &Pod) -> Vec<super::VolumeUsage> {
        Vec::new() // SKELETON
    }

    /// Creates or refreshes the volumes that the pod's containers use. `warn` gets the reason and message of each warning event.
    ///
    /// A volume that fails does not hold up the others, since a token among them would expire. The first failure is returned.
    pub async fn set_up(
        &self,
        pod: &Pod,
        objects: &dyn Objects,
        downward_values: &DownwardValues,
        warn: &(dyn Fn(&str, String) + Sync),
    ) -> Result<MountedVolumes> {
        let (mut results, mut size_limit, used) = (Vec::new(), SizeLimit::FILES, usage(pod));
        let volumes_dir = self.pods_dir.join(spec::uid(pod)).join("volumes");
        for volume in pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default() {
            if !used.mounted.contains(&volume.name) && !used.devices.contains(&volume.name) {
                continue;
            }
            let result = match plugins::find(volume) {
                Some(plugin) => {
                    let mut request = SetUp {
                        pod,
                        volume,
                        directory: volumes_dir.join(plugin.directory_name()).join(&volume.name),
                        node_name: &self.node_name,
                        client: &self.client,
                        claims: &self.claims,
                        objects,
                        downward_values,
                        size_limit: &mut size_limit,
                        warn,
                    };
                    plugin.set_up(&mut request).await
                }
                None => Err(set_up_failed(&volume.name, format!("volumes of type {} are not supported", type_name(volume, &[])))),
            };
            let result = result.inspect_err(|message| warn(FAILED_MOUNT, message.clone()));
            results.push(result.map(|mounted| (volume.name.clone(), mounted)).map_err(Error::Invalid));
        }
        results.into_iter().collect()
    }

    /// Unmounts and removes the volumes of a pod whose containers have all ended. The data of claims and host paths is not touched.
    pub async fn tear_down(&self, pod_uid: &str) -> Result<()> {
        self.remove(pod_uid, self.pods_dir.join(pod_uid).join("volumes")).await
    }

    /// As [`VolumeManager::tear_down`], and removes the rest of the pod's directory too.
    pub async fn remove_pod(&self, pod_uid: &str) -> Result<()> {
        self.remove(pod_uid, self.pods_dir.join(pod_uid)).await
    }

    async fn remove(&self, pod_uid: &str, tree: PathBuf) -> Result<()> {
        // An empty UID would name the directory of all pods.
        if Path::new(pod_uid).file_name().is_none_or(|name| name != pod_uid) {
            return Err(Error::Invalid(format!("{pod_uid:?} is not a pod UID")));
        }
        let (pod_dir, failed) = (self.pods_dir.join(pod_uid), Error::io("remove", &tree));
        blocking(move || unmount_and_remove(&pod_dir, &tree)).await.map_err(failed)?;
        self.claims.release(pod_uid);
        Ok(())
    }
}

fn unmount_and_remove(pod_dir: &Path, tree: &Path) -> io::Result<()> {
    subpath::release_all(pod_dir)?;
    mount::unmount_below(tree)?;
    remove_tree(tree)
}

/// The names of the volumes that a pod's containers use.
#[derive(Default)]
pub(super) struct Usage {
    /// In `volumeMounts`.
    pub mounted: HashSet<String>,
    /// In `volumeDevices`.
    pub devices: HashSet<String>,
}

pub(super) fn usage(pod: &Pod) -> Usage {
    let mut usage = Usage::default();
    for pod_container in spec::all_containers(pod) {
        usage.mounted.extend(pod_container.container.volume_mounts.iter().flatten().map(|mount| mount.name.clone()));
        usage.devices.extend(pod_container.container.volume_devices.iter().flatten().map(|device| device.name.clone()));
    }
    usage
}

#[cfg(test)]
mod tests;
