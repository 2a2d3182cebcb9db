//! The keys that all servers of a cluster share: three certificate authorities and the service account signing key.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use tricorn_pki::files::{read, read_identity, write_identity, write_private, write_public};
use tricorn_pki::{Authority, Identity, ServiceAccountKey};

use crate::protocol::JoinServerResponse;

const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The name is part of the key derivation: another name would give another CA.
const FRONT_PROXY_CA: &str = "tricorn-front-proxy-ca";

/// The cluster's private keys. Every server has the same ones.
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
}

impl ClusterKeys {
    fn new(ca: Authority, etcd_ca: Authority, service_account: ServiceAccountKey) -> Result<Self> {
        Ok(Self { front_proxy_ca: ca.derive(FRONT_PROXY_CA)?, ca: Arc::new(ca), etcd_ca, service_account: Arc::new(service_account) })
    }

    /// Generates the keys of a new cluster.
    pub fn create() -> Result<Self> {
        let now = SystemTime::now();
        let authority = |name| Authority::create(name, now, CA_LIFETIME);
        Self::new(authority("tricorn-ca")?, authority("tricorn-etcd-ca")?, ServiceAccountKey::create()?)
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
        Self::new(authority("ca")?, authority("etcd-ca")?, key).map(Some)
    }

    /// The keys that another server sent in response to a join request.
    pub fn from_join_response(response: &JoinServerResponse) -> Result<Self> {
        Self::new(
            Authority::from_pem(&response.ca_crt, &response.ca_key)?,
            Authority::from_pem(&response.etcd_ca_crt, &response.etcd_ca_key)?,
            ServiceAccountKey::from_pem(&response.service_account_key)?,
        )
    }

    /// Writes the keys to the directory `pki`. Private keys get mode 0600.
    pub fn save(&self, pki: &Path) -> Result<()> {
        for (name, authority) in [("ca", &*self.ca), ("etcd-ca", &self.etcd_ca)] {
            let pair = Identity { certificate_pem: authority.certificate_pem().to_owned(), key_pem: authority.key_pem() };
            write_identity(pki, name, &pair)?;
        }
        write_public(&pki.join("service-account.pub"), &self.service_account.public_pem())?;
        write_private(&pki.join("service-account.key"), &self.service_account.private_pem())?;
        Ok(())
    }
}
