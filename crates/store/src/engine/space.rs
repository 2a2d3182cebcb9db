//! What a file system has free, and how much of that is to stay so.

use nix::sys::statvfs::statvfs;
use std::path::Path;

/// Bytes for the log, for ordinary merges, and for what is written before anybody has looked; a quarter of a disk that is small.
const RESERVE: u64 = 256 << 20;

/// A file system, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    total: u64,
    /// Bytes that an ordinary user can still write.
    pub free: u64,
}

impl Space {
    /// That in which a directory lies. Blocks.
    pub fn of(dir: &Path) -> Option<Self> {
        let disk = statvfs(dir).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        // One that tells no size has no reserve.
        Some(Self { total: bytes(disk.blocks()), free: bytes(disk.blocks_available()) }).filter(|space| space.total > 0)
    }

    /// Bytes that are to stay free.
    pub fn reserve(self) -> u64 {
        RESERVE.min(self.total / 4)
    }

    /// What is free beyond the reserve.
    pub fn spare(self) -> u64 {
        self.free.saturating_sub(self.reserve())
    }
}
