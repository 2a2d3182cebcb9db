//! `subPath` mounts. A container that writes to a volume can plant links in it, and swap them while the kubelet looks. So the subPath is
//! opened relative to the open volume without following links, and that handle is bind mounted below the pod's directory. The runtime is
//! given the bind mount.

use std::ffi::OsStr;
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, fchmod, fstat, mkdirat};

use super::mount::{remove_mount_point, unmount};
use super::walk::path_of;
use super::{deadline, if_present};

/// The directory of the bind mounts, in a pod's directory.
const DIRECTORY: &str = "volume-subpaths";

/// Where the subPath of the container's volume mount number `index` is bind mounted.
pub(super) fn mount_point(pod_dir: &Path, container: &str, index: usize) -> PathBuf {
    pod_dir.join(DIRECTORY).join(container).join(index.to_string())
}

/// Bind mounts `path` of a volume at `target`, replacing the mount of an earlier start. Missing directories of `path` are created. As
/// upstream, mounts below it are left out. Fails if `path` leads out of the volume.
pub(super) fn bind(volume: &Path, path: &Path, target: &Path) -> io::Result<()> {
    let (owned_volume, path) = (volume.to_owned(), path.to_owned());
    let (found, is_directory) = deadline::run_in_place(volume, move || {
        let found = find(&owned_volume, &path)?;
        let is_directory = found.metadata()?.is_dir();
        Ok((found, is_directory))
    })?;
    clear(target)?;
    if let Some(parent) = target.parent() {
        // The directories above it in the volume may be closed to the host's users, so these are too.
        DirBuilder::new().recursive(true).mode(0o750).create(parent)?;
    }
    if is_directory {
        std::fs::create_dir(target)?;
    } else {
        File::create_new(target)?;
    }
    Ok(mount(Some(&path_of(&found)), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Opens `path` in a volume. Links are followed as long as they stay in the volume.
fn find(volume: &Path, path: &Path) -> io::Result<File> {
    let volume = volume.canonicalize()?;
    let (mut there, mut missing) = (volume.join(path), Vec::new());
    let real = loop {
        match (there.canonicalize(), there.file_name()) {
            (Err(error), Some(name)) if error.kind() == ErrorKind::NotFound => missing.push(name.to_owned()),
            (real, _) => break real?,
        }
        there.pop();
    };
    let inside = real.strip_prefix(&volume).map_err(|_| io::Error::other("the path leads out of the volume"))?;
    let inside = if inside.as_os_str().is_empty() { Path::new(".") } else { inside };
    // Any of this may have been swapped meanwhile. From here on a link is an error.
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let root = nix::fcntl::open(&volume, flags | OFlag::O_NOFOLLOW, Mode::empty())?;
    let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    let mut found = openat2(&root, inside, how)?;
    let mode = Mode::from_bits_truncate(fstat(&root)?.st_mode);
    for name in missing.iter().rev() {
        found = make(&found, name, mode)?;
    }
    Ok(found.into())
}

/// Creates a directory with the mode of its volume, and opens it.
fn make(parent: &OwnedFd, name: &OsStr, mode: Mode) -> nix::Result<OwnedFd> {
    let made = match mkdirat(parent, name, mode) {
        Ok(()) => true,
        // Another pod created it first; or it is a dangling link, which the next call refuses.
        Err(Errno::EEXIST) => false,
        Err(error) => return Err(error),
    };
    let directory = openat(parent, name, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
    if made {
        // The umask has cleared some bits.
        fchmod(&directory, mode)?;
    }
    Ok(directory)
}

/// Removes the bind mounts of one container. Once it has started, it has its own copies of them.
pub fn release(pod_dir: &Path, container: &str) -> io::Result<()> {
    clear_all(&pod_dir.join(DIRECTORY).join(container), clear)
}

/// Removes the bind mounts that failed starts, or a killed kubelet, have left of a pod.
pub(super) fn release_all(pod_dir: &Path) -> io::Result<()> {
    clear_all(&pod_dir.join(DIRECTORY), |container| clear_all(container, clear))
}

/// Clears each entry of a directory, which may be missing, and removes it.
fn clear_all(directory: &Path, clear: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let Some(entries) = if_present(std::fs::read_dir(directory))? else { return Ok(()) };
    for entry in entries {
        clear(&entry?.path())?;
    }
    std::fs::remove_dir(directory)
}

fn clear(target: &Path) -> io::Result<()> {
    unmount(target)?;
    remove_mount_point(target)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
    use std::sync::atomic::{AtomicBool, Ordering};

    use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

    use super::*;
    use crate::volumes::testing::{names, private_mounts};

    /// A directory with `volume/real/file` and `outside/file`.
    fn directories() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for part in ["volume/real", "outside"] {
            let part = directory.path().join(part);
            std::fs::create_dir_all(&part).unwrap();
            std::fs::write(part.join("file"), "text").unwrap();
        }
        directory
    }

    #[test]
    fn links_are_followed_only_within_the_volume() {
        let directory = directories();
        let volume = directory.path().join("volume");
        for (link, target) in [("inner", "real"), ("out", "../outside"), ("nowhere", "../new"), ("up", "..")] {
            symlink(target, volume.join(link)).unwrap();
        }
        symlink(volume.join("real"), volume.join("absolute")).unwrap();
        for (path, found) in [
            (".", Some("")),
            ("real/file", Some("real/file")),
            ("inner/file", Some("real/file")),
            ("absolute/file", Some("real/file")),
            ("inner/new/deep", Some("real/new/deep")),
            ("new", Some("new")),
            ("real/file/new", None),
            ("out", None),
            ("out/file", None),
            ("out/new/deep", None),
            ("nowhere", None),
            ("nowhere/new", None),
            ("up", None),
            ("up/new", None),
            ("../new", None),
        ] {
            let opened = find(&volume, Path::new(path)).map(|file| file.metadata().unwrap().ino());
            let expected = found.map(|found| std::fs::metadata(volume.join(found)).unwrap().ino());
            assert_eq!(opened.as_ref().ok(), expected.as_ref(), "{path}: {opened:?}");
        }
        assert_eq!(names(directory.path()), ["outside", "volume"]);
        assert_eq!(names(&directory.path().join("outside")), ["file"]);
    }

    #[test]
    fn created_directories_have_the_mode_of_the_volume() {
        let directory = directories();
        let volume = directory.path().join("volume");
        std::fs::set_permissions(&volume, std::fs::Permissions::from_mode(0o777)).unwrap();
        find(&volume, Path::new("a/b")).unwrap();
        for path in ["a", "a/b"] {
            assert_eq!(std::fs::metadata(volume.join(path)).unwrap().mode() & 0o7777, 0o777, "{path}");
        }
    }

    /// A container exchanges a directory for a link, and back, all the time.
    #[test]
    fn a_concurrent_swap_does_not_lead_out_of_the_volume() {
        let directory = directories();
        let volume = directory.path().join("volume");
        let (way, trap) = (volume.join("real"), volume.join("trap"));
        symlink("../outside", &trap).unwrap();
        let exchange = || renameat2(AT_FDCWD, &way, AT_FDCWD, &trap, RenameFlags::RENAME_EXCHANGE);
        if let Err(error) = exchange() {
            eprintln!("skipped: this file system cannot exchange names: {error}");
            return;
        }
        let outside = std::fs::metadata(directory.path().join("outside/file")).unwrap().ino();
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    exchange().unwrap();
                }
            });
            let led_out = (0..2000).any(|number| {
                let _ = find(&volume, Path::new(&format!("real/{number}")));
                find(&volume, Path::new("real/file")).is_ok_and(|file| file.metadata().is_ok_and(|found| found.ino() == outside))
            });
            over.store(true, Ordering::Relaxed);
            assert!(!led_out);
        });
        assert_eq!(names(&directory.path().join("outside")), ["file"]);
    }

    #[test]
    fn a_bind_mount_survives_a_swap_and_its_release_keeps_the_hosts_mounts() {
        let Some(_namespace) = private_mounts() else { return };
        let directory = directories();
        let (volume, pod) = (directory.path().join("volume"), directory.path().join("pod"));
        // As on most hosts, what is mounted in the volume appears wherever the volume is mounted.
        let none = None::<&str>;
        mount(Some(&volume), &volume, none, MsFlags::MS_BIND, none).unwrap();
        mount(none, &volume, none, MsFlags::MS_SHARED, none).unwrap();
        let (whole, file) = (mount_point(&pod, "c", 0), mount_point(&pod, "c", 1));
        bind(&volume, Path::new("real/disk"), &whole).unwrap();
        // A container that starts again finds what was left of its last start.
        bind(&volume, Path::new("real"), &whole).unwrap();
        bind(&volume, Path::new("real/file"), &file).unwrap();
        mount(Some("tmpfs"), &volume.join("real/disk"), Some("tmpfs"), MsFlags::empty(), none).unwrap();
        std::fs::write(volume.join("real/disk/kept"), "").unwrap();
        assert_eq!(names(&whole.join("disk")), ["kept"]);

        std::fs::rename(volume.join("real"), volume.join("moved")).unwrap();
        symlink("../outside", volume.join("real")).unwrap();
        std::fs::write(volume.join("moved/file"), "new").unwrap();
        for path in [whole.join("file"), file] {
            assert_eq!(std::fs::read_to_string(path).unwrap(), "new");
        }

        release(&pod, "c").unwrap();
        assert_eq!(names(&pod.join(DIRECTORY)), Vec::<String>::new());
        bind(&volume, Path::new("moved"), &whole).unwrap();
        release_all(&pod).unwrap();
        assert_eq!(names(&pod), Vec::<String>::new());
        assert_eq!(names(&volume.join("moved")), ["disk", "file"]);
        assert_eq!(names(&volume.join("moved/disk")), ["kept"]);
        unmount(&volume).unwrap();
    }
}
