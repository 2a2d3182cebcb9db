//! A directory of JSON files that a restarted kubelet reads back.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Values by key. A failure is logged and no more, because it matters only after a restart.
#[derive(Debug)]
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
        let path = self.path(key);
        let write = || -> Result<(), Box<dyn std::error::Error>> {
            fs::create_dir_all(&self.0)?;
            Ok(tricorn_pki::files::write_private(&path, &serde_json::to_string(value)?)?)
        };
        if let Err(error) = write() {
            tracing::warn!(path = %path.display(), %error, "failed to write a checkpoint");
        }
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
