//! The secret from which the key of each backup is derived.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use tricorn_pki::files::write_private;
use tricorn_pki::sha256_hex;

use crate::text_file;

/// The secret's name in `pki/`, and that of its copy in the data directory.
pub(super) const SECRET_FILE: &str = "backup-secret";
/// The key derivation does not slow down guessing, so a password is not enough.
const MIN_SECRET_BYTES: usize = 32;

/// A backup secret.
#[derive(Clone, PartialEq, Eq)]
pub struct BackupSecret(String);

impl fmt::Debug for BackupSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("BackupSecret(..)")
    }
}

impl BackupSecret {
    /// The secret in `text`, without surrounding white space.
    pub fn parse(text: &str) -> Result<Self> {
        let secret = text.trim();
        if secret.len() < MIN_SECRET_BYTES || secret.contains('\n') {
            bail!("a backup secret is one line of at least {MIN_SECRET_BYTES} characters, as `tricorn backup secret` prints it");
        }
        Ok(Self(secret.to_owned()))
    }

    /// The secret in a file.
    pub fn read(path: &Path) -> Result<Self> {
        let read = || Self::parse(&text_file::read(path)?);
        read().with_context(|| format!("read the backup secret {}", path.display()))
    }

    /// The secret of the cluster that the server in `data_dir` belongs to.
    pub(super) fn of_cluster(data_dir: &Path) -> Result<Self> {
        Self::read(&data_dir.join("pki").join(SECRET_FILE))
    }

    /// The readable secrets in `data_dir`: its cluster's, and the copies that earlier clusters have left.
    pub fn found_in(data_dir: &Path) -> Vec<Self> {
        let entries = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
        let copies = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(SECRET_FILE));
        copies.map(|entry| Self::read(&entry.path())).chain([Self::of_cluster(data_dir)]).flatten().collect()
    }

    /// The secret as text. It must not be logged.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Writes the secret to `path`, readable only by its owner.
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        Ok(write_private(path, &format!("{}\n", self.0))?)
    }

    /// Keeps a copy outside `pki/`, where it stays with the backups when the server is uninstalled. Returns its path if it is new.
    ///
    /// The copy of an earlier cluster is renamed, since that cluster's backups may still be needed.
    pub(super) fn keep_copy(&self, data_dir: &Path) -> Result<Option<PathBuf>> {
        let path = data_dir.join(SECRET_FILE);
        if path.exists() {
            let text = text_file::read(&path).with_context(|| format!("read {}", path.display()))?;
            if Self::parse(&text).is_ok_and(|kept| kept == *self) {
                return Ok(None);
            }
            let earlier = path.with_extension(&sha256_hex(text.as_bytes())[..8]);
            std::fs::rename(&path, &earlier).with_context(|| format!("rename {} to {}", path.display(), earlier.display()))?;
        }
        self.write(&path).map(|()| Some(path))
    }
}

#[cfg(test)]
impl BackupSecret {
    pub(super) fn example(letter: &str) -> Self {
        Self(letter.repeat(MIN_SECRET_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_read_as_editors_save_it() {
        let secret = BackupSecret::example("a");
        assert_eq!(BackupSecret::parse(&format!(" {}\r\n", secret.expose())).unwrap(), secret);
        for text in ["", "password", &format!("{0}\n{0}", secret.expose())] {
            assert!(BackupSecret::parse(text).is_err(), "{text}");
        }
        assert!(!format!("{secret:?}").contains("aaa"));
    }

    #[test]
    fn the_copy_of_an_earlier_cluster_is_kept() {
        let (dir, [old, new]) = (tempfile::tempdir().unwrap(), ["a", "b"].map(BackupSecret::example));
        assert_eq!([&old, &new, &new].map(|secret| secret.keep_copy(dir.path()).unwrap().is_some()), [true, true, false]);
        let found = BackupSecret::found_in(dir.path());
        assert!(found.len() == 2 && found.contains(&old) && found.contains(&new));
    }
}
