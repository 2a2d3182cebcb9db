//! The only recursive removal of the kubelet.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::Path;

use nix::unistd::{UnlinkatFlags, unlinkat};

use super::walk::{open_child, open_directory, walk};
use super::{if_present, mount};

/// Removes `path` and everything below it. A missing path is no error. Links are removed, not followed, and no disk space is needed.
///
/// # Errors
/// Removes nothing if the mount table cannot be read, or shows a mount at or below `path`. Stops at a mount that appears later, and at
/// another device.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Err(io::Error::other("the path has no file name")) };
    // The mount table has no links in its paths.
    let Some(parent) = if_present(parent.canonicalize())? else { return Ok(()) };
    if let Some(point) = mount::mounts_within(&parent.join(name))?.first() {
        return Err(io::Error::other(format!("{} is a mount point; unmount it first", point.display())));
    }
    remove_child(&open_directory(&parent)?, name)
}

fn remove_child(parent: &File, name: &OsStr) -> io::Result<()> {
    let Some((top, metadata)) = if_present(open_child(parent, name))? else { return Ok(()) };
    if metadata.is_dir() {
        walk(&top, |entry| match entry.opened {
            Some((_, metadata)) => unlink(entry.parent, entry.name, metadata.is_dir()),
            None => Err(io::Error::other(format!("{:?} in it is a mount point or on another device", entry.name))),
        })?;
    }
    unlink(parent, name, metadata.is_dir())
}

fn unlink(parent: &File, name: &OsStr, is_directory: bool) -> io::Result<()> {
    let flag = if is_directory { UnlinkatFlags::RemoveDir } else { UnlinkatFlags::NoRemoveDir };
    if_present(unlinkat(parent, name, flag).map_err(io::Error::from)).map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::volumes::testing::{bind, private_mounts, write};

    #[test]
    fn a_deep_tree_is_removed_on_a_small_stack_and_link_targets_stay() {
        let directory = tempfile::tempdir().unwrap();
        let [tree, above, other, link] = ["tree", "above", "other", "link"].map(|name| directory.path().join(name));
        write(&other.join("kept"), "");
        write(&tree.join("file"), "");
        symlink(&other, tree.join("link")).unwrap();
        symlink(&other, &link).unwrap();
        for _ in 0..2000 {
            std::fs::create_dir(&above).unwrap();
            std::fs::rename(&tree, above.join("below")).unwrap();
            std::fs::rename(&above, &tree).unwrap();
        }
        let removing = std::thread::Builder::new().stack_size(64 << 10).spawn(move || remove_tree(&tree).map(|()| tree.exists()));
        assert!(!removing.unwrap().join().unwrap().unwrap());
        remove_tree(&link).unwrap();
        assert!(other.join("kept").exists() && !link.exists());
        remove_tree(&above.join("missing/too")).unwrap();
    }

    #[test]
    fn a_bind_mount_of_the_same_device_stops_the_removal() {
        let Some(directory) = private_mounts() else { return };
        let [tree, data, alias] = ["tree", "data", "alias"].map(|name| directory.path().join(name));
        write(&data.join("row"), "kept");
        write(&tree.join("own"), "");
        bind(&data, &tree.join("a b/mounted"));
        symlink(directory.path(), &alias).unwrap();

        for path in [tree.clone(), tree.join("a b/mounted"), alias.join("tree")] {
            let error = remove_tree(&path).unwrap_err().to_string();
            assert!(error.contains("a b/mounted is a mount point"), "{error}");
        }
        assert!(tree.join("own").exists());

        // As if it had been mounted after the table was read.
        let error = remove_child(&open_directory(directory.path()).unwrap(), OsStr::new("tree")).unwrap_err();
        assert!(error.to_string().contains("mount point"), "{error}");
        assert!(data.join("row").exists());

        mount::unmount_below(&tree).unwrap();
        remove_tree(&tree).unwrap();
        assert!(data.join("row").exists() && !tree.exists());
    }

    #[test]
    fn nothing_is_removed_without_a_mount_table() {
        let Some(directory) = private_mounts() else { return };
        let tree = directory.path().join("tree");
        write(&tree.join("row"), "kept");
        bind(&tree, Path::new("/proc"));
        let outcomes = [remove_tree(&tree), mount::unmount_below(&tree)];
        nix::mount::umount("/proc").unwrap();
        for outcome in outcomes {
            assert!(outcome.unwrap_err().to_string().contains("failed to read the mount table"));
        }
        assert!(tree.join("row").exists());
    }
}
