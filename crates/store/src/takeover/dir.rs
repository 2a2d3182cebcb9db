//! Where etcd's files lie. The name of their directory says how far the takeover has come; what is in it is never changed.

use crate::Store;
use crate::engine::{Disk, sync_dir};
use crate::restore::NOTES;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// While etcd can be started. Afterwards a file has this name: without it etcd would begin empty, and look healthy.
const THEIRS: &str = "member";
/// While the state is made or fetched. All of ours that lies beside it is unfinished.
const SHUT: &str = "member.takeover";
/// From before the member first takes part.
const KEPT: &str = "member.etcd";

/// That file, before it has its name.
const NOTICE: &str = "member.notice";
const TEXT: &str = "Tricorn has taken over this data directory, or is doing so. This file keeps etcd from starting in it.\n\n\
    etcd's files are unchanged, in member.takeover or, when that is done, in member.etcd.\n\
    As long as no member has member.etcd, stop all, remove this file and rename member.takeover to member to go back to etcd.\n\
    Afterwards etcd's files lack what has been written since: remove them, and go back by a snapshot into an empty directory.\n";

/// That file, where no etcd has been.
const OURS: &str = "This is a data directory of Tricorn's. This file keeps etcd from starting in it, which would begin empty.\n\n\
    To go to etcd, restore a snapshot into an empty directory. To remove this file wipes nothing.\n";

/// Keeps etcd from starting in `root`, unless something has the name of its directory already.
pub fn shut_out_etcd(root: &Path) -> io::Result<()> {
    match fs::File::create_new(root.join(THEIRS)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        file => io::Write::write_all(&mut file?, OURS.as_bytes()),
    }
}

/// Whether a member that starts in `root` has an etcd to take over, or has not finished that.
pub(crate) fn is_due(root: &Path) -> bool {
    root.join(SHUT).exists() || (!Store::has_begun(root) && ["snap/db", "wal"].iter().any(|part| root.join(THEIRS).join(part).exists()))
}

/// A data directory of etcd's.
#[derive(Clone)]
pub(super) struct Dir {
    root: PathBuf,
    /// etcd's `--wal-dir`.
    wal: Option<PathBuf>,
    /// The same directory, as the store sees it.
    pub disk: Arc<dyn Disk>,
}

impl Dir {
    pub fn new(root: &Path, wal: Option<&Path>, disk: Arc<dyn Disk>) -> Self {
        Self { root: root.to_owned(), wal: wal.map(Path::to_owned), disk }
    }

    /// Whether etcd has been shut out.
    pub fn is_shut(&self) -> bool {
        self.root.join(SHUT).exists()
    }

    fn member(&self) -> PathBuf {
        self.root.join(if self.is_shut() { SHUT } else { THEIRS })
    }

    /// Has the database, and the snapshots of the members.
    pub fn snap(&self) -> PathBuf {
        self.member().join("snap")
    }

    /// Has the log.
    pub fn wal(&self) -> PathBuf {
        self.wal.clone().unwrap_or_else(|| self.member().join("wal"))
    }

    /// Refuses what another start has left here: it may be newer than etcd's files.
    pub fn check_unused(&self) -> io::Result<()> {
        // An etcd may have begun anew between two renames.
        let theirs = || Vec::from_iter(self.root.join(THEIRS).is_dir().then(|| THEIRS.to_owned()));
        let mut left = if self.is_shut() { theirs() } else { self.disk.engines()? };
        left.extend(self.root.join(KEPT).exists().then(|| KEPT.to_owned()));
        if left.is_empty() { Ok(()) } else { Err(io::Error::other(format!("move {} away, if that is of no more use", left.join(" and ")))) }
    }

    /// Keeps etcd from starting here, and removes what an earlier try has made.
    pub fn shut(&self) -> io::Result<()> {
        // First: a disk that is full must not leave the name free.
        self.disk.replace(NOTICE, TEXT.as_bytes())?;
        if !self.is_shut() {
            self.rename(THEIRS, SHUT)?;
        }
        self.rename(NOTICE, THEIRS)?;
        sync_dir(&self.root)?;
        NOTES.into_iter().try_for_each(|file| self.disk.replace(file, &[]))?;
        self.disk.engines()?.iter().try_for_each(|engine| self.disk.remove(engine))
    }

    /// Ends the takeover.
    pub fn keep(&self) -> io::Result<()> {
        if self.is_shut() {
            self.rename(SHUT, KEPT).and_then(|()| sync_dir(&self.root))?;
            tracing::info!(kept = %self.root.join(KEPT).display(), "etcd has been taken over, and its files are no longer needed");
        }
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let renamed = fs::rename(self.root.join(from), self.root.join(to));
        renamed.map_err(|error| io::Error::new(error.kind(), format!("rename {from} to {to}: {error}")))
    }
}
