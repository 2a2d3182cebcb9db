//! The mount table, mounting and unmounting. A table that cannot be read is an error, never "no mounts".

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::if_present;
use super::walk::open_directory;

/// The calling thread's table, which is the one that its system calls see.
const MOUNT_TABLE: &str = "/proc/thread-self/mountinfo";

const NONE: Option<&str> = None;

/// One line of the mount table.
#[derive(Debug)]
pub(super) struct Mount {
    point: PathBuf,
    /// Whether mounts below it propagate to and from its peers.
    is_shared: bool,
    /// Whether its files can have SELinux labels.
    pub has_labels: bool,
}

fn table() -> io::Result<Vec<Mount>> {
    std::fs::read(MOUNT_TABLE)
        .and_then(|table| parse(&table))
        .map_err(|error| io::Error::other(format!("failed to read the mount table {MOUNT_TABLE}: {error}")))
}

/// The mounts of a table, outermost first.
fn parse(table: &[u8]) -> io::Result<Vec<Mount>> {
    // An empty table is one malformed line: every process has mounts.
    let mounts = table.trim_ascii_end().split(|byte| *byte == b'\n').map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let point = fields.nth(4).map(unescape).filter(|point| point.is_absolute())?;
        let is_shared = fields.clone().take_while(|field| *field != b"-").any(|field| field.starts_with(b"shared:"));
        let has_labels = fields.next_back()?.split(|byte| *byte == b',').any(|option| option == b"seclabel");
        Some(Mount { point, is_shared, has_labels })
    });
    let mut mounts: Vec<Mount> = mounts.collect::<Option<_>>().ok_or_else(|| io::Error::other("a line has no mount point"))?;
    mounts.sort_by(|a, b| a.point.cmp(&b.point));
    Ok(mounts)
}

/// The mount points at or below `path`, outermost first. Links in `path` are not resolved.
pub(super) fn mounts_within(path: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(table()?.into_iter().map(|mount| mount.point).filter(|point| point.starts_with(path)).collect())
}

/// The mount that holds `path`.
pub(super) fn containing(path: &Path) -> io::Result<Mount> {
    let path = path.canonicalize()?;
    table()?.into_iter().rfind(|mount| path.starts_with(&mount.point)).ok_or_else(|| io::Error::other("it is on no mount"))
}

/// Puts `directory` on a shared mount, so that what a container mounts in it with bidirectional propagation appears on the host.
pub(super) fn make_shared(directory: &Path) -> io::Result<()> {
    if containing(directory)?.is_shared {
        return Ok(());
    }
    let directory = directory.canonicalize()?;
    if !is_mount_point(&directory)? {
        mount(Some(&directory), &directory, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    }
    Ok(mount(NONE, &directory, NONE, MsFlags::MS_SHARED | MsFlags::MS_REC, NONE)?)
}

/// Whether something is mounted at `path`. The mounted file system is not asked, so this returns even if its server does not answer.
pub(super) fn is_mount_point(path: &Path) -> io::Result<bool> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(false) };
    let Some(parent) = if_present(open_directory(parent))? else { return Ok(false) };
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_XDEV);
    match openat2(&parent, name, how) {
        Err(Errno::EXDEV) => Ok(true),
        Ok(_) | Err(Errno::ENOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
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
    while is_mount_point(point)? {
        // A bind mount shares its submounts with its source. Unless it is made private first, they are unmounted on the host too.
        mount(NONE, point, NONE, MsFlags::MS_PRIVATE | MsFlags::MS_REC, NONE)?;
        umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    }
    Ok(())
}

/// Removes the file or empty directory that was a mount point, but never a directory's contents: they may be a volume's data.
pub(super) fn remove_mount_point(point: &Path) -> io::Result<()> {
    match if_present(std::fs::remove_dir(point)) {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => std::fs::remove_file(point),
        removed => removed.map(drop),
    }
}

/// Mounts a tmpfs at `path`, unless one is there already.
pub(super) fn mount_tmpfs(path: &Path, size_bytes: Option<i64>) -> io::Result<()> {
    if is_mount_point(path)? {
        return Ok(());
    }
    let size = size_bytes.map(|size| format!("size={size},")).unwrap_or_default();
    let mount_with = |options: &str| mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options));
    // Secrets must not reach the swap device. Kernels before 6.4 lack the option.
    match mount_with(&format!("{size}noswap")) {
        Err(Errno::EINVAL) => Ok(mount_with(size.trim_end_matches(','))?),
        mounted => Ok(mounted?),
    }
}

/// Mounts a file system of huge pages at `path`, unless one is there already.
pub(super) fn mount_huge_pages(path: &Path, page_bytes: i64) -> io::Result<()> {
    if is_mount_point(path)? {
        return Ok(());
    }
    Ok(mount(Some("nodev"), path, Some("hugetlbfs"), MsFlags::empty(), Some(format!("pagesize={page_bytes}").as_str()))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_unescaped_and_outermost_first() {
        let table = b"21 1 8:1 / / rw - ext4 /dev/sda1 rw,seclabel\n\
            32 31 0:32 / /pods/a/one\\040\\134040\\012two rw - tmpfs tmpfs rw\n\
            30 21 0:30 / /pods rw shared:1 - tmpfs tmpfs rw\n\
            31 30 0:31 / /pods/a rw - tmpfs tmpfs rw\n\
            33 30 0:33 / /pods/b\xff\\9 rw - tmpfs tmpfs rw\n\
            34 21 0:34 / /podsc rw - tmpfs tmpfs rw\n";
        let expected: [&[u8]; _] = [b"/pods", b"/pods/a", b"/pods/a/one \\040\ntwo", b"/pods/b\xff\\9"];
        let mounts = parse(table).unwrap();
        let points: Vec<_> = mounts.iter().map(|mount| mount.point.as_os_str().as_encoded_bytes()).collect();
        assert_eq!(points[1..5], expected);
        let flags: Vec<_> = mounts[..3].iter().map(|mount| (mount.is_shared, mount.has_labels)).collect();
        assert_eq!(flags, [(false, true), (true, false), (false, false)]);
    }

    #[test]
    fn an_empty_or_truncated_table_is_an_error() {
        for table in ["", "\n", "21 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 21 0:"] {
            assert!(parse(table.as_bytes()).is_err(), "{table:?}");
        }
    }

    #[test]
    fn a_directory_is_made_shared_once() {
        let Some(directory) = crate::volumes::testing::private_mounts() else { return };
        let path = directory.path().join("kubelet");
        std::fs::create_dir(&path).unwrap();
        assert!(!is_mount_point(&path).unwrap());
        for _ in 0..2 {
            make_shared(&path).unwrap();
            assert!(is_mount_point(&path).unwrap() && containing(&path).unwrap().is_shared);
            assert_eq!(mounts_within(&path).unwrap().len(), 1);
        }
    }
}
