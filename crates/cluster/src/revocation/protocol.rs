//! The requests and responses of `/tricorn/v1/revocations`.

use serde::{Deserialize, Serialize};

use super::Revocation;

/// What to revoke.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The worker with this name.
    Node(String),
    /// The certificates that this user has so far.
    User(String),
    /// Those of these certificates (PEM) that the cluster accepts from clients.
    Certificates(Vec<String>),
}

/// A request to revoke certificates.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevokeRequest {
    /// What to revoke.
    pub target: Target,
    /// Whether the certificate of this request stays valid when its user is revoked.
    pub keep_caller: bool,
}

/// The outcome of a [`RevokeRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RevokeResponse {
    /// Nothing was changed, because the caller would have lost its own access.
    CoversCaller,
    /// The revocation is stored.
    Revoked {
        /// What is stored.
        revocation: Revocation,
        /// Whether each server enforces it.
        servers: Vec<ServerEnforcement>,
    },
}

/// Whether one server enforces a revocation.
#[derive(Debug, Serialize, Deserialize)]
pub struct ServerEnforcement {
    /// The server's name.
    pub name: String,
    /// What it answered.
    pub state: Enforcement,
}

/// A server's answer to the question whether it enforces a revocation.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Enforcement {
    /// It refuses the certificates, and has closed their connections.
    Enforced,
    /// Its release knows no revocations.
    Unsupported,
    /// It did not confirm, for this reason.
    Unknown(String),
}
