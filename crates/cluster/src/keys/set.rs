//! One generation of the cluster's signing keys.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use tricorn_meta::Timestamp;
use tricorn_pki::{Authority, ServiceAccountKey, sha256_hex};

use crate::protocol::{KeySetPem, RotationScope};

const CA_LIFETIME: Duration = Duration::from_hours(10 * 365 * 24);
const CA: &str = "tricorn-ca";
const ETCD_CA: &str = "tricorn-etcd-ca";
/// The name is part of the key derivation: another name would give another CA.
const FRONT_PROXY_CA: &str = "tricorn-front-proxy-ca";

/// Three certificate authorities and the service account key.
#[derive(Clone)]
pub struct KeySet {
    /// Signs servers, nodes and users.
    pub ca: Arc<Authority>,
    /// Signs members and clients of the store.
    pub etcd_ca: Arc<Authority>,
    /// Signs only the certificate with which servers vouch for users to extension API servers. It is derived from `ca` and never stored,
    /// so servers of any release agree on it.
    pub front_proxy_ca: Arc<Authority>,
    /// Signs service account tokens.
    pub service_account: Arc<ServiceAccountKey>,
}

impl KeySet {
    /// Generates keys. `suffix` ends the names of the CAs.
    pub(super) fn create(suffix: &str, now: SystemTime) -> Result<Self> {
        let authority = |name| Authority::create(&format!("{name}{suffix}"), now, CA_LIFETIME).map(Arc::new);
        let (ca, service_account) = (authority(CA)?, Arc::new(ServiceAccountKey::create()?));
        Ok(Self { front_proxy_ca: Arc::new(ca.derive(FRONT_PROXY_CA)?), ca, etcd_ca: authority(ETCD_CA)?, service_account })
    }

    /// Generates the keys in `scope`, and keeps the others.
    ///
    /// The old CAs cross-sign the new ones, so pods, kubelets and extension API servers that trust only the old ones accept the servers
    /// whenever they learn of the change. The etcd CA needs none of that, since only servers verify with it.
    pub(crate) fn successor(&self, scope: RotationScope, now: SystemTime) -> Result<Self> {
        // Some TLS libraries find an issuer by its name alone.
        let new = Self::create(&format!("@{}", Timestamp::from(now).seconds()), now)?;
        let cross_signed = KeySetPem {
            ca_cross_crt: self.ca.cross_sign(&new.ca)?,
            front_proxy_cross_crt: self.front_proxy_ca.cross_sign(&new.front_proxy_ca)?,
            ..new.to_pem()
        };
        let service_account = if scope.has_service_account_key() { &new } else { self }.service_account.clone();
        Ok(Self { service_account, ..if scope.has_authorities() { Self::from_pem(&cross_signed)? } else { self.clone() } })
    }

    /// Reads what [`Self::to_pem`] wrote.
    pub(crate) fn from_pem(pem: &KeySetPem) -> Result<Self> {
        let ca = Authority::from_pem(&pem.ca_crt, &pem.ca_key)?.with_cross_certificate(&pem.ca_cross_crt);
        Ok(Self {
            front_proxy_ca: Arc::new(ca.derive(FRONT_PROXY_CA)?.with_cross_certificate(&pem.front_proxy_cross_crt)),
            ca: Arc::new(ca),
            etcd_ca: Arc::new(Authority::from_pem(&pem.etcd_ca_crt, &pem.etcd_ca_key)?),
            service_account: Arc::new(ServiceAccountKey::from_pem(&pem.service_account_key)?),
        })
    }

    /// The certificates and the private keys.
    pub(crate) fn to_pem(&self) -> KeySetPem {
        KeySetPem {
            ca_crt: self.ca.certificate_pem().to_owned(),
            ca_key: self.ca.key_pem(),
            etcd_ca_crt: self.etcd_ca.certificate_pem().to_owned(),
            etcd_ca_key: self.etcd_ca.key_pem(),
            service_account_key: self.service_account.private_pem(),
            ca_cross_crt: self.ca.cross_certificate_pem().to_owned(),
            front_proxy_cross_crt: self.front_proxy_ca.cross_certificate_pem().to_owned(),
        }
    }

    /// Identifies the keys by their public halves.
    pub(crate) fn digest(&self) -> String {
        sha256_hex([self.ca.hash(), self.etcd_ca.hash(), self.service_account.id()].concat().as_bytes())
    }
}
