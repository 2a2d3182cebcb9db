//! The audit log backend: one JSON event per line of a file.

use super::backend::{AuditMode, Sink};
use super::rotated_file::{RotatedFile, Rotation};
use bytes::Bytes;
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The settings of the audit log file.
#[derive(Clone, Debug)]
pub struct AuditLog {
    /// `-` is standard output.
    pub path: PathBuf,
    /// Whether requests wait for it.
    pub mode: AuditMode,
    /// When the file is rotated.
    pub rotation: Rotation,
}

pub(super) struct Log(Arc<Mutex<RotatedFile>>);

impl Log {
    pub(super) fn open(config: AuditLog) -> io::Result<Self> {
        RotatedFile::open(config.path, config.rotation).map(|file| Self(Arc::new(Mutex::new(file))))
    }
}

impl Sink for Log {
    const NAME: &'static str = "log";
    const BATCH_DELAY: Duration = Duration::from_millis(100);

    async fn write_batch(&mut self, events: Vec<Bytes>) -> Result<(), String> {
        let file = self.0.clone();
        let write = move || {
            let lines = events.iter().flat_map(|event| [&event[..], b"\n"]).collect::<Vec<_>>().concat();
            file.lock().append(&lines).map_err(|error| error.to_string())
        };
        tokio::task::spawn_blocking(write).await.map_err(|error| error.to_string())?
    }
}
