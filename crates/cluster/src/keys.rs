//! The keys that all servers of a cluster share: three certificate authorities, the service account signing key, and the keys for data at rest.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use tricorn_pki::files::{read, read_identity, write_private, write_public};
use tricorn_pki::{Authority, ServiceAccountKey, SymmetricKey};

use crate::protocol::JoinServerResponse;

const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The name is part of the key derivation: another name would give another CA.
const FRONT_PROXY_CA: &str = "tricorn-front-proxy-ca";
const SECRETS_KEY_FILE: &str = "secrets.key";
const BACKUP_SECRET_FILE: &str = "backup-secret";
/// Part of the derivation too.
const BACKUP_SECRET_PURPOSE: &str = "tricorn backup secret";

/// One file in `pki/`.
struct KeyFile {
    name: &'static str,
    contents: String,
    is_private: bool,
}

impl KeyFile {
    fn write(&self, pki: &Path) -> Result<()> {
        let write = if self.is_private { write_private } else { write_public };
        Ok(write(&pki.join(self.name), &self.contents)?)
    }
}

/// The cluster's private keys. Every server has the same ones.
///
/// A rotation replaces them while a server runs, so take them from [`ServerCertificates::keys`](crate::ServerCertificates::keys) at each use.
pub struct ClusterKeys {
    /// Signs servers, nodes and users.
    pub ca: Arc<Authority>,
    /// Signs members and clients of the store.
    pub etcd_ca: Authority,
    /// Signs only the certificate with which servers vouch for users to extension API servers. It is derived from `ca` and never stored,
    /// so servers of any release agree on it.
    pub front_proxy_ca: Authority,
    /// Signs service account tokens.
    pub service_account: Arc<ServiceAccountKey>,
    /// Encrypts Secrets at rest. A cluster created by a release without that has none. A rotation leaves it unchanged.
    pub secrets_key: Option<SymmetricKey>,
    /// Encrypts backups. It is derived from the cluster's first `etcd_ca`, so that upgraded servers agree on it. A rotation leaves it
    /// unchanged.
    pub backup_secret: String,
}

impl ClusterKeys {
    fn new(ca: Authority, etcd_ca: Authority, service_account: ServiceAccountKey) -> Result<Self> {
        let (front_proxy_ca, service_account) = (ca.derive(FRONT_PROXY_CA)?, Arc::new(service_account));
        let backup_secret = etcd_ca.derive_secret(BACKUP_SECRET_PURPOSE)?;
        Ok(Self { front_proxy_ca, ca: Arc::new(ca), etcd_ca, service_account, secrets_key: None, backup_secret })
    }

    /// Generates the keys of a new cluster.
    pub fn create() -> Result<Self> {
        let now = SystemTime::now();
        let authority = |name| Authority::create(name, now, CA_LIFETIME);
        let keys = Self::new(authority("tricorn-ca")?, authority("tricorn-etcd-ca")?, ServiceAccountKey::create()?)?;
        Ok(Self { secrets_key: Some(SymmetricKey::create()), ..keys })
    }

    /// Loads the keys from the directory `pki`. Returns `None` if they were never completely saved.
    pub fn load(pki: &Path) -> Result<Option<Self>> {
        // `save` writes this file last, so the others exist if it does.
        if !pki.join("service-account.key").exists() {
            return Ok(None);
        }
        let authority = |name: &str| -> Result<Authority> {
            let pair = read_identity(pki, name)?;
            Ok(Authority::from_pem(&pair.certificate_pem, &pair.key_pem)?)
        };
        let key = ServiceAccountKey::from_pem(&read(&pki.join("service-account.key"))?)?;
        let keys = Self::new(authority("ca")?, authority("etcd-ca")?, key)?;
        let path = pki.join(SECRETS_KEY_FILE);
        let secrets_key = read_optional(&path)?.map(SymmetricKey::try_from).transpose();
        let secrets_key = secrets_key.with_context(|| format!("{} is damaged: copy it from another server", path.display()))?;
        Ok(Some(keys.with_secrets(secrets_key, read_optional(&pki.join(BACKUP_SECRET_FILE))?)))
    }

    fn with_secrets(self, secrets_key: Option<SymmetricKey>, backup_secret: Option<String>) -> Self {
        Self { secrets_key, backup_secret: backup_secret.unwrap_or(self.backup_secret), ..self }
    }

    /// The keys that another server sent in response to a join request.
    pub fn from_join_response(response: &JoinServerResponse) -> Result<Self> {
        let keys = Self::new(
            Authority::from_pem(&response.ca_crt, &response.ca_key)?,
            Authority::from_pem(&response.etcd_ca_crt, &response.etcd_ca_key)?,
            ServiceAccountKey::from_pem(&response.service_account_key)?,
        )?;
        Ok(keys.with_secrets(response.secrets_key.clone(), response.backup_secret.clone()))
    }

    /// The files from which [`Self::load`] reads these keys, in the order in which they must be written.
    fn files(&self) -> Vec<KeyFile> {
        let private = |name, contents| KeyFile { name, contents, is_private: true };
        let public = |name, contents: &str| KeyFile { name, contents: contents.to_owned(), is_private: false };
        let mut files = Vec::from_iter(self.secrets_key.as_ref().map(|key| private(SECRETS_KEY_FILE, key.to_base64() + "\n")));
        files.extend([
            private(BACKUP_SECRET_FILE, format!("{}\n", self.backup_secret)),
            private("ca.key", self.ca.key_pem()),
            public("ca.crt", self.ca.certificate_pem()),
            private("etcd-ca.key", self.etcd_ca.key_pem()),
            public("etcd-ca.crt", self.etcd_ca.certificate_pem()),
            public("service-account.pub", &self.service_account.public_pem()),
            private("service-account.key", self.service_account.private_pem()),
        ]);
        files
    }

    /// Writes the keys to the directory `pki`, which is created if missing. Private keys get mode 0600.
    pub fn save(&self, pki: &Path) -> Result<()> {
        std::fs::create_dir_all(pki).with_context(|| format!("create {}", pki.display()))?;
        // Left by a failed attempt to create or join another cluster. With it, this server would write what the others cannot read.
        let path = pki.join(SECRETS_KEY_FILE);
        if self.secrets_key.is_none() && path.exists() {
            std::fs::rename(&path, path.with_added_extension("unused")).with_context(|| format!("set aside {}", path.display()))?;
        }
        self.files().iter().try_for_each(|file| file.write(pki))
    }

    /// Writes the files that a data directory of an earlier release lacks.
    pub(crate) fn complete_files(&self, pki: &Path) -> Result<()> {
        self.files().iter().filter(|file| !pki.join(file.name).exists()).try_for_each(|file| file.write(pki))
    }

    /// The certificates (PEM) with which a client verifies the API: `ca`, and during a rotation the other one too.
    pub fn trusted_ca_pem(&self) -> String {
        self.ca.certificate_pem().to_owned()
    }

    /// The CA whose hash goes into new join tokens.
    pub fn join_authority(&self) -> &Authority {
        &self.ca
    }

    /// The hashes of all CAs that this cluster has had. A join token or `server.json` with any of them belongs to this cluster.
    pub fn authority_hashes(&self) -> Vec<String> {
        vec![self.ca.hash()]
    }
}

/// The one line of a file. Returns `None` if the file does not exist.
fn read_optional(path: &Path) -> Result<Option<String>> {
    let text = path.try_exists().with_context(|| format!("read {}", path.display()))?.then(|| read(path)).transpose()?;
    Ok(text.map(|text| text.trim_start_matches('\u{feff}').trim().to_owned()))
}
