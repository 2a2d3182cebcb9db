//! A directory of JSON files that a restarted kubelet reads back.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Values by key. A failure is logged and no more, because it matters only after a restart.
#[derive(Debug, Clone)]
pub(super) struct Checkpoints(pub(super) PathBuf);

impl Checkpoints {
    fn path(&self, key: &str) -> PathBuf {
        self.0.join(format!("{key}.json"))
    }

    pub(super) fn load<T: DeserializeOwned>(&self) -> Vec<(String, T)> {
        let read = |entry: fs::DirEntry| {
            let key = entry.file_name().to_str()?.strip_suffix(".json")?.to_owned();
            let value = fs::read(entry.path()).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
            let warn = |error: &std::io::Error| tracing::warn!(path = %entry.path().display(), %error, "ignoring an unreadable checkpoint");
            Some((key, value.inspect_err(warn).ok()?))
        };
        fs::read_dir(&self.0).into_iter().flatten().flatten().filter_map(read).collect()
    }

    pub(super) fn save(&self, key: &str, value: &impl Serialize) {
        if let Err(error) = self.try_save(key, value) {
            tracing::warn!(path = %self.path(key).display(), %error, "failed to write a checkpoint");
        }
    }

    /// For a caller that must not go on without the checkpoint.
    pub(super) fn try_save(&self, key: &str, value: &impl Serialize) -> Result<(), Box<dyn std::error::Error>> {
        fs::create_dir_all(&self.0)?;
        Ok(tricorn_pki::files::write_private(&self.path(key), &serde_json::to_string(value)?)?)
    }

    pub(super) fn remove(&self, key: &str) {
        let path = self.path(key);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "failed to remove a checkpoint");
        }
    }
}
