//! Disks that can lose their power: a file system in a file, which only the process that it is for has mounted. So it goes with that process.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use tokio::process::Command;

use crate::command::{binary, run};

/// Makes the disk for the directory `$0` unless there is one, mounts it there, and runs the other arguments. Left to itself, ext4 would
/// make up for a sync that is missing before a rename. It waits until the disk is mounted no more: a process that another test starts during a
/// [`cut`] holds it for a moment.
const MOUNT: &str = r#"set -e
[ -e "$0.img" ] || { mkdir -p "$0" && mkfs.ext4 -q -E lazy_itable_init,lazy_journal_init "$0.img" 2g; }
while [ -n "$(losetup --associated "$0.img")" ]; do sleep 0.02; done
mount -o loop,noinit_itable,noauto_da_alloc "$0.img" "$0"
exec "$@""#;

/// `EXT4_IOC_SHUTDOWN`: from then on nothing reaches the disk.
const SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);

/// What a power cut leaves beside that which was synced. The numbers are those of [`SHUTDOWN`].
#[derive(Debug, Clone, Copy)]
pub enum Leaves {
    /// The names of files, and which were removed; not what is in them.
    Names = 1,
    /// Nothing more.
    Nothing = 2,
}

/// A command that runs its further arguments with a disk of their own at `dir`.
pub(crate) fn mounting(dir: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", MOUNT]).arg(dir);
    command
}

/// Writes a program that is `tricorn`, whose agent has a disk of its own at `dir`. That is mounted on the agent's host, and goes with it.
pub(crate) fn write_mounting_agent(program: &Path, dir: &Path) {
    let (tricorn, dir) = (binary().display().to_string(), dir.display());
    let script = format!(
        r#"#!/bin/sh
if [ "$1" = agent ] && ! mountpoint -q '{dir}'; then exec sh -c '{MOUNT}' '{dir}' '{tricorn}' "$@"; fi
exec '{tricorn}' "$@"
"#
    );
    std::fs::write(program, script).unwrap();
    std::fs::set_permissions(program, std::fs::Permissions::from_mode(0o755)).unwrap();
}

/// Whether this machine has what that takes; says so if not.
#[allow(clippy::print_stderr)]
pub(crate) async fn can_mount() -> bool {
    let can = run("unshare", &["--mount", "losetup", "--find"], &[]).await.code == Some(0);
    if !can {
        eprintln!("skipped disks that lose their power: they need root and loop devices");
    }
    can
}

/// Takes the power from the disk that a process has at `dir`.
pub(crate) fn cut(process: u32, dir: &Path, leaves: Leaves) {
    let disk = File::open(format!("/proc/{process}/root{}", dir.display())).unwrap();
    assert_ne!(disk.metadata().unwrap().dev(), dir.metadata().unwrap().dev(), "that is the disk of this machine");
    let flags = leaves as u32;
    // SAFETY: the descriptor is open, and the request reads one `u32`, which outlives the call.
    let done = unsafe { libc::ioctl(disk.as_raw_fd(), SHUTDOWN, &raw const flags) };
    assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
}
