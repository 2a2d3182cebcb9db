//! Which pod uses which PersistentVolume on this node. Each use is also recorded in the pod's directory, so that a restarted kubelet still
//! enforces ReadWriteOncePod, and can restart containers without reading the claim again.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::host_mount::HostMount;
use super::if_present;

/// The directory of the records, below a pod's `volumes`.
pub(super) const DIRECTORY: &str = "persistent-volume-claims";

/// A claim, resolved to what the node needs to know about its PersistentVolume. This is the format of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BoundVolume {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The volume's own path, or where a CSI driver publishes it. Empty for NFS.
    pub path: PathBuf,
    pub source: Source,
    pub read_only: bool,
    /// ReadWriteOncePod.
    pub exclusive: bool,
    /// The supplemental group that the volume's annotation gives to its pods.
    pub group: Option<i64>,
}

impl BoundVolume {
    /// What containers get. `volumes_dir` is the pod's, and `name` is the volume's name in the pod.
    pub fn mounted_path(&self, volumes_dir: &Path, name: &str) -> PathBuf {
        match &self.source {
            Source::Mount(mount) => volumes_dir.join(mount.directory_name()).join(name),
            _ => self.path.clone(),
        }
    }
}

/// The type of a [`BoundVolume`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Source {
    /// With its `type`.
    HostPath(String),
    LocalDirectory,
    LocalBlock,
    /// What the kubelet mounts in the pod's directory.
    Mount(HostMount),
    #[serde(rename_all = "camelCase")]
    Csi {
        driver: String,
        handle: String,
        is_block: bool,
    },
}

struct Use {
    volume: BoundVolume,
    /// Set-up has finished and is recorded.
    ready: bool,
}

#[derive(Default)]
struct State {
    /// By pod UID and the volume's name in the pod.
    uses: BTreeMap<(String, String), Use>,
    /// Directories whose data is being deleted.
    deleting: HashSet<PathBuf>,
}

/// The uses of PersistentVolumes on this node.
#[derive(Clone, Default)]
pub(super) struct Claims(Arc<Mutex<State>>);

impl Claims {
    /// Rebuilds the state from the records in all pod directories.
    pub fn load(pods_dir: &Path) -> io::Result<Self> {
        let mut state = State::default();
        for pod in if_present(std::fs::read_dir(pods_dir))?.into_iter().flatten() {
            let pod = pod?;
            let records = pod.path().join("volumes").join(DIRECTORY);
            if !pod.file_type()?.is_dir() {
                continue;
            }
            for record in if_present(std::fs::read_dir(records))?.into_iter().flatten() {
                let record = record?;
                match serde_json::from_slice(&std::fs::read(record.path())?) {
                    Ok(volume) => {
                        let key = [pod.file_name(), record.file_name()].map(|name| name.to_string_lossy().into_owned());
                        state.uses.insert(key.into(), Use { volume, ready: true });
                    }
                    // Torn by a power cut or a full disk. No container runs on it then, and the next set-up writes it again.
                    Err(error) => tracing::warn!(path = %record.path().display(), %error, "ignoring an incomplete volume record"),
                }
            }
        }
        Ok(Self(Arc::new(Mutex::new(state))))
    }

    /// The volume behind a pod's claim, if its set-up has finished.
    pub fn get(&self, pod_uid: &str, name: &str) -> Option<BoundVolume> {
        self.0.lock().uses.get(&(pod_uid.to_owned(), name.to_owned())).filter(|found| found.ready).map(|found| found.volume.clone())
    }

    /// The type of the volume behind a pod's claim, once it is reserved.
    pub fn source(&self, pod_uid: &str, name: &str) -> Option<Source> {
        self.0.lock().uses.get(&(pod_uid.to_owned(), name.to_owned())).map(|found| found.volume.source.clone())
    }

    /// The supplemental groups of a pod's volumes.
    pub fn groups(&self, pod_uid: &str) -> BTreeSet<i64> {
        self.0.lock().uses.iter().filter(|((uid, _), _)| uid == pod_uid).filter_map(|(_, found)| found.volume.group).collect()
    }

    /// Reserves `volume` for a pod until [`Claims::release`]. Returns whether another pod has set it up already.
    pub fn reserve(&self, pod_uid: &str, name: &str, volume: &BoundVolume) -> Result<bool, String> {
        let mut state = self.0.lock();
        if state.deleting.iter().any(|directory| volume.path.starts_with(directory)) {
            return Err(format!("the data in {} is being deleted", volume.path.display()));
        }
        let others: Vec<&Use> =
            state.uses.iter().filter(|((uid, _), other)| uid != pod_uid && other.volume.name == volume.name).map(|(_, it)| it).collect();
        if others.iter().any(|other| volume.exclusive || other.volume.exclusive) {
            return Err("volume uses the ReadWriteOncePod access mode and is already in use by another pod".into());
        }
        let is_shared = others.iter().any(|other| other.ready);
        let reserved =
            state.uses.entry((pod_uid.to_owned(), name.to_owned())).or_insert_with(|| Use { volume: volume.clone(), ready: false });
        reserved.volume.clone_from(volume);
        Ok(is_shared)
    }

    /// Writes the file `record`, and marks the reserved volume as set up.
    pub fn commit(&self, pod_uid: &str, name: &str, volume: &BoundVolume, record: &Path) -> io::Result<()> {
        record.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(record, serde_json::to_vec(volume)?)?;
        self.0.lock().uses.insert((pod_uid.to_owned(), name.to_owned()), Use { volume: volume.clone(), ready: true });
        Ok(())
    }

    /// Forgets a pod whose volumes have been torn down.
    pub fn release(&self, pod_uid: &str) {
        self.0.lock().uses.retain(|(uid, _), _| uid != pod_uid);
    }

    /// Keeps pods away from `directory` until the guard is dropped. Fails if a pod uses it.
    pub fn lock_for_deletion(&self, directory: &Path) -> Result<DeletionGuard, String> {
        let mut state = self.0.lock();
        if let Some(((uid, _), _)) = state.uses.iter().find(|(_, found)| found.volume.path.starts_with(directory)) {
            return Err(format!("{} is still in use by the pod with UID {uid}", directory.display()));
        }
        if !state.deleting.insert(directory.to_owned()) {
            return Err(format!("{} is still being deleted", directory.display()));
        }
        Ok(DeletionGuard { claims: self.clone(), directory: directory.to_owned() })
    }
}

/// See [`Claims::lock_for_deletion`].
pub(super) struct DeletionGuard {
    claims: Claims,
    directory: PathBuf,
}

impl Drop for DeletionGuard {
    fn drop(&mut self) {
        self.claims.0.lock().deleting.remove(&self.directory);
    }
}
