//! `--wal-dir`: keeps the write-ahead log outside the data directory, behind the symlink `raft`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use tricorn_store::Store;

/// The subdirectory in which the store expects its log.
const WAL_DIR_NAME: &str = "raft";
/// Records the data directory's path at the time the symlink was set up, to detect copies.
const OWNER_FILE: &str = "raft.of";

/// The absolute path of `--wal-dir`, or `None` if it is only etcd's default location. `dir` must be absolute.
pub fn from_flag(dir: &Path, wal_dir: Option<&Path>) -> Result<Option<PathBuf>> {
    let wal_dir = wal_dir.map(std::path::absolute).transpose()?.filter(|wal_dir| *wal_dir != dir.join("member/wal"));
    // An existing member that already has its log there may keep it.
    if let Some(inside) = wal_dir.as_ref().filter(|wal_dir| wal_dir.starts_with(dir.join("member")) && !Store::is_bootstrapped(dir)) {
        bail!("--wal-dir {}: the directory `member` is reserved for etcd's own data: move the log out of it", inside.display());
    }
    Ok(wal_dir)
}

/// Links the log of the data directory `dir` into `target`, or checks the existing link if there is no `target`. A copy of a data directory
/// contains the symlink too, and must not write to the original's log.
pub fn link(dir: &Path, target: Option<&Path>) -> Result<()> {
    let canonical = dir.canonicalize().with_context(|| format!("find {}", dir.display()))?.display().to_string();
    let recorded = fs::read_to_string(dir.join(OWNER_FILE)).ok();
    let log = target.unwrap_or(dir).join(WAL_DIR_NAME);
    let shares_the_log =
        |other: &&Path| !is_same(other, dir) && other.join(WAL_DIR_NAME).is_symlink() && is_same(&other.join(WAL_DIR_NAME), &log);
    if let Some(original) = recorded.as_deref().map(Path::new).filter(shares_the_log) {
        bail!(
            "{canonical} is a copy of {0}, whose log is in {1}: copy the log too, remove {canonical}/{WAL_DIR_NAME} and pass the copy as \
             --wal-dir. If the member has moved here permanently, remove the link {0}/{WAL_DIR_NAME}",
            original.display(),
            log.canonicalize().unwrap_or(log).display()
        );
    }
    match (target, fs::read_link(dir.join(WAL_DIR_NAME))) {
        (Some(target), _) => ensure_symlink(dir, target)?,
        (None, Ok(log)) if recorded.as_ref().is_some_and(|recorded| *recorded != canonical) => {
            bail!("{canonical} is a copy or has moved, and its log is in {}: pass the location of its own log as --wal-dir", log.display())
        }
        (None, _) => return Ok(()),
    }
    if recorded.as_ref() != Some(&canonical) {
        tricorn_pki::files::write_public(&dir.join(OWNER_FILE), &canonical)?;
    }
    Ok(())
}

/// Makes `dir/raft` a symlink to `target/raft`. The link stays in effect if the flag is later omitted. Both paths are absolute.
///
/// Only a new member gets an empty log. With an empty log, or another member's, an existing member would lose entries that it has
/// acknowledged.
fn ensure_symlink(dir: &Path, target: &Path) -> Result<()> {
    let (link, log) = (dir.join(WAL_DIR_NAME), target.join(WAL_DIR_NAME));
    if link == log {
        return Ok(());
    }
    let has_log = fs::read_dir(&log).is_ok_and(|mut files| files.next().is_some());
    let (new, old) = (log.display(), link.display());
    match fs::read_link(&link) {
        Ok(current) if current == log && !log.is_dir() => {
            bail!("the log is not in {new}: is its file system mounted? If the log is lost, create that directory and start again")
        }
        Ok(current) if current == log || is_same(&link, &log) => Ok(()),
        // The log's file system has a new mount point.
        Ok(_) if !link.exists() && has_log && Store::is_bootstrapped(dir) => {
            fs::remove_file(&link).with_context(|| format!("remove {old}"))?;
            ensure_symlink(dir, target)
        }
        Ok(current) if has_log => {
            bail!(
                "{old} points to {}, but {new} has a log too: remove the link if the log in {new} is this member's latest",
                current.display()
            )
        }
        // A new member without a log, or an existing member whose log was moved there by hand.
        Err(error) if error.kind() == ErrorKind::NotFound && has_log == Store::is_bootstrapped(dir) => {
            let created = fs::create_dir_all(&log).and_then(|()| fsync_dir(target)).and_then(|()| symlink(&log, &link));
            created.and_then(|()| fsync_dir(dir)).with_context(|| format!("--wal-dir {}", target.display()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound && has_log => {
            bail!("--wal-dir {}: the log in {new} belongs to another member: move it away, or choose another directory", target.display())
        }
        Err(error) if error.kind() == ErrorKind::NotFound => bail!("the log is neither in {new} nor in {old}"),
        current => {
            let now = current.unwrap_or_else(|_| link.clone());
            let first = if has_log { "move away what is there, then " } else { "" };
            bail!("the log is in {}, and not in {new}: {first}move it there, and remove {old} if it is still there", now.display())
        }
    }
}

fn is_same(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    id(one).is_some() && id(one) == id(other)
}

/// Makes a directory's new entries durable.
fn fsync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_member_never_gets_an_empty_log() {
        let root = tempfile::tempdir().unwrap();
        let [data, fast, other] = ["data", "fast", "other"].map(|name| root.path().join(name));
        let refused = |target: &Path| ensure_symlink(&data, target).unwrap_err().to_string();
        fs::create_dir(&data).unwrap();
        ensure_symlink(&data, &data).unwrap();
        assert!(!data.join(WAL_DIR_NAME).exists());
        for _ in 0..2 {
            ensure_symlink(&data, &fast).unwrap();
            fs::write(data.join("raft/1.wal"), "").unwrap();
            fs::write(data.join("store.json"), "").unwrap();
        }
        assert!(fast.join("raft/1.wal").exists());
        assert!(refused(&other).contains("fast/raft, and not in"));
        // It moves to another disk.
        fs::create_dir(&other).unwrap();
        fs::rename(fast.join(WAL_DIR_NAME), other.join(WAL_DIR_NAME)).unwrap();
        assert!(refused(&fast).contains("is its file system mounted?"));
        fs::remove_file(data.join(WAL_DIR_NAME)).unwrap();
        assert!(refused(&fast).contains("neither in"));
        ensure_symlink(&data, &other).unwrap();
        assert!(data.join("raft/1.wal").exists());
    }

    #[test]
    fn a_new_log_is_refused_inside_etcds_member_directory() {
        let from_flag = |wal_dir: &str| from_flag(Path::new("/nowhere"), Some(Path::new(wal_dir))).ok();
        let found = ["/nowhere/member/wal", "/nowhere/member/log", "/nowhere/members"].map(from_flag);
        assert_eq!(found, [Some(None), None, Some(Some("/nowhere/members".into()))]);
    }

    #[test]
    fn the_log_of_another_member_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let [data, fast] = ["data", "fast"].map(|name| root.path().join(name));
        let refused = || ensure_symlink(&data, &fast).unwrap_err().to_string();
        fs::create_dir(&data).unwrap();
        fs::create_dir_all(fast.join(WAL_DIR_NAME)).unwrap();
        fs::write(fast.join("raft/1.wal"), "").unwrap();
        assert!(refused().contains("belongs to another member"));
        assert!(!data.join(WAL_DIR_NAME).is_symlink());
        // A member that was restored from a snapshot already has a log.
        fs::create_dir(data.join(WAL_DIR_NAME)).unwrap();
        fs::write(data.join("store.json"), "").unwrap();
        assert!(refused().contains("move away what is there, then move it there"));
    }

    #[test]
    fn a_copy_does_not_follow_the_link_of_its_original() {
        let root = tempfile::tempdir().unwrap();
        let [data, copy, fast, alias, moved] = ["data", "copy", "fast", "alias", "moved"].map(|name| root.path().join(name));
        fs::create_dir(&data).unwrap();
        link(&data, Some(&fast)).unwrap();
        fs::write(data.join("raft/1.wal"), "").unwrap();
        fs::write(data.join("store.json"), "").unwrap();
        symlink(&fast, &alias).unwrap();
        link(&data, Some(&alias)).unwrap();
        link(&data, None).unwrap();
        fs::rename(&data, &copy).unwrap();
        // While the original exists, even --wal-dir does not override the check.
        fs::create_dir(&data).unwrap();
        symlink(fast.join(WAL_DIR_NAME), data.join(WAL_DIR_NAME)).unwrap();
        assert!(link(&copy, Some(&fast)).unwrap_err().to_string().contains("copy is a copy of"));
        fs::remove_file(data.join(WAL_DIR_NAME)).unwrap();
        assert!(link(&copy, None).unwrap_err().to_string().contains("is a copy or has moved"));
        fs::rename(&fast, &moved).unwrap();
        link(&copy, Some(&moved)).unwrap();
        link(&copy, None).unwrap();
        assert!(copy.join("raft/1.wal").exists());
    }
}
