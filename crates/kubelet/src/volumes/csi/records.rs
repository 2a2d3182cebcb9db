//! The actual state of CSI volumes: in memory, and one file for each volume. The files hold no secrets. They are in the agent's own
//! directory, because the kubelet directory may hold what another kubelet has left.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tricorn_net::Backoff;

use super::layout::create_directory;
use super::{Source, sha256_hex, unique_name};
use crate::error::{Error, Result};
use crate::volumes::{blocking, if_present, io_failed, mount};

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Between the attempts of an operation that fails.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// A volume that a pod needs, or that may still be staged. This is the format of a file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    pub driver: String,
    pub handle: String,
    /// The PersistentVolume's name, or an inline volume's name in its pod.
    pub name: String,
    /// The namespace and name of the claim.
    pub claim: Option<(String, String)>,
    /// Whether the controller attaches it to the node.
    pub is_attachable: bool,
    /// Its size when it came to this node, or after its last expansion here.
    pub size_bytes: i64,
    /// Set before NodeStageVolume is called, and until NodeUnstageVolume has succeeded.
    pub staging_path: Option<PathBuf>,
    /// The UID of the VolumeAttachment with which it was staged.
    pub attachment_uid: Option<String>,
    /// By target path.
    pub publications: BTreeMap<PathBuf, Publication>,
    /// Whether this process has seen NodeStageVolume succeed.
    #[serde(skip)]
    pub is_staged: bool,
    /// By operation.
    #[serde(skip)]
    failures: HashMap<String, Failure>,
}

/// A pod's use of a volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Publication {
    pub pod_uid: String,
    pub read_only: bool,
    pub state: State,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// The driver has nothing to undo.
    Reserved,
    /// NodePublishVolume may have had an effect.
    Uncertain,
    Published(Published),
}

/// A publication that was ready for containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Published {
    pub boot_id: String,
    /// Whether the driver has mounted something at the target path. It may have made a link or plain files instead.
    pub is_mount_point: bool,
    pub selinux_relabel: bool,
    pub requires_republish: bool,
}

#[derive(Debug, Clone)]
struct Failure {
    count: u32,
    retry_at: Instant,
    message: String,
}

/// The volumes by unique name. Only the holder of a volume's lock may change its state or its file; a reservation needs no lock.
pub struct Records {
    directory: PathBuf,
    pub boot_id: String,
    volumes: Mutex<BTreeMap<String, Volume>>,
    /// Signals that a file was written or deleted.
    pub saved: watch::Sender<()>,
}

impl Records {
    /// Fails on a file that cannot be read: to go on would let the controller detach a volume that may be mounted.
    pub fn load(directory: PathBuf) -> Result<Self> {
        create_directory(&directory).map_err(Error::io("create", &directory))?;
        let mut volumes = BTreeMap::new();
        for entry in std::fs::read_dir(&directory).map_err(Error::io("list", &directory))? {
            let path = entry.map_err(Error::io("list", &directory))?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Volume>(&bytes)?));
                let volume = read.map_err(Error::io("read the record of a CSI volume", &path))?;
                volumes.insert(unique_name(&volume.driver, &volume.handle), volume);
            }
        }
        let boot_id = std::fs::read_to_string(BOOT_ID).map_err(Error::io("read", Path::new(BOOT_ID)))?.trim().to_owned();
        Ok(Self { directory, boot_id, volumes: Mutex::new(volumes), saved: watch::Sender::default() })
    }

    pub fn get(&self, name: &str) -> Option<Volume> {
        self.volumes.lock().get(name).cloned()
    }

    pub fn select<T, I: IntoIterator<Item = T>>(&self, mut pick: impl FnMut(&str, &Volume) -> I) -> Vec<T> {
        self.volumes.lock().iter().flat_map(|(name, volume)| pick(name, volume)).collect()
    }

    /// Changes a volume in memory.
    pub fn update<T>(&self, name: &str, change: impl FnOnce(&mut Volume) -> T) -> Option<T> {
        self.volumes.lock().get_mut(name).map(change)
    }

    pub fn publication(&self, name: &str, target: &Path) -> Option<Publication> {
        self.volumes.lock().get(name)?.publications.get(target).cloned()
    }

    pub fn set_state(&self, name: &str, target: &Path, state: State) {
        self.update(name, |volume| volume.publications.get_mut(target).map(|publication| publication.state = state));
    }

    /// A publication that containers can use now. One from before a reboot, or whose mount is gone, has to be made again.
    pub fn published(&self, name: &str, target: &Path) -> Option<Published> {
        let State::Published(published) = self.publication(name, target)?.state else { return None };
        let is_mounted = || mount::is_mount_point(target).is_ok_and(|is_mounted| is_mounted);
        (published.boot_id == self.boot_id && (!published.is_mount_point || is_mounted())).then_some(published)
    }

    /// Notes that a pod needs a volume, which keeps it in use and staged. Returns whether the volumes in use have changed.
    pub fn reserve(&self, source: &Source, pod_uid: &str, target: &Path, is_attachable: bool) -> Result<bool, String> {
        let (name, mut volumes) = (source.unique_name(), self.volumes.lock());
        if volumes.iter().any(|(other, volume)| *other != name && volume.publications.contains_key(target)) {
            return Err("another CSI volume of the pod has the same name; rename the inline volume".into());
        }
        let (driver, handle, size_bytes) = (source.driver.clone(), source.handle.clone(), source.size_bytes);
        let volume = volumes.entry(name).or_insert_with(|| Volume { driver, handle, size_bytes, ..Default::default() });
        (volume.name, volume.claim) = (source.name.clone(), source.claim.clone());
        let reserved = Publication { pod_uid: pod_uid.to_owned(), read_only: source.read_only, state: State::Reserved };
        volume.publications.entry(target.to_owned()).or_insert(reserved);
        // A CSIDriver that is created later may say that there is nothing to attach. A volume that may be mounted stays in use.
        let may_be_mounted = volume.staging_path.is_some() || volume.publications.values().any(|it| it.state != State::Reserved);
        let is_attachable = is_attachable || (volume.is_attachable && may_be_mounted);
        Ok(std::mem::replace(&mut volume.is_attachable, is_attachable) != is_attachable)
    }

    /// Forgets a publication, with the failures of its operations.
    pub fn remove_publication(&self, name: &str, target: &Path) {
        self.update(name, |volume| {
            volume.publications.remove(target);
            volume.failures.retain(|operation, _| !operation.ends_with(&*target.to_string_lossy()));
        });
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{}.json", sha256_hex(&[name])))
    }

    /// Writes a volume's file, atomically and durably.
    pub async fn save(&self, name: &str) -> Result<(), String> {
        let Some(volume) = self.get(name) else { return Ok(()) };
        let path = self.file(name);
        let write = move || tricorn_pki::files::write_private(&path, &serde_json::to_string(&volume)?).map_err(std::io::Error::other);
        let written = blocking(write).await.map_err(|error| error.to_string());
        self.saved.send_replace(());
        written
    }

    /// As [`Records::save`], where the old file only makes a restarted kubelet repeat a call. A full disk must not hold up teardown.
    pub async fn save_if_possible(&self, name: &str) {
        if let Err(error) = self.save(name).await {
            tracing::warn!(volume = name, error, "failed to update the record of a CSI volume");
        }
    }

    /// Deletes the file of a volume that is not staged, and forgets the volume unless a pod has reserved it meanwhile.
    pub fn delete(&self, name: &str) -> Result<(), String> {
        let path = self.file(name);
        if_present(std::fs::remove_file(&path)).map_err(io_failed("remove", &path))?;
        self.volumes.lock().retain(|other, volume| other != name || !volume.publications.is_empty());
        self.saved.send_replace(());
        Ok(())
    }

    /// Runs `work`, unless this operation has just failed: then that error is returned again.
    pub async fn with_backoff(&self, name: &str, operation: &str, work: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let last = self.update(name, |volume| volume.failures.get(operation).cloned()).flatten();
        if let Some(last) = last.as_ref().filter(|last| Instant::now() < last.retry_at) {
            return Err(last.message.clone());
        }
        let result = work.await;
        self.update(name, |volume| match &result {
            Ok(()) => volume.failures.remove(operation),
            Err(message) => {
                let count = last.map_or(0, |last| last.count.saturating_add(1));
                let failure = Failure { count, retry_at: Instant::now() + RETRY_BACKOFF.delay(count), message: message.clone() };
                volume.failures.insert(operation.to_owned(), failure)
            }
        });
        result
    }

    /// Lets the operations of a driver that has just registered be tried at once.
    pub fn forget_failures(&self, driver: &str) {
        self.volumes.lock().values_mut().filter(|volume| volume.driver == driver).for_each(|volume| volume.failures.clear());
    }
}
