//! Writes a volume's files so that a reader sees either all old ones or all new ones. The files go into a timestamped directory, `..data`
//! links to the newest, and each visible name links through `..data`. An update is one rename.
//!
//! A mount point for a nested mount must outlive updates, because removing it detaches the mount in the container. So it is a real file or
//! directory among the visible names, and so are the directories above it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown, fchown, symlink};
use std::path::{Path, PathBuf};

use super::{if_present, remove_tree, set_mode};

/// One file of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct File {
    pub bytes: Vec<u8>,
    /// Permission bits.
    pub mode: u32,
    /// The owner, if it is not root.
    pub owner: Option<u32>,
}

/// Files by their path within the volume.
pub(super) type Files = BTreeMap<String, File>;

const DATA: &str = "..data";
const NEXT_DATA: &str = "..data_tmp";
/// The sticky bit, which no file of a volume can have. It marks a file mount point, which a subPath puts among the volume's files.
const MOUNT_POINT_MARK: u32 = 0o1000;

/// Whether the volume has files, however old.
pub(super) fn is_written(volume: &Path) -> bool {
    volume.join(DATA).exists()
}

/// Makes the volume show exactly `files`. If they cannot be written, as on a full disk, the old files stay.
pub(super) fn write(volume: &Path, files: &Files, group: Option<u32>) -> io::Result<()> {
    let updated = if is_current(volume, files) { Ok(()) } else { replace_data(volume, files, group) };
    let updated = updated.and_then(|()| link_names(volume));
    updated.and(remove_unused_data(volume))
}

fn replace_data(volume: &Path, files: &Files, group: Option<u32>) -> io::Result<()> {
    let stamp = k8s_openapi::jiff::Timestamp::now().strftime("..%Y_%m_%d_%H_%M_%S");
    let name = format!("{stamp}.{:09}", rand::random::<u32>() % 1_000_000_000);
    let data = volume.join(&name);
    create_directory(&data, group)?;
    for (path, file) in files {
        let mut current = data.clone();
        for part in Path::new(path).parent().into_iter().flatten() {
            current.push(part);
            if !current.is_dir() {
                create_directory(&current, group)?;
            }
        }
        write_file(&data.join(path), file, group)?;
    }
    let next = volume.join(NEXT_DATA);
    if_present(std::fs::remove_file(&next))?;
    symlink(name, &next)?;
    std::fs::rename(&next, volume.join(DATA))
}

fn create_directory(path: &Path, group: Option<u32>) -> io::Result<()> {
    std::fs::create_dir(path)?;
    chown(path, None, group)?;
    set_mode(path, if group.is_some() { 0o2755 } else { 0o755 })
}

fn write_file(path: &Path, file: &File, group: Option<u32>) -> io::Result<()> {
    let mut out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    out.write_all(&file.bytes)?;
    fchown(&out, file.owner, group)?;
    out.set_permissions(Permissions::from_mode(if group.is_some() { file.mode | 0o440 } else { file.mode }))
}

/// Removes the timestamped directories that `..data` does not link to: the previous one, and any from a failed or interrupted update.
fn remove_unused_data(volume: &Path) -> io::Result<()> {
    let current = if_present(std::fs::read_link(volume.join(DATA)))?.unwrap_or_default();
    for entry in std::fs::read_dir(volume)? {
        let name = entry?.file_name();
        if matches!(name.as_encoded_bytes(), [b'.', b'.', b'0'..=b'9', ..]) && name != current {
            remove_tree(&volume.join(name))?;
        }
    }
    Ok(())
}

fn is_reserved(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b"..")
}

/// Makes the visible names match `..data`. In a real directory, each of its files gets a link of its own.
fn link_names(volume: &Path) -> io::Result<()> {
    let mut pending = vec![PathBuf::new()];
    while let Some(relative) = pending.pop() {
        let (visible, data) = (volume.join(&relative), volume.join(DATA).join(&relative));
        for entry in std::fs::read_dir(&visible)? {
            let entry = entry?;
            let (name, kind) = (entry.file_name(), entry.file_type()?);
            let source = data.join(&name);
            if relative.is_empty() && is_reserved(&name) {
                continue;
            } else if kind.is_dir() {
                pending.push(relative.join(name));
            } else if kind.is_file() {
                copy_in_place(&source, &entry.path())?;
            } else if !source.exists() {
                std::fs::remove_file(entry.path())?;
            }
        }
        if data.is_dir() {
            let target: PathBuf = relative.iter().map(|_| OsStr::new("..")).chain([OsStr::new(DATA)]).chain(&relative).collect();
            for entry in std::fs::read_dir(&data)? {
                let name = entry?.file_name();
                if !visible.join(&name).is_symlink() && !visible.join(&name).exists() {
                    symlink(target.join(&name), visible.join(&name))?;
                }
            }
        }
    }
    Ok(())
}

/// Keeps a file mount point equal to the volume's file of that name, if there is one: containers without the nested mount read it.
fn copy_in_place(source: &Path, mount_point: &Path) -> io::Result<()> {
    let metadata = source.metadata().ok().filter(std::fs::Metadata::is_file);
    let bytes = if metadata.is_some() { std::fs::read(source)? } else { Vec::new() };
    if std::fs::read(mount_point)? == bytes {
        return Ok(());
    }
    let mut out = OpenOptions::new().write(true).open(mount_point)?;
    if let Some(metadata) = metadata {
        fchown(&out, Some(metadata.uid()), Some(metadata.gid()))?;
        out.set_permissions(metadata.permissions())?;
    }
    out.write_all(&bytes)?;
    out.set_len(bytes.len() as u64)
}

/// Creates the mount point `relative` in `root`, which is a volume or a subPath of one. The runtime cannot, since the volume is read-only.
pub(super) fn create_mount_point(root: &Path, relative: &Path, is_directory: bool) -> io::Result<()> {
    if relative.iter().next().is_some_and(is_reserved) {
        return Err(io::Error::other("names that start with \"..\" are reserved"));
    }
    let mut path = root.to_owned();
    let mut parts = relative.iter().peekable();
    let created = std::iter::from_fn(|| Some((parts.next()?, parts.peek().is_some()))).try_for_each(|(part, is_parent)| {
        path.push(part);
        let wants_directory = is_parent || is_directory;
        if if_present(path.metadata())?.is_some_and(|found| found.is_dir() != wants_directory) {
            let (found, wanted) = if wants_directory { ("file", "directory") } else { ("directory", "file") };
            return Err(io::Error::other(format!("{part:?} is a {found} of that volume, and the mount needs a {wanted}")));
        }
        if path.is_symlink() {
            std::fs::remove_file(&path)?;
        }
        match (path.exists(), wants_directory) {
            (true, _) => Ok(()),
            (false, true) => create_directory(&path, None),
            (false, false) => OpenOptions::new().write(true).create_new(true).mode(0o644 | MOUNT_POINT_MARK).open(&path).map(drop),
        }
    });
    // Also after a failure, since a link may have been replaced by then.
    if is_written(root) { created.and(link_names(root)) } else { created }
}

/// Whether `..data` holds exactly these files.
fn is_current(volume: &Path, files: &Files) -> bool {
    let data = volume.join(DATA);
    let mut found = 0;
    let mut pending = vec![data.clone()];
    while let Some(directory) = pending.pop() {
        let Ok(entries) = std::fs::read_dir(&directory) else { return false };
        for entry in entries.flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) if metadata.mode() & MOUNT_POINT_MARK != 0 => {}
                _ => found += 1,
            }
        }
    }
    found == files.len() && files.iter().all(|(path, file)| std::fs::read(data.join(path)).is_ok_and(|bytes| bytes == file.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::mount::mount_tmpfs;
    use crate::volumes::testing::{mode_and_group, names, private_mounts, read};

    fn files(list: &[(&str, &str)]) -> Files {
        list.iter().map(|(path, text)| ((*path).to_owned(), File { bytes: text.as_bytes().to_vec(), mode: 0o604, owner: None })).collect()
    }

    #[test]
    fn an_update_replaces_all_files_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        write(path, &files(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        assert_eq!([read(path.join("a")), read(path.join("d/b"))], ["1", "2"]);
        let first = std::fs::read_link(path.join(DATA)).unwrap();

        create_mount_point(&path.join("d"), Path::new("in-a-sub-path"), false).unwrap();
        write(path, &files(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        assert_eq!(std::fs::read_link(path.join(DATA)).unwrap(), first, "unchanged files are not written again");

        write(path, &files(&[("a", "3"), ("c", "4")]), None).unwrap();
        assert_eq!([read(path.join("a")), read(path.join("c"))], ["3", "4"]);
        assert_eq!(names(path)[1..], [DATA, "a", "c"]);
    }

    #[test]
    fn a_foreign_data_link_is_replaced_and_its_target_stays() {
        let (directory, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::fs::write(host.path().join("kept"), "").unwrap();
        symlink(host.path(), directory.path().join(DATA)).unwrap();
        write(directory.path(), &files(&[("a", "2")]), None).unwrap();
        assert_eq!(read(directory.path().join("a")), "2");
        assert!(host.path().join("kept").exists());
    }

    #[test]
    fn a_failed_write_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), &files(&[("z", "1"), ("z/b", "2")]), None).unwrap_err();
        assert!(names(directory.path()).is_empty());
        // A subPath of this name creates it.
        std::fs::create_dir(directory.path().join(NEXT_DATA)).unwrap();
        write(directory.path(), &files(&[("z", "1")]), None).unwrap_err();
        assert_eq!(names(directory.path()), [NEXT_DATA]);
    }

    #[test]
    fn a_full_disk_keeps_the_old_files() {
        let Some(directory) = private_mounts() else { return };
        let path = &directory.path().join("disk");
        std::fs::create_dir(path).unwrap();
        mount_tmpfs(path, Some(256 << 10)).unwrap();
        write(path, &files(&[("a", "old")]), Some(7)).unwrap();
        assert_eq!([path.join("a"), path.join(DATA)].map(mode_and_group), [(0o644, 7), (0o2755, 7)]);
        let before = names(path);

        let error = write(path, &files(&[("a", "new"), ("b", &"x".repeat(1 << 20))]), Some(7)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!((read(path.join("a")), names(path)), ("old".to_owned(), before));
    }

    #[test]
    fn mount_points_outlive_updates_and_hide_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let version = |text| files(&[("key", text), ("conf.d/a", text), ("conf.d/deep/b", text)]);
        write(path, &version("first"), None).unwrap();
        let points = [("tls", true), ("conf.d/deep/extra", true), ("new/file", false), ("key", false)];
        for (point, is_directory) in points {
            create_mount_point(path, Path::new(point), is_directory).unwrap();
            assert_eq!(path.join(point).is_dir(), is_directory);
        }
        let inodes = || points.map(|(point, _)| path.join(point).metadata().unwrap().ino());
        let contents = || ["key", "conf.d/a", "conf.d/deep/b"].map(|name| read(path.join(name)));
        let before = inodes();
        assert_eq!(contents(), ["first"; 3]);

        write(path, &version("2nd"), None).unwrap();
        assert_eq!((inodes(), contents()), (before, ["2nd"; 3].map(String::from)));
        for (point, cause) in [("conf.d/a/x", "is a file"), ("..data/x", "reserved")] {
            assert!(create_mount_point(path, Path::new(point), true).unwrap_err().to_string().contains(cause));
        }

        write(path, &Files::new(), None).unwrap();
        assert_eq!((inodes(), read(path.join("key"))), (before, String::new()));
        assert_eq!(names(&path.join("conf.d")), ["deep"]);
    }
}
