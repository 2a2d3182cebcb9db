//! Walks a tree that containers can write to. The walk follows no link and enters no other mount or device, even if the tree changes
//! meanwhile. Its use of stack and descriptors does not grow with the depth of the tree.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::Mode;

use super::if_present;

/// One name in the tree.
pub(super) struct Entry<'a> {
    /// The directory that holds it.
    pub parent: &'a File,
    pub name: &'a OsStr,
    /// An `O_PATH` handle and the metadata. `None` for a mount point or another device, which is not entered.
    pub opened: Option<(&'a File, &'a Metadata)>,
}

/// A directory on the way from the root to the current one.
struct Level {
    name: OsString,
    metadata: Metadata,
    unvisited: Vec<OsString>,
}

impl Level {
    fn read(directory: &File, name: OsString) -> io::Result<Self> {
        let unvisited = std::fs::read_dir(path_of(directory))?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<_>>()?;
        Ok(Self { name, metadata: directory.metadata()?, unvisited })
    }
}

/// Visits everything below the directory `root`, each directory after its contents.
pub(super) fn walk(root: &File, mut visit: impl FnMut(Entry<'_>) -> io::Result<()>) -> io::Result<()> {
    let mut current = root.try_clone()?;
    let mut level = Level::read(&current, OsString::new())?;
    let mut ancestors: Vec<Level> = Vec::new();
    loop {
        if let Some(name) = level.unvisited.pop() {
            let opened = match if_present(open_child(&current, &name)) {
                Ok(None) => continue,
                Ok(Some(opened)) => Some(opened),
                Err(error) if error.kind() == io::ErrorKind::CrossesDevices => None,
                Err(error) => return Err(error),
            };
            match opened {
                Some((directory, metadata)) if metadata.is_dir() => {
                    ancestors.push(std::mem::replace(&mut level, Level::read(&directory, name)?));
                    current = directory;
                }
                other => visit(Entry { parent: &current, name: &name, opened: other.as_ref().map(|(file, metadata)| (file, metadata)) })?,
            }
        } else {
            let Some(above) = ancestors.pop() else { return Ok(()) };
            let (parent, metadata) = open_child(&current, OsStr::new(".."))?;
            if metadata.ino() != above.metadata.ino() {
                return Err(io::Error::other(format!("the directory {:?} was moved meanwhile", level.name)));
            }
            visit(Entry { parent: &parent, name: &level.name, opened: Some((&current, &level.metadata)) })?;
            (current, level) = (parent, above);
        }
    }
}

/// Opens a directory by its path, which may contain links.
pub(super) fn open_directory(path: &Path) -> io::Result<File> {
    Ok(nix::fcntl::open(path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?.into())
}

/// Opens a name in a directory; a link is opened itself. Fails with `CrossesDevices` at a mount point, a bind mount of the same device
/// included, and at a directory with its own device number, such as a btrfs subvolume.
pub(super) fn open_child(parent: &File, name: &OsStr) -> io::Result<(File, Metadata)> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_XDEV);
    let file = File::from(openat2(parent, name, how)?);
    let metadata = file.metadata()?;
    if metadata.is_dir() && metadata.dev() != parent.metadata()?.dev() {
        return Err(io::ErrorKind::CrossesDevices.into());
    }
    Ok((file, metadata))
}

/// A path that names exactly this open file, for calls that take no `O_PATH` handle.
pub(super) fn path_of(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}
