//! What a backup holds under its encryption: one gzip stream with the length of the manifest, the manifest as JSON, and a snapshot.

use std::io::{self, Read, Write};
use std::net::IpAddr;

use anyhow::{Context, Result, bail};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use tricorn_store::{SnapshotInfo, inspect};

use super::cipher::{Decryptor, Encryptor, Header};
use super::secret::BackupSecret;
use super::server_files::ServerFiles;

const MAX_MANIFEST_BYTES: u32 = 16 << 20;

/// Everything in a backup but the snapshot.
#[derive(Clone, Serialize, Deserialize)]
pub struct Manifest {
    /// The version of Tricorn that saved it.
    pub version: String,
    /// When, in seconds since 1970.
    pub time: i64,
    /// The server that saved it.
    pub server: String,
    /// The snapshot's revision.
    pub revision: i64,
    /// The API's virtual IP.
    pub vip: Option<IpAddr>,
    pub(super) files: ServerFiles,
}

impl Manifest {
    /// Whether the server had an `--encryption-provider-config`.
    pub fn has_encryption_config(&self) -> bool {
        self.files.has_encryption_config()
    }
}

/// Writes a backup with the chunks of `snapshot`.
pub(super) fn write(
    output: impl Write,
    secret: &BackupSecret,
    manifest: &Manifest,
    snapshot: impl Iterator<Item = io::Result<impl AsRef<[u8]>>>,
) -> Result<()> {
    let json = serde_json::to_vec(manifest)?;
    let length = u32::try_from(json.len()).ok().filter(|length| *length <= MAX_MANIFEST_BYTES).context("pki/ is too large to back up")?;
    let mut plain = GzEncoder::new(Encryptor::new(output, secret)?, Compression::fast());
    plain.write_all(&length.to_be_bytes())?;
    plain.write_all(&json)?;
    for chunk in snapshot {
        plain.write_all(chunk.context("read the store")?.as_ref())?;
    }
    Ok(plain.finish()?.finish()?)
}

/// A backup that has been read up to its snapshot.
pub struct Backup {
    /// Its manifest.
    pub manifest: Manifest,
    pub(super) secret: BackupSecret,
    /// Unlike a plain `GzDecoder`, this reads to the end of the file, and so has the last chunk authenticated.
    pub(super) snapshot: MultiGzDecoder<Decryptor<Box<dyn Read + Send>>>,
}

impl Backup {
    /// Opens a backup with whichever of `secrets` fits. Blocks.
    pub fn open(mut source: Box<dyn Read + Send>, secrets: &[BackupSecret]) -> Result<Self> {
        let header = Header::read(&mut source)?;
        let Some(secret) = header.find_secret(secrets) else {
            bail!("the backup secret is wrong: use the one that `tricorn backup secret` printed for the cluster that saved this backup");
        };
        let mut plain = MultiGzDecoder::new(Decryptor::new(source, header, secret)?);
        let (mut length, mut json) = ([0; 4], Vec::new());
        plain.read_exact(&mut length)?;
        plain.by_ref().take(u32::from_be_bytes(length).min(MAX_MANIFEST_BYTES).into()).read_to_end(&mut json)?;
        Ok(Self { manifest: serde_json::from_slice(&json).context("read the manifest")?, secret: secret.clone(), snapshot: plain })
    }

    /// Reads the rest, and checks the encryption and the snapshot's checksum. Blocks.
    pub fn verify(self) -> Result<SnapshotInfo> {
        Ok(inspect(self.snapshot)?)
    }
}
