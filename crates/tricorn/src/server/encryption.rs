//! The file of `--encryption-provider-config`, followed while the server runs: keys are changed without a restart.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use tricorn_registry::Encryption;

/// How often the file is looked at.
const INTERVAL: Duration = Duration::from_secs(1);

/// A server's encryption, and where it is said.
#[derive(Clone, Default)]
pub struct EncryptionFile {
    /// What goes by the file.
    pub encryption: Encryption,
    path: Option<PathBuf>,
    /// The digest of the text that is in force.
    digest: String,
}

impl EncryptionFile {
    /// Without a file nothing is encrypted.
    pub async fn read(path: Option<PathBuf>) -> Result<Self> {
        let mut file = Self { path, ..Self::default() };
        file.reload().await?;
        Ok(file)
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
            tracing::warn!("every user of this machine can read the keys in {0}: chmod 600 {0}", path.display());
        }
        Ok(())
    }

    /// Follows the file and its KMS plug-ins. A file that has become wrong changes nothing.
    pub async fn follow(mut self) {
        let mut told = None;
        while self.path.is_some() {
            tokio::time::sleep(INTERVAL).await;
            let error = self.reload().await.err().map(|error| format!("{error:#}"));
            if error.is_some() && error != told {
                tracing::error!(error, "the last encryption configuration stays in force");
            }
            told = error;
            self.encryption.probe().await;
        }
    }
}
