//! What a member does when its state turns out to be damaged: it writes that down, and ends. At its next start it has the state sent anew
//! ([`crate::mend`]).

use crate::engine::Disk;
use crate::failure::{End, Failure};
use parking_lot::Mutex;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Where this is there, the state is taken to be damaged, and it says how.
pub(crate) const FILE: &str = "damaged";

/// Whether an error of a state's engine, or of the rows in it, says that these are not what was written.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

/// What is known of damage to one member's state.
pub(crate) struct Damage {
    disk: Arc<dyn Disk>,
    /// The member's.
    pub failure: Failure,
    /// Nobody who only asks waits for the disk.
    is_noted: AtomicBool,
    /// Held while [`FILE`] is written.
    writing: Mutex<()>,
}

impl Damage {
    /// None so far.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, failure: Failure::default(), is_noted: AtomicBool::new(false), writing: Mutex::default() }
    }

    /// What has been noted, by this process or an earlier one. Blocks.
    pub fn recall(&self) -> io::Result<Option<String>> {
        let reason = self.disk.read(FILE)?;
        self.is_noted.store(reason.is_some(), Ordering::Relaxed);
        Ok(reason.map(|reason| String::from_utf8_lossy(&reason).trim_end().to_owned()))
    }

    /// Whether the state is taken to be damaged.
    pub fn is_noted(&self) -> bool {
        self.is_noted.load(Ordering::Relaxed)
    }

    /// Writes it down. Blocks.
    pub fn note(&self, reason: &impl Display) -> io::Result<()> {
        let _writing = self.writing.lock();
        self.write(reason)
    }

    /// Takes that back, unless the member has ended meanwhile. Blocks.
    pub fn clear(&self) -> io::Result<()> {
        let _writing = self.writing.lock();
        if self.is_noted() && self.failure.reason().is_none() {
            self.disk.replace(FILE, &[])?;
            self.is_noted.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Ends the member. One that went on would answer some and not others, and be counted on until the day when it is needed. Blocks.
    pub fn end(&self, reason: &impl Display) {
        let _writing = self.writing.lock();
        if self.failure.reason().is_none()
            && let Err(error) = self.write(reason)
        {
            tracing::warn!(%error, "the next start will not know that the state is damaged");
        }
        self.failure.end(End::Damaged(reason.to_string()));
    }

    /// The same, if that [is what the error says](is_damage).
    pub fn notice(&self, error: &io::Error) {
        if is_damage(error) {
            self.end(error);
        }
    }

    /// Only writes it down, if it is damage: for a read that nobody needs of this very member. Blocks.
    pub fn remark(&self, error: &io::Error) {
        if is_damage(error) {
            tracing::error!(reason = %error, "the state is damaged");
            self.note(error).unwrap_or_else(|error| tracing::warn!(%error, "the next start will not know that"));
        }
    }

    fn write(&self, reason: &impl Display) -> io::Result<()> {
        self.is_noted.store(true, Ordering::Relaxed);
        self.disk.replace(FILE, format!("{reason}\n").as_bytes())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::engine::MemoryDisk;

    #[test]
    fn only_damage_ends_a_member_and_its_first_reason_outlasts_it() {
        let disk = Arc::new(MemoryDisk::default());
        let (damage, later) = (Damage::new(disk.clone()), Damage::new(disk));
        damage.notice(&io::ErrorKind::StorageFull.into());
        damage.notice(&tricorn_mvcc::Error::Unreadable("Too many open files".into()).into());
        assert_eq!((damage.failure.reason(), later.recall().unwrap()), (None, None));

        damage.notice(&tricorn_mvcc::Error::State("first".into()).into());
        damage.end(&"second");
        damage.clear().unwrap();
        let first = "etcdserver: state: first".to_owned();
        assert_eq!((damage.failure.reason(), later.recall().unwrap()), (Some(End::Damaged(first.clone())), Some(first)));

        later.clear().unwrap();
        assert_eq!((later.is_noted(), later.recall().unwrap()), (false, None));
    }
}
