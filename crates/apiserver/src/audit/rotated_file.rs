//! A log file with size-based rotation. Backups are named as kube-apiserver and etcd name them: `audit-2026-01-02T03-04-05.678.log`.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tricorn_meta::Timestamp;

/// When a file is rotated, and which backups are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rotation {
    /// The file is rotated before it would exceed this size. 0 disables rotation.
    pub max_bytes: u64,
    /// How many backups are kept. 0 keeps all.
    pub max_backups: usize,
    /// How long backups are kept. Zero keeps them forever.
    pub max_age: Duration,
}

impl Rotation {
    /// Takes the units of the command-line flags: MiB and days.
    pub fn new(max_size: u32, max_backups: usize, max_days: u32) -> Self {
        Self { max_bytes: u64::from(max_size) << 20, max_backups, max_age: Duration::from_secs(u64::from(max_days) * 24 * 60 * 60) }
    }
}

/// A file that rotates itself. It never logs, since it may be the log.
pub struct RotatedFile {
    path: PathBuf,
    rotation: Rotation,
    file: Option<File>,
}

impl RotatedFile {
    /// Opens the file at once, so that a bad path fails early. `-` is standard output.
    pub fn open(path: PathBuf, rotation: Rotation) -> io::Result<Self> {
        let mut file = Self { path, rotation, file: None };
        file.append_at(&[], SystemTime::now().into()).map(|()| file)
    }

    /// Appends whole lines.
    pub fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        self.append_at(lines, SystemTime::now().into())
            .map_err(|error| io::Error::new(error.kind(), format!("failed to write {}: {error}", self.path.display())))
    }

    fn append_at(&mut self, lines: &[u8], now: Timestamp) -> io::Result<()> {
        let (path, Rotation { max_bytes, .. }) = (&self.path, &self.rotation);
        if path == Path::new("-") {
            return io::stdout().lock().write_all(lines);
        }
        // Another program, such as logrotate, may have moved or removed the file.
        let on_disk = fs::metadata(path).ok();
        let is_current = |file: &File| file.metadata().ok().zip(on_disk.as_ref()).is_some_and(|(own, on_disk)| own.ino() == on_disk.ino());
        let (mut file, mut length) = (self.file.take().filter(is_current), on_disk.as_ref().map_or(0, Metadata::len));
        if *max_bytes > 0 && length > 0 && length + lines.len() as u64 > *max_bytes {
            self.rotate(now)?;
            (file, length) = (Some(open_like(path, on_disk)?), 0);
        }
        let mut file = file.map_or_else(|| open(path), Ok)?;
        // Truncate after a failed write: a partial line would corrupt the next one too.
        file.write_all(lines).inspect_err(|_| drop(file.set_len(length)))?;
        self.file = Some(file);
        Ok(())
    }

    /// The parts of a backup's name before and after the timestamp.
    fn backup_affixes(&self) -> (String, String) {
        let path = &self.path;
        let extension = path.extension().map(|extension| format!(".{}", extension.to_string_lossy()));
        (format!("{}-", path.file_stem().unwrap_or_default().to_string_lossy()), extension.unwrap_or_default())
    }

    fn rotate(&self, now: Timestamp) -> io::Result<()> {
        let ((prefix, suffix), path, Rotation { max_backups, max_age, .. }) = (self.backup_affixes(), &self.path, &self.rotation);
        let time = |millis| Timestamp::from_millis(millis).rfc3339_micro().replace(':', "-").chars().take(23).collect::<String>();
        let named = |millis| path.with_file_name(format!("{prefix}{}{suffix}", time(millis)));
        let free = (now.millis()..).map(named).find(|name| !name.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
        fs::rename(path, &free)?;
        let time_of = |name: &str| {
            let (day, time) = name.strip_prefix(&prefix)?.strip_suffix(&suffix)?.split_once('T')?;
            Timestamp::parse(&format!("{day}T{}Z", time.replace('-', ":")))
        };
        let all = fs::read_dir(parent_dir(path))?.flatten();
        let mut backups: Vec<_> = all.filter_map(|entry| Some((time_of(entry.file_name().to_str()?)?, entry.path()))).collect();
        backups.sort();
        for (newer, (time, backup)) in backups.iter().rev().enumerate() {
            let is_old = !max_age.is_zero() && u64::try_from(now.seconds_since(*time)).is_ok_and(|age| age > max_age.as_secs());
            if (is_old || (*max_backups > 0 && newer >= *max_backups))
                && let Err(error) = fs::remove_file(backup)
            {
                let _ignored = writeln!(io::stderr(), "tricorn: failed to remove the old log {}: {error}", backup.display());
            }
        }
        Ok(())
    }
}

fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|parent_dir| !parent_dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Creates the file with mode 0600, because events may contain Secrets.
fn open(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(parent_dir(path))?;
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

/// Creates the file with the owner, group and mode of the `previous` one.
fn open_like(path: &Path, previous: Option<Metadata>) -> io::Result<File> {
    let file = open(path)?;
    // Copy the mode only if the ownership could be copied. With another group it would grant access to other users.
    if let Some(previous) = previous.filter(|previous| fchown(&file, Some(previous.uid()), Some(previous.gid())).is_ok()) {
        file.set_permissions(previous.permissions())?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const DAY: i64 = 86_400;

    /// Writes a four-byte line on each of `days`, with two lines to a file, and returns the files that remain.
    fn left(max_backups: usize, max_days: u64, days: &[i64]) -> Vec<(String, String)> {
        let dir = tempfile::tempdir().unwrap();
        let (path, max_age) = (dir.path().join("logs/audit.log"), Duration::from_secs(max_days * 86_400));
        let mut writer = RotatedFile::open(path.clone(), Rotation { max_bytes: 8, max_backups, max_age }).unwrap();
        for (number, day) in days.iter().enumerate() {
            writer.append_at(format!("{number:03}\n").as_bytes(), Timestamp::from_seconds(day * DAY)).unwrap();
            fs::write(path.with_file_name("audit-notes.log"), "").unwrap();
        }
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        fs::remove_file(path.with_file_name("audit-notes.log")).unwrap();
        let read =
            |entry: fs::DirEntry| (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap().replace('\n', " "));
        let mut left: Vec<_> = fs::read_dir(parent_dir(&path)).unwrap().flatten().map(read).collect();
        left.sort();
        left
    }

    #[test]
    fn full_files_are_rotated_and_old_backups_removed() {
        let all = [
            ("audit-1970-01-02T00-00-00.000.log", "000 001 "),
            ("audit-1970-01-06T00-00-00.000.log", "002 003 "),
            ("audit-1970-01-06T00-00-00.001.log", "004 005 "),
            ("audit.log", "006 "),
        ]
        .map(|(name, text)| (name.to_owned(), text.to_owned()));
        for (max_backups, max_days, gone) in [(0, 0, 0), (1, 0, 2), (0, 4, 0), (0, 3, 1)] {
            assert_eq!(left(max_backups, max_days, &[0, 0, 1, 1, 5, 5, 5]), all[gone..], "{max_backups} {max_days}");
        }
    }

    #[test]
    fn rotation_preserves_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        let mut log = RotatedFile::open(path.clone(), Rotation { max_bytes: 2, ..Rotation::default() }).unwrap();
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o640)).unwrap();
        [b"1\n", b"2\n"].iter().for_each(|line| log.append(*line).unwrap());
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), fs::metadata(&path).unwrap().mode() & 0o777), ("2\n", 0o640));
    }

    #[test]
    fn a_moved_file_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let mut log = RotatedFile::open(path.clone(), Rotation::default()).unwrap();
        fs::rename(&path, dir.path().join("rotated")).unwrap();
        log.append(b"new\n").unwrap();
        assert_eq!(fs::read_to_string(path).unwrap(), "new\n");
    }
}
