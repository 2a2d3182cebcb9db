//! Maintenance: auto-compaction, log purging, quota and disk space, backups and restores.

pub(crate) mod backup;
pub(crate) mod compactor;
pub(crate) mod log_purge;
pub(crate) mod restore;
pub(crate) mod space;
