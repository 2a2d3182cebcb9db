//! Checks every checksum of a table's file. No read does: ranges pass its filter by, and a get passes by the whole file when a newer one has its key.

use super::failed;
use rocksdb::DB;
use std::collections::BTreeSet;
use std::ffi::{CString, c_char};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Names of files, each with its bytes.
pub(super) type Tables = BTreeSet<(String, u64)>;

unsafe extern "C" {
    /// In `hooks.cc`. Whether the file is sound; if not, `why` has at most `room` bytes of the reason, the last of them a zero.
    fn tricorn_verify(path: *const c_char, why: *mut u8, room: usize) -> bool;
}

/// The files that a database has in use now.
pub(super) fn tables(db: &DB) -> io::Result<Tables> {
    Ok(db.live_files().map_err(failed)?.into_iter().map(|file| (file.name.trim_start_matches('/').to_owned(), file.size as u64)).collect())
}

/// Fails with [`io::ErrorKind::InvalidData`] for one that cannot be read whole, whatever the reason.
pub(super) fn file(path: &Path) -> io::Result<()> {
    let (name, mut why) = (CString::new(path.as_os_str().as_bytes())?, [0; 1024]);
    // SAFETY: the name ends with a zero, `why` has the room that is said, and neither is kept.
    if unsafe { tricorn_verify(name.as_ptr(), why.as_mut_ptr(), why.len()) } {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&why);
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged: {}", path.display(), why.trim_end_matches('\0'))))
}
