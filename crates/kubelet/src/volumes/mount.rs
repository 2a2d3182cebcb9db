//! The mount table, mounting and unmounting. A table that cannot be read is an error, never "no mounts".

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::if_present;

/// The calling thread's table, which is the one that its system calls see.
const MOUNT_TABLE: &str = "/proc/thread-self/mountinfo";

/// The mount points at or below `path`, outermost first. Links in `path` are not resolved.
pub(super) fn mounts_within(path: &Path) -> io::Result<Vec<PathBuf>> {
    std::fs::read(MOUNT_TABLE)
        .and_then(|table| parse(&table, path))
        .map_err(|error| io::Error::other(format!("failed to read the mount table {MOUNT_TABLE}: {error}")))
}

fn parse(table: &[u8], within: &Path) -> io::Result<Vec<PathBuf>> {
    // An empty table is one malformed line: every process has mounts.
    let lines = table.trim_ascii_end().split(|byte| *byte == b'\n');
    let points = lines.map(|line| line.split(|byte| *byte == b' ').nth(4).map(unescape).filter(|point| point.is_absolute()));
    let mut points: Vec<PathBuf> = points.collect::<Option<_>>().ok_or_else(|| io::Error::other("a line has no mount point"))?;
    points.retain(|point| point.starts_with(within));
    points.sort();
    Ok(points)
}

/// Decodes a path of the table, which writes white space and backslashes as a backslash and three octal digits.
fn unescape(mut text: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(text.len());
    loop {
        text = match text {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', rest @ ..] => {
                path.push((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'));
                rest
            }
            [byte, rest @ ..] => {
                path.push(*byte);
                rest
            }
            [] => return PathBuf::from(OsString::from_vec(path)),
        };
    }
}

/// Unmounts everything below `directory`, but not the directory itself. After a failure it goes on, and returns the first error.
pub fn unmount_below(directory: &Path) -> io::Result<()> {
    let Some(directory) = if_present(directory.canonicalize())? else { return Ok(()) };
    let mut outcome = Ok(());
    // Outermost first: see `unmount`.
    for point in mounts_within(&directory)?.iter().filter(|point| **point != directory) {
        outcome = outcome.and(unmount(point).map_err(|error| io::Error::other(format!("failed to unmount {}: {error}", point.display()))));
    }
    outcome
}

/// Detaches all that is mounted at `point`, with the mounts below it. It is no error if nothing is.
pub(super) fn unmount(point: &Path) -> io::Result<()> {
    let none = None::<&str>;
    while if_present(point.symlink_metadata())?.is_some_and(|found| !found.is_symlink()) {
        // A bind mount shares its submounts with its source. Unless it is made private first, they are unmounted on the host too.
        match mount(none, point, none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none) {
            Ok(()) => umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?,
            Err(Errno::EINVAL) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Mounts a tmpfs at `path`, unless one is there already.
pub(super) fn mount_tmpfs(path: &Path, size_bytes: Option<i64>) -> io::Result<()> {
    if has_own_filesystem(path)? {
        return Ok(());
    }
    let options = size_bytes.filter(|size| *size > 0).map(|size| format!("size={size}"));
    Ok(mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), options.as_deref())?)
}

/// Whether the directory is on another device than its parent. This does not detect bind mounts.
pub(super) fn has_own_filesystem(directory: &Path) -> io::Result<bool> {
    Ok(directory.metadata()?.dev() != directory.join("..").metadata()?.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_unescaped_and_outermost_first() {
        let table = b"21 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
            32 31 0:32 / /pods/a/one\\040\\134040\\012two rw - tmpfs tmpfs rw\n\
            30 21 0:30 / /pods rw shared:1 - tmpfs tmpfs rw\n\
            31 30 0:31 / /pods/a rw - tmpfs tmpfs rw\n\
            33 30 0:33 / /pods/b\xff\\9 rw - tmpfs tmpfs rw\n\
            34 21 0:34 / /podsc rw - tmpfs tmpfs rw\n";
        let expected: [&[u8]; _] = [b"/pods", b"/pods/a", b"/pods/a/one \\040\ntwo", b"/pods/b\xff\\9"];
        assert_eq!(parse(table, Path::new("/pods")).unwrap(), expected.map(|bytes| PathBuf::from(OsString::from_vec(bytes.to_vec()))));
    }

    #[test]
    fn an_empty_or_truncated_table_is_an_error() {
        for table in ["", "\n", "21 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 21 0:"] {
            assert!(parse(table.as_bytes(), Path::new("/pods")).is_err(), "{table:?}");
        }
    }
}
