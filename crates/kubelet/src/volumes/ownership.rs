//! `fsGroup`: gives a volume's files to the pod's group.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;
use nix::fcntl::AtFlags;
use nix::unistd::{Gid, fchownat};

use super::walk::{open_directory, path_of, walk};

/// Added to every file.
const READ_WRITE: u32 = 0o660;
/// Added to every directory: search permission, and setgid so that new files inherit the group.
const DIRECTORY: u32 = 0o2110;

/// A pod's `fsGroup` and `fsGroupChangePolicy`.
#[derive(Debug, Clone, Copy)]
pub(super) struct FsGroup {
    pub gid: u32,
    only_on_root_mismatch: bool,
}

impl FsGroup {
    pub fn of(pod: &Pod) -> Option<Self> {
        let context = pod.spec.as_ref()?.security_context.as_ref()?;
        let gid = u32::try_from(context.fs_group?).ok()?;
        Some(Self { gid, only_on_root_mismatch: context.fs_group_change_policy.as_deref() == Some("OnRootMismatch") })
    }

    /// Changes the group and permissions of a whole volume, except for what is mounted in it.
    pub fn apply(self, volume: &Path) -> io::Result<()> {
        let root = open_directory(volume)?;
        let metadata = root.metadata()?;
        if self.only_on_root_mismatch && self.matches(&metadata) {
            return Ok(());
        }
        let mut refused = 0_u64;
        // A file server may refuse to change a file, even for root. As upstream, that does not keep the pod from starting.
        let mut change = |file: &File, metadata: &Metadata| match self.change(file, metadata) {
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::Unsupported) => {
                refused += 1;
                Ok(())
            }
            changed => changed,
        };
        walk(&root, |entry| entry.opened.map_or(Ok(()), |(file, metadata)| change(file, metadata)))?;
        // The root goes last, so that OnRootMismatch repeats a walk that was interrupted.
        change(&root, &metadata)?;
        if refused > 0 {
            tracing::warn!(volume = %volume.display(), files = refused, "the file system refused to apply fsGroup to some files");
        }
        Ok(())
    }

    fn matches(self, metadata: &Metadata) -> bool {
        metadata.gid() == self.gid && wanted_mode(metadata) == metadata.mode() & 0o7777
    }

    fn change(self, file: &File, metadata: &Metadata) -> io::Result<()> {
        if self.matches(metadata) {
            return Ok(());
        }
        fchownat(file, "", None, Some(Gid::from_raw(self.gid)), AtFlags::AT_EMPTY_PATH)?;
        if metadata.is_symlink() { Ok(()) } else { std::fs::set_permissions(path_of(file), Permissions::from_mode(wanted_mode(metadata))) }
    }
}

fn wanted_mode(metadata: &Metadata) -> u32 {
    metadata.mode() & 0o7777 | READ_WRITE | if metadata.is_dir() { DIRECTORY } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::set_mode;
    use crate::volumes::testing::{bind, mode_and_group, private_mounts, write};

    #[test]
    fn the_group_gets_the_volume_but_not_link_targets_or_mounts() {
        let Some(directory) = private_mounts() else { return };
        let [volume, outside] = ["volume", "outside"].map(|name| directory.path().join(name));
        let (file, foreign) = (volume.join("sub/file"), outside.join("file"));
        for path in [&file, &foreign] {
            write(path, "");
            set_mode(path, 0o600).unwrap();
            set_mode(path.parent().unwrap(), 0o700).unwrap();
        }
        std::os::unix::fs::symlink(&foreign, volume.join("link")).unwrap();
        bind(&outside, &volume.join("mounted"));

        let on_mismatch = FsGroup { gid: 1234, only_on_root_mismatch: true };
        on_mismatch.apply(&volume).unwrap();
        assert_eq!([&file, &volume.join("sub")].map(mode_and_group), [(0o660, 1234), (0o2770, 1234)]);
        assert_eq!([&foreign, &outside].map(mode_and_group), [(0o600, 0), (0o700, 0)]);

        set_mode(&file, 0o600).unwrap();
        on_mismatch.apply(&volume).unwrap();
        assert_eq!(mode_and_group(&file), (0o600, 1234), "the root matches");
        FsGroup { only_on_root_mismatch: false, ..on_mismatch }.apply(&volume).unwrap();
        assert_eq!(mode_and_group(&file), (0o660, 1234));
    }
}
