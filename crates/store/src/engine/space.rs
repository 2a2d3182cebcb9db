//! A file system's free space, and the reserve that must stay free.

use nix::sys::statvfs::statvfs;
use std::path::Path;

/// Space for the log, for routine compactions, and for writes between two checks. A small disk reserves a quarter instead.
const RESERVE_BYTES: u64 = 256 << 20;

/// The size and free space of a file system, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    total: u64,
    /// Bytes that an ordinary user can still write.
    pub free: u64,
}

impl DiskSpace {
    /// The file system that holds `dir`. Blocks.
    pub fn of(dir: &Path) -> Option<Self> {
        let disk = statvfs(dir).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        // A file system that reports no size is treated as unknown.
        Some(Self { total: bytes(disk.blocks()), free: bytes(disk.blocks_available()) }).filter(|space| space.total > 0)
    }

    /// Bytes that must stay free.
    pub fn reserve(self) -> u64 {
        RESERVE_BYTES.min(self.total / 4)
    }

    /// Free bytes beyond the reserve.
    pub fn available(self) -> u64 {
        self.free.saturating_sub(self.reserve())
    }
}
