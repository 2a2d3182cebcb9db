//! Brings a pod's volumes to the state that its spec asks for.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{EnvVar, Pod, Volume, VolumeDevice, VolumeMount};
use parking_lot::Mutex;

use super::claims::Claims;
use super::csi::Csi;
use super::host_mount::Mounter;
use super::local_path::LocalPath;
use super::payload::Objects;
use super::plugins::{self, FAILED_MOUNT, SetUp, set_up_failed, type_name};
use super::programs::HostPrograms;
use super::{MountedVolumes, blocking, deadline, mount, remove_tree, subpath};
use crate::config::KubeletConfig;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::metrics::{self, Event};
use crate::pod::env::DownwardValues;
use crate::pod::size_limit::SizeLimit;
use crate::pod::spec;

/// The volumes of all pods on the node. Calls for one pod must not overlap: its worker makes them.
pub struct VolumeManager {
    pods_dir: PathBuf,
    pub(super) claims: Claims,
    pub(super) csi: Arc<Csi>,
    pub(super) mounter: Arc<Mounter>,
    /// For metrics: by pod UID and the volume's name in the pod.
    outcomes: Mutex<HashMap<String, HashMap<String, Outcome>>>,
    /// The directories of the `local-path` provisioner.
    pub local_path: LocalPath,
}

/// How the last set-up of a volume ended.
#[derive(Clone, PartialEq, Eq)]
struct Outcome {
    plugin: String,
    succeeded: bool,
}

/// The volumes of one plugin. One that several pods use counts for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VolumeCount {
    /// Those that pods need.
    pub desired: u64,
    /// Those that are set up.
    pub actual: u64,
}

impl VolumeManager {
    /// Creates the manager, with the state that an earlier kubelet has left on disk.
    pub fn new(config: &KubeletConfig) -> Result<Self> {
        let pods_dir = config.pods_dir();
        let claims = Claims::load(&pods_dir).map_err(Error::io("read the volume records in", &pods_dir))?;
        Ok(Self {
            local_path: LocalPath::new(config.local_storage_dir.clone(), claims.clone()),
            csi: Csi::load(config)?,
            mounter: Mounter::new(Arc::new(HostPrograms)),
            outcomes: Mutex::default(),
            pods_dir,
            claims,
        })
    }

    /// Prepares the host's directories and mounts.
    pub async fn start(&self) -> Result<()> {
        self.csi.layout.create(&self.pods_dir)
    }

    /// The Node's `status.volumesInUse`. It is known from the start, since a volume is recorded on disk before it is staged.
    pub fn in_use(&self) -> Vec<String> {
        self.csi.in_use()
    }

    /// The groups that the PersistentVolumes of a pod give to its containers, once they are set up.
    pub fn supplemental_groups(&self, pod_uid: &str) -> Vec<i64> {
        self.claims.groups(pod_uid).into_iter().collect()
    }

    /// The number of volumes, by upstream's name of their plugin.
    pub fn counts(&self) -> BTreeMap<String, VolumeCount> {
        let mut counts = BTreeMap::<String, VolumeCount>::new();
        for outcome in self.outcomes.lock().values().flat_map(HashMap::values) {
            let count = counts.entry(outcome.plugin.clone()).or_default();
            count.desired += 1;
            count.actual += u64::from(outcome.succeeded);
        }
        counts
    }

    /// Unmounts and removes the volumes of a pod whose containers have all ended. The data of claims and host paths is not touched.
    pub async fn tear_down(&self, pod_uid: &str) -> Result<()> {
        self.remove(pod_uid, self.volumes_dir(pod_uid)).await
    }

    /// As [`VolumeManager::tear_down`], and removes the rest of the pod's directory too.
    pub async fn remove_pod(&self, pod_uid: &str) -> Result<()> {
        self.remove(pod_uid, self.pods_dir.join(pod_uid)).await
    }

    pub(super) fn volumes_dir(&self, pod_uid: &str) -> PathBuf {
        self.pods_dir.join(pod_uid).join("volumes")
    }

    async fn remove(&self, pod_uid: &str, tree: PathBuf) -> Result<()> {
        // An empty UID would name the directory of all pods.
        if Path::new(pod_uid).file_name().is_none_or(|name| name != pod_uid) {
            return Err(Error::Invalid(format!("{pod_uid:?} is not a pod UID")));
        }
        let started = Instant::now();
        let removed = self.unmount_and_remove(pod_uid, tree).await;
        let mut outcomes = self.outcomes.lock();
        for outcome in outcomes.get(pod_uid).into_iter().flat_map(HashMap::values) {
            metrics::record(Event::StorageOperation(&outcome.plugin, "volume_unmount", removed.is_ok(), started.elapsed()));
        }
        removed?;
        outcomes.remove(pod_uid);
        self.claims.release(pod_uid);
        Ok(())
    }

    async fn unmount_and_remove(&self, pod_uid: &str, tree: PathBuf) -> Result<()> {
        let _no_mount_in_progress = self.mounter.pods.lock(pod_uid).await;
        let pod_dir = self.pods_dir.join(pod_uid);
        let (directory, mounts) = (pod_dir.clone(), tree.clone());
        // Before CSI, because a subPath would keep the driver's volume busy.
        let unmount = move || subpath::release_all(&directory).and_then(|()| mount::unmount_below(&mounts));
        deadline::run(&pod_dir, unmount).await.map_err(Error::io("unmount the volumes in", &pod_dir))?;
        // Before the directory goes, because that is how a restarted kubelet finds a deleted pod.
        if let Err(message) = self.csi.tear_down(pod_uid).await {
            // A driver that is away must not keep the disk full: its own pod may have been evicted too.
            let empty_dirs = self.volumes_dir(pod_uid).join(plugins::EMPTY_DIR_DIRECTORY);
            let failed = Error::io("remove", &empty_dirs);
            blocking(move || remove_tree(&empty_dirs)).await.map_err(failed)?;
            return Err(Error::Invalid(message));
        }
        let failed = Error::io("remove", &tree);
        blocking(move || remove_tree(&tree)).await.map_err(failed)
    }

    /// Counts a set-up as an operation, unless it only found the volume as it was.
    fn record(&self, pod_uid: &str, volume: &str, outcome: &Outcome, duration: Duration) {
        let before = self.outcomes.lock().entry(pod_uid.to_owned()).or_default().insert(volume.to_owned(), outcome.clone());
        if !outcome.succeeded || before.as_ref() != Some(outcome) {
            metrics::record(Event::StorageOperation(&outcome.plugin, "volume_mount", outcome.succeeded, duration));
        }
    }
}

/// Creates or refreshes the volumes that the pod's containers use. `warn` gets the reason and message of each warning event.
///
/// A volume that fails or waits does not hold up the others, since a token among them would expire. The first failure is returned.
pub(super) async fn set_up(
    context: &Context,
    pod: &Pod,
    objects: &dyn Objects,
    downward_values: &DownwardValues,
    warn: &(dyn Fn(&str, String) + Sync),
) -> Result<MountedVolumes> {
    let (manager, uid, used) = (&context.volumes, spec::uid(pod), UsedVolumes::of(pod));
    let size_limit = &tokio::sync::Mutex::new(SizeLimit::FILES);
    let mut pending = Vec::new();
    for volume in pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default() {
        if !used.contains(volume) {
            continue;
        }
        pending.push(async move {
            let started = Instant::now();
            let result = match plugins::find(volume) {
                Some(plugin) => {
                    let directory = manager.volumes_dir(uid).join(plugin.directory_name()).join(&volume.name);
                    let request = SetUp { context, pod, volume, directory, objects, downward_values, size_limit, warn };
                    let result = plugin.set_up(&request).await;
                    manager.record(
                        uid,
                        &volume.name,
                        &Outcome { plugin: plugin.name(&request), succeeded: result.is_ok() },
                        started.elapsed(),
                    );
                    result
                }
                None => Err(set_up_failed(&volume.name, format!("volumes of type {} are not supported", type_name(volume, &[])))),
            };
            let mounted = result.inspect_err(|message| warn(FAILED_MOUNT, message.clone())).map_err(Error::Invalid)?;
            Ok((volume.name.clone(), mounted))
        });
    }
    futures::future::join_all(pending).await.into_iter().collect()
}

/// The names of the volumes that a pod's containers use.
#[derive(Default)]
pub(super) struct UsedVolumes<'a> {
    /// In `volumeMounts`, or as the source of a variable.
    pub mounted: HashSet<&'a str>,
    /// In `volumeDevices`.
    pub devices: HashSet<&'a str>,
}

impl<'a> UsedVolumes<'a> {
    pub fn of(pod: &'a Pod) -> Self {
        let mut used = Self::default();
        let Some(spec) = &pod.spec else { return used };
        for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
            used.add(container.volume_mounts.as_deref(), container.volume_devices.as_deref(), container.env.as_deref());
        }
        for container in spec.ephemeral_containers.iter().flatten() {
            used.add(container.volume_mounts.as_deref(), container.volume_devices.as_deref(), container.env.as_deref());
        }
        used
    }

    fn add(&mut self, mounts: Option<&'a [VolumeMount]>, devices: Option<&'a [VolumeDevice]>, variables: Option<&'a [EnvVar]>) {
        let files = variables.into_iter().flatten().filter_map(|variable| variable.value_from.as_ref()?.file_key_ref.as_ref());
        self.mounted.extend(files.map(|file| file.volume_name.as_str()));
        self.mounted.extend(mounts.into_iter().flatten().map(|mount| mount.name.as_str()));
        self.devices.extend(devices.into_iter().flatten().map(|device| device.name.as_str()));
    }

    fn contains(&self, volume: &Volume) -> bool {
        self.mounted.contains(volume.name.as_str()) || self.devices.contains(volume.name.as_str())
    }
}

#[cfg(test)]
mod tests;
