//! The log in a directory of its own, on another disk perhaps.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use tricorn_store::Store;

/// What the store calls the log's directory.
const NAME: &str = "raft";
/// Says where the data directory was when the link was last asked for.
const PLACE: &str = "raft.of";

/// Where `--wal-dir` has the log lie, unless that is only etcd's usual place spelled out. `dir` is absolute, and so is the answer.
pub fn named(dir: &Path, wal_dir: Option<&Path>) -> Result<Option<PathBuf>> {
    let wal_dir = wal_dir.map(std::path::absolute).transpose()?.filter(|wal_dir| *wal_dir != dir.join("member/wal"));
    // A member that has its log there already goes on.
    if let Some(inside) = wal_dir.as_ref().filter(|wal_dir| wal_dir.starts_with(dir.join("member")) && !Store::has_begun(dir)) {
        bail!("--wal-dir {}: `member` is etcd's, and is put aside or kept from it here: move the log out of it", inside.display());
    }
    Ok(wal_dir)
}

/// Has the log lie `elsewhere`, or where it did. A copy of a data directory has the link too, and would write into the log of the original.
pub fn place(dir: &Path, elsewhere: Option<&Path>) -> Result<()> {
    let here = dir.canonicalize().with_context(|| format!("find {}", dir.display()))?.display().to_string();
    let noted = fs::read_to_string(dir.join(PLACE)).ok();
    let log = elsewhere.unwrap_or(dir).join(NAME);
    let leads_there_too = |other: &&Path| !is_same(other, dir) && other.join(NAME).is_symlink() && is_same(&other.join(NAME), &log);
    if let Some(original) = noted.as_deref().map(Path::new).filter(leads_there_too) {
        bail!(
            "{here} is a copy of {0}, whose log is in {1}: copy that too, remove {here}/{NAME} and name the copy with --wal-dir. If the member has moved \
             here for good, remove the link {0}/{NAME}",
            original.display(),
            log.canonicalize().unwrap_or(log).display()
        );
    }
    match (elsewhere, fs::read_link(dir.join(NAME))) {
        (Some(elsewhere), _) => lead(dir, elsewhere)?,
        (None, Ok(log)) if noted.as_ref().is_some_and(|noted| *noted != here) => {
            bail!("{here} is a copy or has moved, and its log is in {}: say with --wal-dir where its own log is", log.display())
        }
        (None, _) => return Ok(()),
    }
    if noted.as_ref() != Some(&here) {
        tricorn_pki::files::write_public(&dir.join(PLACE), &here)?;
    }
    Ok(())
}

/// Has the log of the data directory `dir` lie in `elsewhere`. The link that leads there also counts when nobody says so any more. Both paths
/// are absolute.
///
/// A member that went on with an empty log, or with another one's, would have forgotten what it has promised to the others: only one that
/// begins gets a new log.
fn lead(dir: &Path, elsewhere: &Path) -> Result<()> {
    let (link, log) = (dir.join(NAME), elsewhere.join(NAME));
    if link == log {
        return Ok(());
    }
    let is_there = fs::read_dir(&log).is_ok_and(|mut files| files.next().is_some());
    let (new, old) = (log.display(), link.display());
    match fs::read_link(&link) {
        Ok(known) if known == log && !log.is_dir() => {
            bail!("the log is not in {new}: is its file system mounted? If it is gone for good, make that directory, and start again")
        }
        Ok(known) if known == log || is_same(&link, &log) => Ok(()),
        // Its file system is mounted at another place now.
        Ok(_) if !link.exists() && is_there && Store::has_begun(dir) => {
            fs::remove_file(&link).with_context(|| format!("remove {old}"))?;
            lead(dir, elsewhere)
        }
        Ok(known) if is_there => {
            bail!(
                "{old} leads to {}, and {new} has a log too: remove that link, if the one in {new} is this member's newest",
                known.display()
            )
        }
        // That of a member that has begun was moved there by somebody.
        Err(error) if error.kind() == ErrorKind::NotFound && is_there == Store::has_begun(dir) => {
            let made = fs::create_dir_all(&log).and_then(|()| sync(elsewhere)).and_then(|()| symlink(&log, &link));
            made.and_then(|()| sync(dir)).with_context(|| format!("--wal-dir {}", elsewhere.display()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound && is_there => {
            bail!("--wal-dir {}: the log in {new} is of another member: move it away, or choose another directory", elsewhere.display())
        }
        Err(error) if error.kind() == ErrorKind::NotFound => bail!("the log is neither in {new} nor in {old}"),
        known => {
            let now = known.unwrap_or_else(|_| link.clone());
            let first = if is_there { "move away what is there, then " } else { "" };
            bail!("the log is in {}, and not in {new}: {first}move it there, and remove {old} if it is still there", now.display())
        }
    }
}

fn is_same(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|about| (about.dev(), about.ino()));
    id(one).is_some() && id(one) == id(other)
}

/// Makes what was made in a directory survive a crash.
fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_log_is_where_it_was_said_to_be_or_not_begun_anew() {
        let root = tempfile::tempdir().unwrap();
        let [data, fast, other] = ["data", "fast", "other"].map(|name| root.path().join(name));
        let refused = |elsewhere: &Path| lead(&data, elsewhere).unwrap_err().to_string();
        fs::create_dir(&data).unwrap();
        lead(&data, &data).unwrap();
        assert!(!data.join(NAME).exists());
        for _ in 0..2 {
            lead(&data, &fast).unwrap();
            fs::write(data.join("raft/1.wal"), "").unwrap();
            fs::write(data.join("store.json"), "").unwrap();
        }
        assert!(fast.join("raft/1.wal").exists());
        assert!(refused(&other).contains("fast/raft, and not in"));
        // It moves to another disk.
        fs::create_dir(&other).unwrap();
        fs::rename(fast.join(NAME), other.join(NAME)).unwrap();
        assert!(refused(&fast).contains("is its file system mounted?"));
        fs::remove_file(data.join(NAME)).unwrap();
        assert!(refused(&fast).contains("neither in"));
        lead(&data, &other).unwrap();
        assert!(data.join("raft/1.wal").exists());
    }

    #[test]
    fn no_log_is_begun_where_etcd_would_remove_it() {
        let named = |wal_dir: &str| named(Path::new("/nowhere"), Some(Path::new(wal_dir))).ok();
        let found = ["/nowhere/member/wal", "/nowhere/member/log", "/nowhere/members"].map(named);
        assert_eq!(found, [Some(None), None, Some(Some("/nowhere/members".into()))]);
    }

    #[test]
    fn nobody_goes_on_with_the_log_of_another() {
        let root = tempfile::tempdir().unwrap();
        let [data, fast] = ["data", "fast"].map(|name| root.path().join(name));
        let refused = || lead(&data, &fast).unwrap_err().to_string();
        fs::create_dir(&data).unwrap();
        fs::create_dir_all(fast.join(NAME)).unwrap();
        fs::write(fast.join("raft/1.wal"), "").unwrap();
        assert!(refused().contains("is of another member"));
        assert!(!data.join(NAME).is_symlink());
        // One that was restored from a snapshot has a log already.
        fs::create_dir(data.join(NAME)).unwrap();
        fs::write(data.join("store.json"), "").unwrap();
        assert!(refused().contains("move away what is there, then move it there"));
    }

    #[test]
    fn a_copy_does_not_follow_the_link_of_its_original() {
        let root = tempfile::tempdir().unwrap();
        let [data, copy, fast, alias, moved] = ["data", "copy", "fast", "alias", "moved"].map(|name| root.path().join(name));
        fs::create_dir(&data).unwrap();
        place(&data, Some(&fast)).unwrap();
        fs::write(data.join("raft/1.wal"), "").unwrap();
        fs::write(data.join("store.json"), "").unwrap();
        symlink(&fast, &alias).unwrap();
        place(&data, Some(&alias)).unwrap();
        place(&data, None).unwrap();
        fs::rename(&data, &copy).unwrap();
        // While the original is there, not even if it is told to.
        fs::create_dir(&data).unwrap();
        symlink(fast.join(NAME), data.join(NAME)).unwrap();
        assert!(place(&copy, Some(&fast)).unwrap_err().to_string().contains("copy is a copy of"));
        fs::remove_file(data.join(NAME)).unwrap();
        assert!(place(&copy, None).unwrap_err().to_string().contains("is a copy or has moved"));
        fs::rename(&fast, &moved).unwrap();
        place(&copy, Some(&moved)).unwrap();
        place(&copy, None).unwrap();
        assert!(copy.join("raft/1.wal").exists());
    }
}
