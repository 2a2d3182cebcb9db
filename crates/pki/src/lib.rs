//! Keys, certificates and tokens: everything by which the parts of a cluster, its people and its pods prove who
//! they are. Certificates and tokens are made and checked here; who is asking, what time it is and what the
//! bearer may do is somebody else's business. It must never know a socket, a clock or the Kubernetes API; the one
//! thing it does with the disk is in [`files`]: putting a key there so that nobody else can read it.

mod authority;
mod bundle;
mod error;
pub mod files;
mod inspect;
mod join;
mod kubeconfig;
mod pair;
mod provider;
mod request;
mod service_account;
mod tls;
mod trusted;
mod unverified;
mod verify;

pub use authority::{Authority, Identity, Profile, Usage, new_key, public_key_hash};
pub use bundle::bundle_complaints;
pub use error::Error;
pub use inspect::{CertificateInfo, Subject, certificate_info, names, not_after, subject};
pub use join::{JoinToken, Role, new_secret};
pub use kubeconfig::{Credentials, Kubeconfig};
pub use pair::{first_key, pair_complaint};
pub use provider::provider;
pub use request::{SigningRequest, check_issued};
pub use service_account::{Claims, KubernetesClaims, Reference, ServiceAccountKey, TokenError, Verifier, public_key_from_pem};
pub use tls::{ClientAuth, Handshake, RotatingIdentity, client_config, server_config};
pub use unverified::unverified_client_config;
pub use verify::{Allowed, Authorities, Revoked};

use sha2::{Digest, Sha256};

/// SHA-256 of `bytes` as lower-case hexadecimal digits.
pub fn sha256_hex(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether the header of a JSON web token may be read. That happens before anything is checked, into values whose depth serde_json does not always
/// limit: a long one can overflow the stack.
pub fn has_short_header(token: &str) -> bool {
    token.find('.').is_some_and(|end| end <= 2048)
}

/// Whether two secrets are the same, in a time that tells nothing about where they differ.
pub fn same_secret(left: &str, right: &str) -> bool {
    // Digests have one length and cannot be steered, so comparing them leaks nothing worth having.
    let (left, right) = (Sha256::digest(left.as_bytes()), Sha256::digest(right.as_bytes()));
    left.iter().zip(right.iter()).fold(0u8, |difference, (l, r)| difference | (l ^ r)) == 0
}
