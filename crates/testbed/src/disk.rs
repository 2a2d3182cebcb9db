//! Disks that can lose their power: an ext4 in a file, which only those have mounted who work on it. So the mount goes with them.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

use crate::command::{HOLD, found, hold};
use crate::error::{Error, Result};

/// Makes the disk for the directory `$0` unless there is one, mounts it there, and runs the other arguments. Left to itself, ext4 would
/// make up for a sync that is missing before a rename. It waits until the disk is mounted no more: the kernel takes a moment for that, and so
/// does a process that another thread starts during a [`Disk::cut`].
const MOUNT: &str = r#"set -e
image="$0/disk.img"
[ -e "$image" ] || { mkdir -p "$0" && mkfs.ext4 -q -E lazy_itable_init,lazy_journal_init "$image" 8g >&2; }
while [ -n "$(losetup --associated "$image")" ]; do sleep 0.02; done
mount -o loop,noinit_itable,noauto_da_alloc "$image" "$0"
rm -rf "$0/lost+found"
exec "$@""#;

/// `EXT4_IOC_SHUTDOWN`: from then on nothing reaches the disk.
const SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);

const OPEN_DEADLINE: Duration = Duration::from_secs(20);

/// What a power cut leaves beside that which was synced. The numbers are those of `EXT4_IOC_SHUTDOWN`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Leaves {
    /// The names of files, and which were removed; not what is in them.
    Names = 1,
    /// Nothing more.
    Nothing = 2,
}

/// The disk that is mounted at a directory. Everybody else finds only its file there, `disk.img`: who empties the directory has a new disk.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Disk(PathBuf);

/// A disk that is mounted for this process to work on, until this is dropped.
#[derive(Debug)]
pub struct OpenDisk {
    /// Where its files are.
    pub dir: PathBuf,
    _holder: Child,
}

impl Disk {
    /// That of `dir`, an absolute path.
    pub fn at(dir: impl Into<PathBuf>) -> Self {
        Self(dir.into())
    }

    /// Why this machine can have none, if so.
    pub fn unavailable() -> Option<&'static str> {
        let mut find = std::process::Command::new("unshare");
        let has_device = find.args(["--mount", "losetup", "--find"]).output().is_ok_and(|said| said.status.success());
        (!(has_device && found("mkfs.ext4"))).then_some("disks that lose their power need root, loop devices and mkfs.ext4")
    }

    /// Arguments that mount it and run those behind them, for who has a mount namespace of its own.
    pub(crate) fn mounting(&self) -> [&OsStr; 4] {
        ["sh".as_ref(), "-c".as_ref(), MOUNT.as_ref(), self.0.as_ref()]
    }

    /// A command that runs its further arguments with this disk.
    pub fn command(&self) -> Command {
        let mut command = Command::new("unshare");
        command.arg("--mount").args(self.mounting());
        command
    }

    /// Mounts it, once nobody else has.
    pub async fn open(&self) -> Result<OpenDisk> {
        let what = format!("mount the disk of {}", self.0.display());
        let holder = hold(&what, self.command().args(["sh", "-c", HOLD]), OPEN_DEADLINE).await?;
        Ok(OpenDisk { dir: self.seen_by(holder.id().map_or(0, u32::cast_signed)), _holder: holder })
    }

    /// Takes the power from it while the process `pid` has it mounted.
    pub fn cut(&self, pid: i32, leaves: Leaves) -> Result<()> {
        shut_down(&self.seen_by(pid), &self.0, leaves).map_err(|e| Error::io(format!("cut the power of {}", self.0.display()), e))
    }

    /// Where its files are while the process `pid` has it mounted.
    pub(crate) fn seen_by(&self, pid: i32) -> PathBuf {
        format!("/proc/{pid}/root{}", self.0.display()).into()
    }
}

/// Shuts down the file system of `mounted`, unless it is that of `beneath`.
fn shut_down(mounted: &Path, beneath: &Path, leaves: Leaves) -> io::Result<()> {
    let disk = File::open(mounted)?;
    if disk.metadata()?.dev() == beneath.metadata()?.dev() {
        return Err(io::Error::other("it is not mounted: what is there is the disk of this machine"));
    }
    let flags = leaves as u32;
    // SAFETY: the descriptor is open, and the request reads one `u32`, which outlives the call.
    let done = unsafe { libc::ioctl(disk.as_raw_fd(), SHUTDOWN, &raw const flags) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
