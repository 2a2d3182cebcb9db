//! Handles damage to the state: the member writes a marker file and stops. At its next start it fetches a new state from a peer
//! (`crate::integrity::repair`).

use crate::data_dir::DAMAGED_FILE;
use crate::engine::Disk;
use crate::runtime::failure::{Failure, StopReason};
use parking_lot::Mutex;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether an error from the state's engine or rows means that the data is not what was written.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// The damage marker of one member.
pub(crate) struct Damage {
    disk: Arc<dyn Disk>,
    /// The member's failure.
    pub failure: Failure,
    /// A copy of whether the marker exists, so that asking needs no disk access.
    is_marked: AtomicBool,
    /// Held while the marker is written.
    writing: Mutex<()>,
}

impl Damage {
    /// Starts without a known marker.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, failure: Failure::default(), is_marked: AtomicBool::new(false), writing: Mutex::default() }
    }

    /// Reads the reason from the marker, which an earlier process may have written. Blocks.
    pub fn load_marker(&self) -> io::Result<Option<String>> {
        let reason = self.disk.read(DAMAGED_FILE)?;
        self.is_marked.store(reason.is_some(), Ordering::Relaxed);
        Ok(reason.map(|reason| String::from_utf8_lossy(&reason).trim_end().to_owned()))
    }

    /// Whether the state is marked as damaged.
    pub fn is_marked(&self) -> bool {
        self.is_marked.load(Ordering::Relaxed)
    }

    /// Writes the marker. Blocks.
    pub fn mark(&self, reason: &impl Display) -> io::Result<()> {
        let _writing = self.writing.lock();
        self.write(reason)
    }

    /// Removes the marker, unless the member has failed meanwhile. Blocks.
    pub fn clear(&self) -> io::Result<()> {
        let _writing = self.writing.lock();
        if self.is_marked() && self.failure.reason().is_none() {
            self.disk.replace(DAMAGED_FILE, &[])?;
            self.is_marked.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Writes the marker and stops the member. If it kept running, it would fail only some requests and still be counted on for the quorum.
    /// Blocks.
    pub fn mark_and_stop(&self, reason: &impl Display) {
        let _writing = self.writing.lock();
        if self.failure.reason().is_none()
            && let Err(error) = self.write(reason)
        {
            tracing::warn!(%error, "failed to write the damage marker; the next start will not repair the state");
        }
        self.failure.end(StopReason::Damaged(reason.to_string()));
    }

    /// [`Self::mark_and_stop`], if the error [is damage](is_damage).
    pub fn fail_if_damage(&self, error: &io::Error) {
        if is_damage(error) {
            self.mark_and_stop(error);
        }
    }

    /// Only writes the marker, if the error is damage: for a read that another member can serve instead. Blocks.
    pub fn mark_if_damage(&self, error: &io::Error) {
        if is_damage(error) {
            tracing::error!(reason = %error, "the state is damaged");
            self.mark(error).unwrap_or_else(
                |error| tracing::warn!(%error, "failed to write the damage marker; the next start will not repair the state"),
            );
        }
    }

    /// Stops a member whose history differs from its cluster's, and keeps it from starting again. Blocks.
    pub fn mark_diverged(&self, why: &'static str) {
        if let Err(error) = self.disk.replace(crate::data_dir::identity::DIVERGED_FILE, why.as_bytes()) {
            tracing::warn!(%error, "failed to write the divergence marker; do not start this member again");
        }
        self.failure.end(StopReason::Diverged(why));
    }

    fn write(&self, reason: &impl Display) -> io::Result<()> {
        self.is_marked.store(true, Ordering::Relaxed);
        self.disk.replace(DAMAGED_FILE, format!("{reason}\n").as_bytes())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::engine::MemoryDisk;

    #[test]
    fn only_damage_stops_a_member_and_the_first_reason_is_kept() {
        let disk = Arc::new(MemoryDisk::default());
        let (damage, later) = (Damage::new(disk.clone()), Damage::new(disk));
        damage.fail_if_damage(&io::ErrorKind::StorageFull.into());
        damage.fail_if_damage(&tricorn_mvcc::Error::Unreadable("Too many open files".into()).into());
        assert_eq!((damage.failure.reason(), later.load_marker().unwrap()), (None, None));

        damage.fail_if_damage(&tricorn_mvcc::Error::State("first".into()).into());
        damage.mark_and_stop(&"second");
        damage.clear().unwrap();
        let first = "etcdserver: state: first".to_owned();
        assert_eq!((damage.failure.reason(), later.load_marker().unwrap()), (Some(StopReason::Damaged(first.clone())), Some(first)));

        later.clear().unwrap();
        assert_eq!((later.is_marked(), later.load_marker().unwrap()), (false, None));
    }
}
