//! The names and the small files of a member's data directory.

pub(crate) mod current;
pub(crate) mod identity;
pub(crate) mod peers_file;

use std::path::Path;

/// The name of the engine that holds the Raft log.
pub(crate) const LOG_ENGINE: &str = "raft";
/// Marker file: whatever is left of the Raft log is to be ignored.
pub(crate) const LOG_LOST_FILE: &str = "raft.lost";
/// Marker file: the state is damaged. It holds the reason.
pub(crate) const DAMAGED_FILE: &str = "damaged";
/// Files that describe the present state or log. They must be removed with it, or they would apply to its replacement.
pub(crate) const MARKER_FILES: [&str; 5] = [current::FILE, current::INCOMING_FILE, DAMAGED_FILE, LOG_LOST_FILE, peers_file::PEERS_FILE];

/// Whether a member has been bootstrapped in `dir`.
pub(crate) fn has_member(dir: &Path) -> bool {
    dir.join(identity::FILE).exists()
}
