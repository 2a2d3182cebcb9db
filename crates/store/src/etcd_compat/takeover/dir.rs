//! etcd's files in a data directory. The name of their directory records how far the takeover has come; their content is never changed.

use crate::data_dir::{MARKER_FILES, has_member};
use crate::engine::{Disk, sync_dir};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// etcd's own directory, while etcd can still start. Afterwards a file has this name, or etcd would start empty and look healthy.
const ETCD_DIR: &str = "member";
/// While the state is built or fetched. Any of Tricorn's files next to it are unfinished.
const FENCED_DIR: &str = "member.takeover";
/// From just before the member first takes part in the cluster.
const ARCHIVED_DIR: &str = "member.etcd";

/// The temporary name of the file that keeps etcd out.
const NOTICE: &str = "member.notice";
const TEXT: &str = "Tricorn has taken over this data directory, or is doing so. This file keeps etcd from starting in it.\n\n\
    etcd's files are unchanged, in member.takeover or, when that is done, in member.etcd.\n\
    As long as no member has member.etcd, stop all, remove this file and rename member.takeover to member to go back to etcd.\n\
    Afterwards etcd's files lack what has been written since: remove them, and go back by a snapshot into an empty directory.\n";

/// That file's text in a directory where no etcd has run.
const OURS: &str = "This is a data directory of Tricorn's. This file keeps etcd from starting in it, which would begin empty.\n\n\
    To go to etcd, restore a snapshot into an empty directory. To remove this file wipes nothing.\n";

/// Keeps etcd from starting in `root`, unless its directory's name is taken already.
pub fn shut_out_etcd(root: &Path) -> io::Result<()> {
    match fs::File::create_new(root.join(ETCD_DIR)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        file => io::Write::write_all(&mut file?, OURS.as_bytes()),
    }
}

/// Whether a member that starts in `root` must start or finish a takeover.
pub(crate) fn is_due(root: &Path) -> bool {
    root.join(FENCED_DIR).exists() || (!has_member(root) && ["snap/db", "wal"].iter().any(|part| root.join(ETCD_DIR).join(part).exists()))
}

/// An etcd data directory.
#[derive(Clone)]
pub(super) struct Dir {
    root: PathBuf,
    /// etcd's `--wal-dir`.
    wal: Option<PathBuf>,
    /// The same directory as the store's disk.
    pub disk: Arc<dyn Disk>,
}

impl Dir {
    pub fn new(root: &Path, wal: Option<&Path>, disk: Arc<dyn Disk>) -> Self {
        Self { root: root.to_owned(), wal: wal.map(Path::to_owned), disk }
    }

    /// Whether etcd has been fenced off from its files.
    pub fn is_fenced(&self) -> bool {
        self.root.join(FENCED_DIR).exists()
    }

    fn member(&self) -> PathBuf {
        self.root.join(if self.is_fenced() { FENCED_DIR } else { ETCD_DIR })
    }

    /// The directory with etcd's database and its membership snapshots.
    pub fn snap(&self) -> PathBuf {
        self.member().join("snap")
    }

    /// The directory with etcd's WAL.
    pub fn wal(&self) -> PathBuf {
        self.wal.clone().unwrap_or_else(|| self.member().join("wal"))
    }

    /// Refuses a directory with files from another start, which may be newer than etcd's.
    pub fn check_unused(&self) -> io::Result<()> {
        // An etcd may have started empty between the two renames.
        let theirs = || Vec::from_iter(self.root.join(ETCD_DIR).is_dir().then(|| ETCD_DIR.to_owned()));
        let mut left = if self.is_fenced() { theirs() } else { self.disk.engines()? };
        left.extend(self.root.join(ARCHIVED_DIR).exists().then(|| ARCHIVED_DIR.to_owned()));
        if left.is_empty() { Ok(()) } else { Err(io::Error::other(format!("move {} away, if that is of no more use", left.join(" and ")))) }
    }

    /// Keeps etcd from starting here, and deletes what an earlier attempt has built.
    pub fn fence(&self) -> io::Result<()> {
        // Write it first, so that a full disk cannot leave the name free.
        self.disk.replace(NOTICE, TEXT.as_bytes())?;
        if !self.is_fenced() {
            self.rename(ETCD_DIR, FENCED_DIR)?;
        }
        self.rename(NOTICE, ETCD_DIR)?;
        sync_dir(&self.root)?;
        MARKER_FILES.into_iter().try_for_each(|file| self.disk.replace(file, &[]))?;
        self.disk.engines()?.iter().try_for_each(|engine| self.disk.remove(engine))
    }

    /// Completes the takeover.
    pub fn keep(&self) -> io::Result<()> {
        if self.is_fenced() {
            self.rename(FENCED_DIR, ARCHIVED_DIR).and_then(|()| sync_dir(&self.root))?;
            tracing::info!(kept = %self.root.join(ARCHIVED_DIR).display(), "etcd has been taken over; its files are no longer needed");
        }
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let renamed = fs::rename(self.root.join(from), self.root.join(to));
        renamed.map_err(|error| io::Error::new(error.kind(), format!("rename {from} to {to}: {error}")))
    }
}
