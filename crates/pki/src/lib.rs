//! Keys, certificates, TLS settings and tokens: creates and verifies the credentials of components, users and pods.
//!
//! It must not use sockets or the Kubernetes API, and callers pass in the time. Authorization is left to them. Only [`files`] does I/O.

mod authority;
mod bootstrap_token;
mod bundle;
mod credential;
mod der;
mod derived;
mod error;
pub mod files;
mod inspect;
mod join;
mod kubeconfig;
mod pair;
mod pod_certificate;
mod provider;
mod request;
mod requested;
mod service_account;
mod symmetric;
mod tls;
mod trust_anchors;
mod unverified;
mod verify;

pub use authority::{Authority, Identity, Profile, Usage, new_key, public_key_hash};
pub use bootstrap_token::BootstrapSecret;
pub use bundle::bundle_errors;
pub use credential::CertificateId;
pub use error::Error;
pub use inspect::{CertificateInfo, Subject, certificate_info, names, not_after, subject};
pub use join::{JoinToken, Role, new_secret};
pub use kubeconfig::{Credentials, Kubeconfig};
pub use pair::{first_key, key_pair_error};
pub use pod_certificate::{IssuedLeaf, POD_KEY_TYPES, PodKey, certificate_blocks, check_stub_request};
pub use provider::provider;
pub use request::{SigningRequest, check_issued};
pub use requested::{AlternativeNames, KeyUsages, VerifiedRequest, new_request, was_requested};
pub use service_account::{Claims, KubernetesClaims, LegacyClaims, Reference, ServiceAccountKey, TokenError, Verifier, token_key_id};
pub use symmetric::SymmetricKey;
pub use tls::{ClientAuth, RotatingIdentity, TlsPolicy, client_config, server_config};
pub use unverified::unverified_client_config;
pub use verify::{Allowed, Authorities, Revoked};

use sha2::{Digest, Sha256};

/// SHA-256 of `bytes` as lower-case hexadecimal digits.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether a JWT's header is short enough to parse. It is parsed before any signature check, into values whose depth serde_json does not
/// always limit, so a long one could overflow the stack.
pub fn has_short_header(token: &str) -> bool {
    token.find('.').is_some_and(|end| end <= 2048)
}

/// Compares two secrets in a time that does not reveal where they differ.
pub fn constant_time_eq(left: &str, right: &str) -> bool {
    // Hashing first makes the lengths equal, and an attacker cannot choose the bytes of a digest.
    let (left, right) = (Sha256::digest(left.as_bytes()), Sha256::digest(right.as_bytes()));
    left.iter().zip(right.iter()).fold(0u8, |difference, (l, r)| difference | (l ^ r)) == 0
}
