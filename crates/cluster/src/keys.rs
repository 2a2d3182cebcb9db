//! The keys that all servers of a cluster share: two certificate authorities and the service account signing key.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use tricorn_pki::files::{read, read_identity, write_identity, write_private, write_public};
use tricorn_pki::{Authority, Identity, ServiceAccountKey};

use crate::protocol::JoinServerResponse;

const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The cluster's private keys. Every server has the same ones.
pub struct ClusterKeys {
    /// Signs servers, nodes and users.
    pub ca: Authority,
    /// Signs members and clients of the store.
    pub etcd_ca: Authority,
    /// Signs service account tokens.
    pub service_account: Arc<ServiceAccountKey>,
}

impl ClusterKeys {
    /// Generates the keys of a new cluster.
    pub fn create() -> Result<Self> {
        let now = SystemTime::now();
        Ok(Self {
            ca: Authority::create("tricorn-ca", now, CA_LIFETIME)?,
            etcd_ca: Authority::create("tricorn-etcd-ca", now, CA_LIFETIME)?,
            service_account: Arc::new(ServiceAccountKey::create()?),
        })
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
        Ok(Some(Self { ca: authority("ca")?, etcd_ca: authority("etcd-ca")?, service_account: Arc::new(key) }))
    }

    /// The keys that another server sent in response to a join request.
    pub fn from_join_response(response: &JoinServerResponse) -> Result<Self> {
        Ok(Self {
            ca: Authority::from_pem(&response.ca_crt, &response.ca_key)?,
            etcd_ca: Authority::from_pem(&response.etcd_ca_crt, &response.etcd_ca_key)?,
            service_account: Arc::new(ServiceAccountKey::from_pem(&response.service_account_key)?),
        })
    }

    /// Writes the keys to the directory `pki`. Private keys get mode 0600.
    pub fn save(&self, pki: &Path) -> Result<()> {
        for (name, authority) in [("ca", &self.ca), ("etcd-ca", &self.etcd_ca)] {
            let pair = Identity { certificate_pem: authority.certificate_pem().to_owned(), key_pem: authority.key_pem() };
            write_identity(pki, name, &pair)?;
        }
        write_public(&pki.join("service-account.pub"), &self.service_account.public_pem())?;
        write_private(&pki.join("service-account.key"), &self.service_account.private_pem())?;
        Ok(())
    }
}
