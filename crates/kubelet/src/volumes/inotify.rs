//! Waits for changes in directories.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::unix::AsyncFd;

/// Tells that something has changed, but not what: its user lists the directories again.
pub(crate) struct DirectoryWatcher {
    inotify: Inotify,
    readiness: AsyncFd<OwnedFd>,
}

impl DirectoryWatcher {
    pub fn new() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        let descriptor = inotify.as_fd().try_clone_to_owned()?;
        // SAFETY: an `OwnedFd` keeps its descriptor open until it is dropped, and only the `AsyncFd` can drop it.
        Ok(Self { readiness: unsafe { AsyncFd::register(descriptor) }?, inotify })
    }

    /// Returns whether the directory is watched now.
    pub fn add(&self, directory: &Path, events: AddWatchFlags) -> bool {
        self.inotify.add_watch(directory, events).is_ok()
    }

    /// Waits for a change since the last call.
    pub async fn changed(&self) {
        // This fails only while the runtime shuts down.
        let Ok(mut ready) = self.readiness.readable().await else { return std::future::pending().await };
        while self.inotify.read_events().is_ok() {}
        ready.clear_ready();
    }
}
