//! The node's half of the `local-path` provisioner: creates and deletes volume directories when the controller asks for it on the
//! kubelet's port. Only `STORAGE_DIR/pvc-UID` is ever touched, whatever a request or a PersistentVolume says.
//!
//! The volume is `pvc-UID/data`, which is open to whichever user its pod runs as. `pvc-UID` keeps the host's users out.

mod capacity;

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use http::StatusCode;

use self::capacity::Capacities;
pub use self::capacity::{OverCapacity, over_capacity};
use super::claims::{BoundVolume, Claims, Source};
use super::{blocking, if_present, remove_tree, set_mode};
use crate::error::Error;

const DATA: &str = "data";

/// A request that failed: the HTTP status and the cause.
pub type Refusal = (StatusCode, String);

/// The storage directory of this node.
pub struct LocalPath {
    root: PathBuf,
    claims: Claims,
    capacities: Capacities,
}

impl LocalPath {
    pub(super) fn new(root: PathBuf, claims: Claims) -> Self {
        Self { root, claims, capacities: Capacities::default() }
    }

    /// The capacity of a volume, once it has been read.
    pub(super) fn capacity_bytes(&self, name: &str) -> Option<u64> {
        self.capacities.bytes(name)
    }

    /// Creates the directory of a new volume, durably, and returns it. An existing directory keeps its contents.
    pub async fn create(&self, name: &str) -> Result<PathBuf, Refusal> {
        let directory = self.directory(name)?;
        let (data, failed) = (directory.join(DATA), failed("create", &directory));
        blocking(move || create_directory(&directory)).await.map_err(failed)?;
        Ok(data)
    }

    /// Deletes the directory of a volume, durably. `path` is where its PersistentVolume says that it is. A missing directory is no error.
    pub async fn delete(&self, name: &str, path: &Path) -> Result<(), Refusal> {
        let directory = self.directory(name)?;
        if path != directory.join(DATA) {
            let message = format!("{} is not in {}, where this node keeps the volume", path.display(), directory.display());
            return Err((StatusCode::CONFLICT, message));
        }
        let guard = self.claims.lock_for_deletion(&directory).map_err(|cause| (StatusCode::CONFLICT, cause))?;
        let root = self.root.clone();
        // The guard moves along, because the deletion goes on if the request is cancelled.
        let delete = move || {
            let _guard = guard;
            remove_tree(&directory)?;
            if_present(File::open(root))?.map_or(Ok(()), |root| root.sync_all())
        };
        blocking(delete).await.map_err(failed("delete", path))?;
        tracing::info!(volume = name, path = %path.display(), "deleted the data of a released volume");
        Ok(())
    }

    fn directory(&self, name: &str) -> Result<PathBuf, Refusal> {
        match is_volume_name(name) {
            true => Ok(self.root.join(name)),
            false => Err((StatusCode::BAD_REQUEST, format!("{name:?} is not the name of a local-path volume, which is pvc-UID"))),
        }
    }
}

fn is_volume_name(name: &str) -> bool {
    name.strip_prefix("pvc-").is_some_and(|uid| uid.len() == 36 && uid.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
}

/// Whether the provisioner made this volume, in the storage directory or in an earlier one.
pub(super) fn is_local_path(volume: &BoundVolume) -> bool {
    volume.source == Source::LocalDirectory && is_volume_name(&volume.name) && volume.path.ends_with(Path::new(&volume.name).join(DATA))
}

fn create_directory(directory: &Path) -> io::Result<()> {
    let data = directory.join(DATA);
    DirBuilder::new().recursive(true).mode(0o700).create(&data)?;
    if std::fs::read_dir(&data)?.next().is_none() {
        set_mode(&data, 0o777)?;
    }
    // A directory that a power cut takes away would look like lost data. The storage directory may be new too.
    data.ancestors().take(4).try_for_each(|path| File::open(path)?.sync_all())
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Refusal + use<> {
    let failed = Error::io(operation, path);
    move |error| (StatusCode::INTERNAL_SERVER_ERROR, failed(error).to_string())
}
