//! What a revocation can match in a client certificate.

use std::time::Duration;

use crate::authority::CLOCK_SKEW;
use crate::inspect::{certificates, parse};
use crate::{Error, sha256_hex, subject, was_requested};

/// The signing controller makes a certificate valid from this long before it is signed, as Kubernetes does.
const REQUEST_BACKDATE: Duration = Duration::from_mins(5);

/// The user, key and age of a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateId {
    /// The common name.
    pub user: String,
    /// The hash of its public key, as [`public_key_hash`](crate::public_key_hash) computes it.
    pub key: String,
    /// When it was issued, in Unix seconds. For a certificate that was made with another tool, this is the start of its validity.
    pub issued: i64,
}

impl CertificateId {
    /// Reads the certificate `der`, without verifying it.
    pub fn from_der(der: &[u8]) -> Result<Self, Error> {
        let (certificate, user) = (parse(der)?, subject(der)?.common_name);
        let backdated = match user.as_str() {
            _ if was_requested(der) => REQUEST_BACKDATE,
            name if name == "system:admin" || name.starts_with("system:node:") => CLOCK_SKEW,
            _ => Duration::ZERO,
        };
        let issued = certificate.validity().not_before.timestamp().saturating_add_unsigned(backdated.as_secs());
        Ok(Self { user, key: sha256_hex(certificate.public_key().raw), issued })
    }

    /// Reads the first certificate of `pem`. Returns `None` unless it is for clients and one of the CAs in `authorities_pem` signed it.
    pub fn signed_by(pem: &str, authorities_pem: &str) -> Result<Option<Self>, Error> {
        let (chain, authorities) = (certificates(pem, "certificate")?, certificates(authorities_pem, "certificate authority")?);
        let Some(der) = chain.first() else { return Ok(None) };
        let certificate = parse(der)?;
        let is_signer = |authority: &[u8]| parse(authority).is_ok_and(|ca| certificate.verify_signature(Some(ca.public_key())).is_ok());
        let is_for_clients = certificate.extended_key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.client_auth));
        let is_accepted = is_for_clients && !certificate.is_ca() && authorities.iter().any(|authority| is_signer(authority));
        is_accepted.then(|| Self::from_der(der)).transpose()
    }
}
