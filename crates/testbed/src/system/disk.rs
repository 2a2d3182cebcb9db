//! Disks for simulated power failures. Each is an ext4 image that is mounted only in the mount namespace of its user, so the mount ends
//! with that process.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

use crate::error::{Error, Result};
use crate::system::command::{HOLD, is_installed, spawn_holder};

/// Creates the image in directory `$0` if needed, mounts it there, and runs the other arguments.
///
/// `noauto_da_alloc` stops ext4 from covering up a missing fsync before a rename. The script waits until the image is detached: the kernel
/// takes a moment to do that, and a process that another thread spawns during [`Disk::cut`] briefly keeps it open.
const MOUNT: &str = r#"set -e
image="$0/disk.img"
[ -e "$image" ] || { mkdir -p "$0" && mkfs.ext4 -q -E lazy_itable_init,lazy_journal_init "$image" 8g >&2; }
while [ -n "$(losetup --associated "$image")" ]; do sleep 0.02; done
mount -o loop,noinit_itable,noauto_da_alloc "$image" "$0"
rm -rf "$0/lost+found"
exec "$@""#;

/// `EXT4_IOC_SHUTDOWN`, after which no write reaches the disk.
const SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);

const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// What survives a power cut besides synced data. The values are the flags of `EXT4_IOC_SHUTDOWN`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Survives {
    /// The journal: file creations, renames and deletions, but not file contents.
    Names = 1,
    /// Only synced data.
    Nothing = 2,
}

/// A disk that is mounted at a directory. Outside its user's namespace the directory holds only `disk.img`, so emptying it gives a new
/// disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Disk(PathBuf);

/// A disk that stays mounted for this process until the value is dropped.
#[derive(Debug)]
pub struct OpenDisk {
    /// The path of its files.
    pub dir: PathBuf,
    _holder: Child,
}

impl Disk {
    /// The disk of `dir`, which must be absolute.
    pub fn at(dir: impl Into<PathBuf>) -> Self {
        Self(dir.into())
    }

    /// The reason why this machine cannot provide such disks, if there is one.
    pub fn unavailable() -> Option<&'static str> {
        let mut find = std::process::Command::new("unshare");
        let has_device = find.args(["--mount", "losetup", "--find"]).output().is_ok_and(|result| result.status.success());
        (!(has_device && is_installed("mkfs.ext4"))).then_some("simulated power cuts need root, loop devices and mkfs.ext4")
    }

    /// A command prefix that mounts the disk and then runs the following arguments. It needs a private mount namespace.
    pub(crate) fn mount_args(&self) -> [&OsStr; 4] {
        ["sh".as_ref(), "-c".as_ref(), MOUNT.as_ref(), self.0.as_ref()]
    }

    /// A command that runs its further arguments with the disk mounted.
    pub fn command(&self) -> Command {
        let mut command = Command::new("unshare");
        command.arg("--mount").args(self.mount_args());
        command
    }

    /// Mounts the disk, waiting until no other process has it mounted.
    pub async fn open(&self) -> Result<OpenDisk> {
        let what = format!("mount the disk of {}", self.0.display());
        let holder = spawn_holder(&what, self.command().args(["sh", "-c", HOLD]), MOUNT_TIMEOUT).await?;
        Ok(OpenDisk { dir: self.path_in(holder.id().map_or(0, u32::cast_signed)), _holder: holder })
    }

    /// Cuts the power of the disk, which process `pid` has mounted.
    pub fn cut(&self, pid: i32, survives: Survives) -> Result<()> {
        shut_down(&self.path_in(pid), &self.0, survives).map_err(|e| Error::io(format!("cut the power of {}", self.0.display()), e))
    }

    /// The path of its files through the mount namespace of process `pid`.
    pub(crate) fn path_in(&self, pid: i32) -> PathBuf {
        format!("/proc/{pid}/root{}", self.0.display()).into()
    }
}

/// Shuts down the file system of `mounted`. Refuses if that is the file system of `beneath`, which is the machine's own.
fn shut_down(mounted: &Path, beneath: &Path, survives: Survives) -> io::Result<()> {
    let disk = File::open(mounted)?;
    if disk.metadata()?.dev() == beneath.metadata()?.dev() {
        return Err(io::Error::other("the disk image is not mounted; refusing to shut down the machine's own file system"));
    }
    let flags = survives as u32;
    // SAFETY: the descriptor is open, and the request reads one `u32`, which outlives the call.
    let done = unsafe { libc::ioctl(disk.as_raw_fd(), SHUTDOWN, &raw const flags) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
