//! Helpers for the volume tests.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;

use super::mount::unmount_below;

const NONE: Option<&str> = None;

/// A temporary directory whose mounts are removed before its files.
pub struct MountDir(TempDir);

impl MountDir {
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for MountDir {
    fn drop(&mut self) {
        unmount_below(self.path()).unwrap();
    }
}

/// Moves the calling thread, and the threads that it starts from now on, to a mount namespace of their own.
pub fn private_mounts() -> Option<MountDir> {
    match unshare(CloneFlags::CLONE_NEWNS).and_then(|()| mount(NONE, "/", NONE, MsFlags::MS_PRIVATE | MsFlags::MS_REC, NONE)) {
        Ok(()) => Some(MountDir(tempfile::tempdir().unwrap())),
        Err(error) => {
            eprintln!("skipped: mounts and ownership changes need root: {error}");
            None
        }
    }
}

pub fn bind(source: &Path, target: &Path) {
    std::fs::create_dir_all(target).unwrap();
    mount(Some(source), target, NONE, MsFlags::MS_BIND, NONE).unwrap();
}

/// Writes a file, creating its directories.
pub fn write(path: &Path, text: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

pub fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap()
}

/// The sorted names in a directory.
pub fn names(directory: &Path) -> Vec<String> {
    let mut names: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

pub fn mode_and_group(path: impl AsRef<Path>) -> (u32, u32) {
    let metadata = std::fs::metadata(path).unwrap();
    (metadata.mode() & 0o7777, metadata.gid())
}
