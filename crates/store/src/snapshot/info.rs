//! The summary of a snapshot file, and the errors of reading one.

use crate::error::Error;
use std::io;

/// A summary of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The cluster that it was taken from; 0 for a snapshot of etcd, which does not record that.
    pub cluster_id: u64,
    /// The revision it was taken at.
    pub revision: i64,
    /// The index of the last log entry that it covers.
    pub applied_index: u64,
    /// Rows of all tables.
    pub rows: u64,
    /// Its length in bytes.
    pub bytes: u64,
    /// Names of the members at that time.
    pub members: Vec<String>,
}

fn failed(operation: &str, error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Error::Snapshot(error.to_string()),
        _ => Error::disk(operation, error),
    }
}

/// Classifies a read error as an invalid snapshot or a disk failure.
pub(crate) fn read_failed(error: io::Error) -> Error {
    failed("read the snapshot", &error)
}

/// The same for an error while the snapshot is copied into a data directory.
pub(crate) fn copy_failed(error: io::Error) -> Error {
    failed("copy the snapshot into the data directory", &error)
}
