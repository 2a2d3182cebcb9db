//! The keys that all servers of a cluster share, and what each phase of a rotation makes of them.

mod files;
mod set;
#[cfg(test)]
mod tests;

use std::ops::Deref;
use std::path::Path;
use std::time::SystemTime;

use anyhow::Result;
use tricorn_pki::{Authority, SymmetricKey};

use crate::protocol::{FormerKeys, JoinServerResponse, KeySetPem, RotatedKeysPem, Rotation, RotationPhase};
use crate::server_file::ServerFile;
pub use set::KeySet;

/// Part of the derivation: other words would give another secret.
const BACKUP_SECRET_PURPOSE: &str = "tricorn backup secret";

/// The cluster's private keys. Every server has the same ones. Dereferences to those that sign.
///
/// A rotation replaces them while a server runs, so take them from [`ServerCertificates::keys`](crate::ServerCertificates::keys) at each use.
#[derive(Clone)]
pub struct ClusterKeys {
    signing: KeySet,
    /// During a rotation, the keys that are trusted and do not sign.
    pub(crate) other: Option<KeySet>,
    /// The state of the latest rotation that these keys reflect.
    pub rotation: Option<Rotation>,
    /// The keys that have been replaced.
    pub former: FormerKeys,
    /// Encrypts Secrets at rest. A cluster created by a release without that has none. A rotation leaves it unchanged.
    pub secrets_key: Option<SymmetricKey>,
    /// Encrypts backups. It is derived from the cluster's first `etcd_ca`, so that upgraded servers agree on it. A rotation leaves it
    /// unchanged.
    pub backup_secret: String,
}

impl Deref for ClusterKeys {
    type Target = KeySet;

    fn deref(&self) -> &KeySet {
        &self.signing
    }
}

impl ClusterKeys {
    /// Generates the keys of a new cluster.
    pub fn create() -> Result<Self> {
        Self::from_pem(&KeySet::create("", SystemTime::now())?.to_pem(), None, Some(SymmetricKey::create()), None)
    }

    /// The keys that another server sent in response to a join request.
    pub fn from_join_response(response: &JoinServerResponse) -> Result<Self> {
        Self::from_pem(&response.signing, response.rotated.as_ref(), response.secrets_key.clone(), response.backup_secret.clone())
    }

    fn from_pem(
        signing: &KeySetPem,
        rotated: Option<&RotatedKeysPem>,
        secrets_key: Option<SymmetricKey>,
        backup_secret: Option<String>,
    ) -> Result<Self> {
        let signing = KeySet::from_pem(signing)?;
        Ok(Self {
            other: rotated.and_then(|rotated| rotated.other.as_ref()).map(KeySet::from_pem).transpose()?,
            rotation: rotated.map(|rotated| rotated.rotation.clone()),
            former: rotated.map(|rotated| rotated.former.clone()).unwrap_or_default(),
            secrets_key,
            backup_secret: backup_secret.map_or_else(|| signing.etcd_ca.derive_secret(BACKUP_SECRET_PURPOSE), Ok)?,
            signing,
        })
    }

    /// `None` if the cluster has never begun a rotation.
    pub(crate) fn rotated_pem(&self) -> Option<RotatedKeysPem> {
        let rotation = self.rotation.clone()?;
        Some(RotatedKeysPem { rotation, other: self.other.as_ref().map(KeySet::to_pem), former: self.former.clone() })
    }

    /// The keys that a server has in this state of a rotation. `None` if that needs keys that are neither here nor in `received`.
    pub(crate) fn at(&self, rotation: &Rotation, received: Option<&KeySet>) -> Option<Self> {
        let known = [Some(&self.signing), self.other.as_ref(), received];
        let find = |digest: &String| known.into_iter().flatten().find(|keys| keys.digest() == *digest).cloned();
        let (old, new) = (find(&rotation.old_keys), find(rotation.new_keys.as_ref()?)?);
        let (signing, other) = match rotation.phase {
            RotationPhase::Trust => (old?, Some(new)),
            RotationPhase::Sign | RotationPhase::Renew => (new, Some(old?)),
            RotationPhase::Finished => (new, None),
        };
        let mut former = self.former.clone();
        former.authorities.extend(Some(self.ca.hash()).filter(|hash| *hash != signing.ca.hash()));
        former.token_keys.extend(Some(self.service_account.id()).filter(|id| *id != signing.service_account.id()));
        Some(Self { signing, other, rotation: Some(rotation.clone()), former, ..self.clone() })
    }

    /// The certificates (PEM) of one kind of CA that are trusted, the signing one first.
    pub(crate) fn trusted_pem(&self, kind: impl Fn(&KeySet) -> &Authority) -> String {
        let signing = kind(&self.signing);
        match self.other.as_ref().map(&kind).filter(|other| other.hash() != signing.hash()) {
            Some(other) => format!("{}\n{}", signing.certificate_pem().trim_end(), other.certificate_pem()),
            None => signing.certificate_pem().to_owned(),
        }
    }

    /// The certificates (PEM) with which a client verifies the API: `ca`, and during a rotation the other one too.
    pub fn trusted_ca_pem(&self) -> String {
        self.trusted_pem(|keys| &keys.ca)
    }

    /// The CA whose hash goes into new join tokens. It is the old one until a rotation is finished, so that existing tokens keep working.
    pub fn join_authority(&self) -> &Authority {
        let is_switched = self.rotation.as_ref().is_some_and(|rotation| rotation.phase > RotationPhase::Trust);
        &self.other.as_ref().filter(|_| is_switched).unwrap_or(&self.signing).ca
    }

    /// The hashes of all CAs that this cluster has had. A join token or `server.json` with any of them belongs to this cluster.
    pub fn authority_hashes(&self) -> Vec<String> {
        self.former.authorities.iter().cloned().chain([self.ca.hash()]).collect()
    }

    /// Refuses the `server.json` of another cluster in the data directory `dir`.
    pub fn check_server_file(&self, file: &ServerFile, dir: &Path) -> Result<()> {
        let is_of_former = self.former.authorities.iter().any(|hash| file.check_authority(hash, dir).is_ok());
        if is_of_former { Ok(()) } else { file.check_authority(&self.ca.hash(), dir) }
    }
}
