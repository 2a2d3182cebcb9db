//! Loads the file of `--encryption-provider-config` and reloads it when it changes, so that keys rotate without a restart.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use tricorn_cluster::backup::ENCRYPTION_CONFIG_FILE;
use tricorn_registry::Encryption;

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A server's encryption at rest, and the file that configures it.
#[derive(Clone, Default)]
pub struct EncryptionFile {
    /// The encryption that the file configures.
    pub encryption: Encryption,
    path: Option<PathBuf>,
    /// The SHA-256 of the content that is in use.
    digest: String,
}

impl EncryptionFile {
    /// Without a file, only the cluster's own key for Secrets applies.
    pub async fn read(path: Option<PathBuf>) -> Result<Self> {
        let mut file = Self { path, ..Self::default() };
        file.reload().await?;
        Ok(file)
    }

    /// Without the flag, uses the file that `tricorn restore` has put into the data directory, if there is one.
    pub(super) async fn default_to_restored(&mut self, data_dir: &Path) -> Result<()> {
        let restored = data_dir.join(ENCRYPTION_CONFIG_FILE);
        if self.path.is_none() && restored.exists() {
            self.path = Some(restored);
            self.reload().await?;
        }
        Ok(())
    }

    /// The file that is in use.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    async fn reload(&mut self) -> Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let failed = || format!("use the encryption configuration {}", path.display());
        let text = tokio::fs::read_to_string(path).await.with_context(failed)?;
        let digest = tricorn_pki::sha256_hex(text.as_bytes());
        if digest == self.digest {
            return Ok(());
        }
        self.encryption.configure(&text).await.map_err(anyhow::Error::msg).with_context(failed)?;
        tracing::info!(file = %path.display(), sha256 = digest, "this encryption configuration is in force");
        self.digest = digest;
        if tokio::fs::metadata(path).await.is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
            tracing::warn!(file = %path.display(), "the encryption configuration is world-readable; restrict it with chmod 600");
        }
        Ok(())
    }

    /// Reloads the file and probes its KMS plugins, forever. An invalid file leaves the configuration unchanged.
    pub async fn watch(mut self) {
        let mut last_error = None;
        while self.path.is_some() {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let error = self.reload().await.err().map(|error| format!("{error:#}"));
            if error.is_some() && error != last_error {
                tracing::error!(error, "failed to reload the file; the last encryption configuration stays in force");
            }
            last_error = error;
            self.encryption.probe().await;
        }
    }
}
