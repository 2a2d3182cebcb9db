//! Deleting a data directory without reaching into anything that is mounted below it.

use std::path::Path;
use std::process::Command;

use crate::error::{Error, Result};

/// Deletes `dir` and everything in it. Nothing is deleted unless the mount table can be read and shows no mount below `dir`.
pub fn remove_data(dir: &Path) -> Result<()> {
    remove_checked(dir, Path::new("/proc/self/mounts"))
}

fn remove_checked(dir: &Path, mount_table: &Path) -> Result<()> {
    let dir = dir.canonicalize().map_err(|e| Error::io(format!("find {}", dir.display()), e))?;
    let refuse = |reason: String| Error::DataDir { dir: dir.clone(), problem: format!("not deleted, because {reason}") };
    let table = std::fs::read(mount_table).map_err(|e| refuse(format!("{} cannot be read: {e}", mount_table.display())))?;
    let mount_points: Vec<&[u8]> = table.split(|&b| b == b'\n').filter_map(|line| line.split(|&b| b == b' ').nth(1)).collect();
    if mount_points.is_empty() {
        return Err(refuse(format!("{} lists no mounts", mount_table.display())));
    }
    let prefix = escaped(&dir.join(""));
    if let Some(mounted) = mount_points.iter().find(|point| point.starts_with(&prefix)) {
        return Err(refuse(format!("a file system is mounted at {}: unmount it first", String::from_utf8_lossy(mounted))));
    }
    let what = format!("delete {}", dir.display());
    let removed = Command::new("rm").args(["-rf", "--one-file-system", "--"]).arg(&dir).output().map_err(|e| Error::io(&what, e))?;
    if removed.status.success() {
        return Ok(());
    }
    let outcome = format!("failed ({}): {}", removed.status, String::from_utf8_lossy(&removed.stderr).trim());
    Err(Error::Command { what, command: "rm".to_owned(), outcome })
}

/// `path` as the kernel writes it in the mount table.
fn escaped(path: &Path) -> Vec<u8> {
    let escape = |&byte: &u8| if b" \t\n\\".contains(&byte) { format!("\\{byte:03o}").into_bytes() } else { vec![byte] };
    path.as_os_str().as_encoded_bytes().iter().flat_map(escape).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn data_is_deleted_only_when_the_mount_table_shows_nothing_below_it() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (data, table) = (root.join("my data"), root.join("mounts"));
        std::fs::create_dir_all(data.join("w1")).unwrap();
        let refusal = || remove_checked(&data, &table).unwrap_err().to_string();
        let mount_at = |path: &str| std::fs::write(&table, format!("tmpfs {}/{path} tmpfs rw 0 0\n", root.display())).unwrap();

        assert!(refusal().contains("cannot be read"));
        std::fs::write(&table, "").unwrap();
        assert!(refusal().contains("lists no mounts"));
        mount_at(r"my\040data/w1");
        assert!(refusal().contains("unmount it first"));
        assert!(data.join("w1").exists());

        mount_at(r"my\040database");
        remove_checked(&data, &table).unwrap();
        assert!(!data.exists());
    }
}
