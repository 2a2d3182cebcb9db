//! The rotation of the cluster's keys, as servers store it and tell it to each other, to workers and to the command line.

use serde::{Deserialize, Serialize};

/// The keys that a rotation replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum RotationScope {
    /// The certificate authorities and the service account key
    All,
    /// The certificate authorities
    Ca,
    /// The key that signs service account tokens
    ServiceAccount,
}

impl RotationScope {
    /// Whether the certificate authorities are replaced.
    pub fn has_authorities(self) -> bool {
        self != Self::ServiceAccount
    }

    /// Whether the service account key is replaced.
    pub fn has_service_account_key(self) -> bool {
        self != Self::Ca
    }

    /// What is replaced, for messages.
    pub fn describe(self) -> &'static str {
        match self {
            Self::All => "the certificate authorities and the service account key",
            Self::Ca => "the certificate authorities",
            Self::ServiceAccount => "the service account key",
        }
    }
}

/// The phases of a rotation, in their order. Servers in adjacent phases can work together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RotationPhase {
    /// Servers receive the new keys and trust both, but sign with the old ones.
    Trust,
    /// Servers sign with the new keys.
    Sign,
    /// Workers fetch new certificates and tokens. Lasts until the administrator finishes the rotation.
    Renew,
    /// The old keys are dropped.
    Finished,
}

/// The latest rotation. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// When it began, in Unix seconds, or later if that is needed to exceed the id of the one before.
    pub id: i64,
    /// What it replaces.
    pub scope: RotationScope,
    /// How far it has come.
    pub phase: RotationPhase,
    /// The digest of the old keys.
    pub old_keys: String,
    /// The digest of the new keys, once the leader has generated them.
    pub new_keys: Option<String>,
}

impl Rotation {
    /// Orders all states of all rotations of a cluster.
    pub fn position(&self) -> (i64, RotationPhase) {
        (self.id, self.phase)
    }

    /// Whether the old keys are still trusted.
    pub fn is_in_progress(&self) -> bool {
        self.phase != RotationPhase::Finished
    }

    /// A worker whose certificates came with a lower number must renew them.
    pub fn worker_generation(&self) -> i64 {
        match self.phase {
            // A worker could still get its tokens from a server that signs with the old key.
            RotationPhase::Trust | RotationPhase::Sign => 0,
            RotationPhase::Renew => self.id.saturating_mul(2),
            RotationPhase::Finished => self.id.saturating_mul(2).saturating_add(self.scope.has_authorities().into()),
        }
    }
}

/// One generation of the signing keys, as PEM.
#[derive(Serialize, Deserialize)]
pub struct KeySetPem {
    /// The cluster CA's certificate. It signs for servers, nodes and users.
    pub ca_crt: String,
    /// The cluster CA's private key.
    pub ca_key: String,
    /// The etcd CA's certificate. It signs for store members and etcd clients.
    pub etcd_ca_crt: String,
    /// The etcd CA's private key.
    pub etcd_ca_key: String,
    /// The private key that signs service account tokens.
    pub service_account_key: String,
    /// The cluster CA, certified by the one that it replaced.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub ca_cross_crt: String,
    /// The front proxy CA, certified by the one that it replaced.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub front_proxy_cross_crt: String,
}

/// What a server of a cluster that has begun a rotation keeps beside its signing keys.
#[derive(Serialize, Deserialize)]
pub struct RotatedKeysPem {
    /// The state that the keys are in.
    pub rotation: Rotation,
    /// The keys that are trusted and do not sign: first the new ones, then the old ones.
    pub other: Option<KeySetPem>,
    /// The keys that have been replaced.
    pub former: FormerKeys,
}

/// Identifies the keys that no longer sign.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerKeys {
    /// The hashes of the cluster CAs, as in join tokens.
    pub authorities: Vec<String>,
    /// The ids of the service account keys.
    pub token_keys: Vec<String>,
}

/// What a worker learns of rotations along with its certificates.
#[derive(Debug, Serialize, Deserialize)]
pub struct WorkerTrust {
    /// See [`Rotation::worker_generation`].
    pub generation: i64,
    /// The certificates (PEM) of all trusted cluster CAs.
    pub ca_bundle: String,
    /// The hashes of all CAs that the cluster has had.
    pub authority_hashes: Vec<String>,
}

/// A request to begin a rotation.
#[derive(Debug, Serialize, Deserialize)]
pub struct StartRotationRequest {
    /// What to replace.
    pub scope: RotationScope,
}

/// A request to drop the old keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct FinishRotationRequest {
    /// Whether to shut out the workers that still use them.
    pub force: bool,
}

/// The progress of the latest rotation.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RotationStatus {
    /// `None` if the cluster has never had one.
    pub rotation: Option<Rotation>,
    /// The servers that have not acknowledged its phase.
    pub lagging_servers: Vec<String>,
    /// The nodes that have not reported new certificates, in the phase [`RotationPhase::Renew`].
    pub lagging_workers: Vec<String>,
}
