//! Revoked client certificates. The revocations are in the store, and every server enforces them from memory.

mod enforcement;
mod protocol;

pub use enforcement::Revocations;
pub use protocol::{Enforcement, RevokeRequest, RevokeResponse, ServerEnforcement, Target};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tricorn_pki::CertificateId;
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest};
use tricorn_registry::{Store, prefix_end};

/// Outside `/registry`, so the Kubernetes API cannot change them.
const KEY_PREFIX: &str = "/tricorn/revocations/";

/// One revocation. It is never changed or deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// A random id.
    pub id: String,
    /// What was revoked: `node`, `replaced-node`, `user` or `file`.
    pub kind: String,
    /// The name of the node or user.
    pub name: String,
    /// When it was made, in Unix seconds.
    pub revoked: i64,
    /// Hashes of public keys. Every certificate for one of them is refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// The user whose certificates are refused if they were issued no later than `revoked`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The hash of a key of that user that stays valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub except_key: Option<String>,
}

impl Revocation {
    fn new(kind: &str, name: &str, keys: Vec<String>, user: Option<String>, now: i64) -> Self {
        let id = format!("{:016x}", rand::random::<u64>());
        Self { id, kind: kind.to_owned(), name: name.to_owned(), revoked: now, keys, user, except_key: None }
    }

    /// Revokes a worker's keys, and any other certificate for its name, such as one from a signing request.
    pub(crate) fn of_node(name: &str, keys: Vec<String>, now: i64) -> Self {
        Self::new("node", name, keys, Some(format!("system:node:{name}")), now)
    }

    /// Revokes the keys of a worker whose name another worker has taken.
    pub(crate) fn of_replaced_node(name: &str, keys: Vec<String>, now: i64) -> Self {
        Self::new("replaced-node", name, keys, None, now)
    }

    /// Revokes the certificates that a user has so far.
    pub(crate) fn of_user(name: &str, except_key: Option<String>, now: i64) -> Self {
        Self { except_key, ..Self::new("user", name, Vec::new(), Some(name.to_owned()), now) }
    }

    /// Revokes the keys of these certificates.
    pub(crate) fn of_certificates(certificates: &[CertificateId], now: i64) -> Self {
        let users: Vec<&str> = certificates.iter().map(|certificate| certificate.user.as_str()).collect();
        Self::new("file", &users.join(","), certificates.iter().map(|certificate| certificate.key.clone()).collect(), None, now)
    }

    /// Whether it revokes the certificate.
    pub(crate) fn covers(&self, CertificateId { user, key, issued }: &CertificateId) -> bool {
        self.keys.contains(key) || (self.user.as_ref() == Some(user) && *issued <= self.revoked && self.except_key.as_ref() != Some(key))
    }

    /// The write that stores it.
    pub(crate) fn to_put(&self) -> Result<PutRequest> {
        Ok(PutRequest { key: format!("{KEY_PREFIX}{}", self.id).into(), value: serde_json::to_vec(self)?.into(), ..PutRequest::default() })
    }
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: KEY_PREFIX.into(), range_end: prefix_end(KEY_PREFIX.as_bytes()).into(), ..RangeRequest::default() }
}

/// All revocations, the oldest first. This needs a quorum.
pub(crate) async fn list(store: &Store) -> Result<Vec<Revocation>> {
    read(store, all_keys()).await
}

async fn read(store: &Store, request: RangeRequest) -> Result<Vec<Revocation>> {
    let mut found = store.range(request).await.context("read the revoked certificates")?.kvs;
    found.sort_by_key(|kv| kv.create_revision);
    let parsed = found.iter().filter_map(|kv| {
        let warn = |error: &serde_json::Error| {
            tracing::error!(key = %String::from_utf8_lossy(&kv.key), %error, "a revocation cannot be read and is not enforced");
        };
        serde_json::from_slice(&kv.value).inspect_err(warn).ok()
    });
    Ok(parsed.collect())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use tricorn_pki::{Authority, Profile, new_key, public_key_hash};

    use super::*;

    fn id(user: &str, key: &str, issued: i64) -> CertificateId {
        CertificateId { user: user.to_owned(), key: key.to_owned(), issued }
    }

    #[test]
    fn a_key_is_revoked_forever_and_a_name_up_to_now() {
        let (node, user) = (Revocation::of_node("w1", vec!["stolen".into()], 100), Revocation::of_user("alice", Some("kept".into()), 100));
        for (revocation, certificate, expected) in [
            (&node, id("system:node:w1", "stolen", 200), true),
            (&node, id("system:kube-proxy", "stolen", 0), true),
            (&node, id("system:kube-proxy", "other", 0), false),
            (&node, id("system:node:w1", "other", 100), true),
            (&node, id("system:node:w1", "other", 101), false),
            (&node, id("system:node:w10", "other", 0), false),
            (&user, id("alice", "any", 100), true),
            (&user, id("alice", "any", 101), false),
            (&user, id("alice", "kept", 0), false),
            (&user, id("bob", "any", 0), false),
        ] {
            assert_eq!(revocation.covers(&certificate), expected, "{certificate:?}");
        }
    }

    #[test]
    fn a_certificate_is_identified_by_its_key_and_the_time_of_issue() {
        let (now, day) = (SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000), Duration::from_hours(24));
        let [ours, other] = ["ca"; 2].map(|name| Authority::create(name, now, day).unwrap());
        let key = new_key().unwrap().1;
        let read = |signer: &Authority, profile: Profile| {
            CertificateId::signed_by(&signer.certify(&profile, &key, now).unwrap(), ours.certificate_pem()).unwrap()
        };
        for user in ["system:admin", "system:node:w1"] {
            assert_eq!(read(&ours, Profile::client(user, &[], day)), Some(id(user, &public_key_hash(&key).unwrap(), 1_000_000)));
        }
        assert_eq!(read(&other, Profile::client("alice", &[], day)), None);
        assert_eq!(read(&ours, Profile::server("w1", vec!["w1".into()], day)), None);
        assert_eq!(CertificateId::signed_by(ours.certificate_pem(), ours.certificate_pem()).unwrap(), None);
    }
}
