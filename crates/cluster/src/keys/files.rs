//! The cluster's keys in a server's `pki/`.
//!
//! A rotation changes several keys at once, which separate files cannot do atomically. So from its first rotation on a server reads only
//! `keys.json`, and the files of the single keys are copies for other programs.

use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tricorn_pki::SymmetricKey;
use tricorn_pki::files::{read, write_private, write_public};

use super::ClusterKeys;
use crate::protocol::{KeySetPem, RotatedKeysPem};

const SECRETS_KEY_FILE: &str = "secrets.key";
const BACKUP_SECRET_FILE: &str = "backup-secret";
const ROTATED_FILE: &str = "keys.json";
/// Written last, so the others exist if it does.
const SERVICE_ACCOUNT_FILE: &str = "service-account.key";

#[derive(Serialize, Deserialize)]
struct RotatedFile {
    signing: KeySetPem,
    #[serde(flatten)]
    rotated: RotatedKeysPem,
}

struct KeyFile {
    name: &'static str,
    contents: String,
    is_private: bool,
}

impl KeyFile {
    fn private(name: &'static str, contents: String) -> Self {
        Self { name, contents, is_private: true }
    }

    fn public(name: &'static str, contents: String) -> Self {
        Self { name, contents, is_private: false }
    }

    fn write(&self, pki: &Path) -> Result<()> {
        let write = if self.is_private { write_private } else { write_public };
        Ok(write(&pki.join(self.name), &self.contents)?)
    }
}

impl ClusterKeys {
    /// Loads the keys from the directory `pki`. Returns `None` if they were never completely saved.
    pub fn load(pki: &Path) -> Result<Option<Self>> {
        if !pki.join(SERVICE_ACCOUNT_FILE).exists() {
            return Ok(None);
        }
        let damaged = |name| format!("{} is damaged: copy it from another server", pki.join(name).display());
        let secrets_key = read_optional(&pki.join(SECRETS_KEY_FILE))?.map(SymmetricKey::try_from).transpose();
        let secrets_key = secrets_key.with_context(|| damaged(SECRETS_KEY_FILE))?;
        let backup_secret = read_optional(&pki.join(BACKUP_SECRET_FILE))?;
        if let Some(text) = read_optional(&pki.join(ROTATED_FILE))? {
            // serde's message could quote a key.
            let file: RotatedFile = serde_json::from_str(&text).ok().with_context(|| damaged(ROTATED_FILE))?;
            return Self::from_pem(&file.signing, Some(&file.rotated), secrets_key, backup_secret).map(Some);
        }
        let file = |name: &str| read(&pki.join(name));
        let signing = KeySetPem {
            ca_crt: file("ca.crt")?,
            ca_key: file("ca.key")?,
            etcd_ca_crt: file("etcd-ca.crt")?,
            etcd_ca_key: file("etcd-ca.key")?,
            service_account_key: file(SERVICE_ACCOUNT_FILE)?,
            ca_cross_crt: String::new(),
            front_proxy_cross_crt: String::new(),
        };
        Self::from_pem(&signing, None, secrets_key, backup_secret).map(Some)
    }

    /// Writes the keys to the directory `pki`, which is created if missing. Private keys get mode 0600.
    pub fn save(&self, pki: &Path) -> Result<()> {
        std::fs::create_dir_all(pki).with_context(|| format!("create {}", pki.display()))?;
        let files: Vec<KeyFile> = self.permanent_files().into_iter().chain(self.signing_files()?).collect();
        // Left by a failed attempt to create or join another cluster. `load` would take them for this cluster's.
        for name in [SECRETS_KEY_FILE, ROTATED_FILE] {
            let path = pki.join(name);
            if path.exists() && files.iter().all(|file| file.name != name) {
                std::fs::rename(&path, path.with_added_extension("unused")).with_context(|| format!("set aside {}", path.display()))?;
            }
        }
        files.iter().try_for_each(|file| file.write(pki))
    }

    /// Writes the files that a data directory of an earlier release lacks, and those that a rotation has changed.
    pub(crate) fn update_files(&self, pki: &Path) -> Result<()> {
        let missing = self.permanent_files().into_iter().filter(|file| !pki.join(file.name).exists());
        let is_outdated = |file: &KeyFile| self.rotation.is_some() && read(&pki.join(file.name)).ok().as_ref() != Some(&file.contents);
        missing.chain(self.signing_files()?.into_iter().filter(is_outdated)).try_for_each(|file| file.write(pki))
    }

    /// The files that no rotation changes.
    fn permanent_files(&self) -> Vec<KeyFile> {
        let secrets_key = self.secrets_key.as_ref().map(|key| KeyFile::private(SECRETS_KEY_FILE, key.to_base64() + "\n"));
        secrets_key.into_iter().chain([KeyFile::private(BACKUP_SECRET_FILE, format!("{}\n", self.backup_secret))]).collect()
    }

    /// The other files, in the order in which they must be written.
    fn signing_files(&self) -> Result<Vec<KeyFile>> {
        let rotated = self.rotated_pem().map(|rotated| serde_json::to_string_pretty(&RotatedFile { signing: self.to_pem(), rotated }));
        let mut files = Vec::from_iter(rotated.transpose()?.map(|json| KeyFile::private(ROTATED_FILE, json + "\n")));
        files.extend([
            KeyFile::private("ca.key", self.ca.key_pem()),
            KeyFile::public("ca.crt", self.trusted_ca_pem()),
            KeyFile::private("etcd-ca.key", self.etcd_ca.key_pem()),
            KeyFile::public("etcd-ca.crt", self.trusted_pem(|keys| &keys.etcd_ca)),
            KeyFile::public("service-account.pub", self.service_account.public_pem()),
            KeyFile::private(SERVICE_ACCOUNT_FILE, self.service_account.private_pem()),
        ]);
        Ok(files)
    }
}

/// The text of a file without the white space around it. Returns `None` if the file does not exist.
fn read_optional(path: &Path) -> Result<Option<String>> {
    let text = path.try_exists().with_context(|| format!("read {}", path.display()))?.then(|| read(path)).transpose()?;
    Ok(text.map(|text| text.trim_start_matches('\u{feff}').trim().to_owned()))
}
