//! The files that a server needs beside its store: `server.json`, `pki/` and the encryption configuration.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path};

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::keys::ClusterKeys;
use crate::server_file::ServerFile;

/// Where in the data directory a restore puts the file of `--encryption-provider-config`.
pub const ENCRYPTION_CONFIG_FILE: &str = "encryption-config.yaml";
/// The entries of a data directory that a backup has.
pub(super) const SERVER_ENTRIES: [&str; 3] = ["server.json", "pki", ENCRYPTION_CONFIG_FILE];
/// Keys and configurations are far smaller, and all are held in memory.
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredFile {
    /// Whether other users may read it.
    public: bool,
    base64: String,
}

/// The files by their path in the data directory.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerFiles(BTreeMap<String, StoredFile>);

impl ServerFiles {
    /// Reads them from a data directory. All of `pki/` is taken, so that no list of keys can be out of date.
    pub(super) fn read(data_dir: &Path, encryption_config: Option<&Path>) -> Result<Self> {
        let mut files = Self::default();
        files.add("server.json", &data_dir.join("server.json"))?;
        files.add("pki", &data_dir.join("pki"))?;
        encryption_config.map_or(Ok(()), |path| files.add(ENCRYPTION_CONFIG_FILE, path))?;
        Ok(files)
    }

    fn add(&mut self, name: &str, path: &Path) -> Result<()> {
        let failed = || format!("read {}", path.display());
        let metadata = std::fs::metadata(path).with_context(failed)?;
        if metadata.is_dir() {
            for entry in std::fs::read_dir(path).with_context(failed)? {
                let entry = entry.with_context(failed)?;
                let child = entry.file_name().to_string_lossy().into_owned();
                // The temporary file of an atomic write.
                if !child.contains(".tmp") {
                    self.add(&format!("{name}/{child}"), &entry.path())?;
                }
            }
            return Ok(());
        }
        if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
            bail!("{} is not a regular file of at most {MAX_FILE_BYTES} bytes: move it elsewhere", path.display());
        }
        let public = metadata.permissions().mode() & 0o004 != 0 && name != ENCRYPTION_CONFIG_FILE;
        self.0.insert(name.to_owned(), StoredFile { public, base64: STANDARD.encode(std::fs::read(path).with_context(failed)?) });
        Ok(())
    }

    pub(super) fn has_encryption_config(&self) -> bool {
        self.0.contains_key(ENCRYPTION_CONFIG_FILE)
    }

    /// Writes them durably into an empty directory.
    pub(super) fn write(&self, dir: &Path) -> Result<()> {
        for (name, stored) in &self.0 {
            let is_inside = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
            if !is_inside || !SERVER_ENTRIES.iter().any(|entry| Path::new(name).starts_with(entry)) {
                bail!("the backup has the unknown file {name:?}: use the version of Tricorn that saved it");
            }
            let path = dir.join(name);
            let write = || -> Result<()> {
                let (parent, mode) = (path.parent().unwrap_or(dir), if stored.public { 0o644 } else { 0o600 });
                std::fs::create_dir_all(parent)?;
                let mut file = std::fs::File::options().write(true).create_new(true).mode(mode).open(&path)?;
                file.write_all(&STANDARD.decode(&stored.base64)?)?;
                file.sync_all()?;
                Ok(std::fs::File::open(parent)?.sync_all()?)
            };
            write().with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }
}

/// The keys in `dir`. Fails unless they are those of the cluster that `server` belongs to.
pub(super) fn check_keys(dir: &Path, server: &ServerFile) -> Result<ClusterKeys> {
    let pki = dir.join("pki");
    let missing = || format!("{} lacks the cluster's keys: put back the pki/ that was saved with server.json", pki.display());
    let keys = ClusterKeys::load(&pki)?.with_context(missing)?;
    keys.check_server_file(server, dir)?;
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_keep_their_content_and_privacy() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::fs::create_dir_all(from.path().join("pki/next")).unwrap();
        for (name, mode) in [("server.json", 0o644), ("pki/next/ca.key", 0o600), ("pki/ca.key.tmp7", 0o600), ("mine.yaml", 0o644)] {
            std::fs::write(from.path().join(name), name).unwrap();
            std::fs::set_permissions(from.path().join(name), PermissionsExt::from_mode(mode)).unwrap();
        }
        let files = ServerFiles::read(from.path(), Some(&from.path().join("mine.yaml"))).unwrap();
        assert_eq!(files.0.keys().collect::<Vec<_>>(), [ENCRYPTION_CONFIG_FILE, "pki/next/ca.key", "server.json"]);
        files.write(to.path()).unwrap();
        for (name, text) in [("pki/next/ca.key", "pki/next/ca.key"), (ENCRYPTION_CONFIG_FILE, "mine.yaml")] {
            let path = to.path().join(name);
            assert_eq!((std::fs::read_to_string(&path).unwrap().as_str(), path.metadata().unwrap().permissions().mode() & 0o77), (text, 0));
        }
    }

    #[test]
    fn only_the_files_of_a_server_are_written() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("inner");
        for name in ["pki/../../outside", dir.path().join("outside").to_str().unwrap(), "kubeconfig"] {
            let files = ServerFiles([(name.to_owned(), StoredFile { public: false, base64: String::new() })].into());
            assert!(files.write(&inner).unwrap_err().to_string().contains("unknown file"), "{name}");
        }
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
    }
}
