//! Cluster lifecycle: joining servers and agents, join tokens, the cluster's keys and certificates, and snapshots.
//!
//! [`join`] is the side of a node that starts, and [`routes`] the side of the running servers, under `/tricorn/v1/`. This crate does not
//! depend on a storage engine: the binary passes one in.

pub mod backup;
mod certificates;
mod error;
mod history;
pub mod join;
mod keys;
pub mod manifests;
mod node_names;
pub mod protocol;
pub mod revocation;
pub mod rotation;
pub mod routes;
mod secrets_key;
mod server_file;
pub mod skew;
pub mod status;
pub mod text_file;
mod tokens;
pub mod vip;

pub use certificates::{KUBELET_CLIENT, ServerCertificates, ServerNames};
pub use keys::ClusterKeys;
pub use server_file::ServerFile;
pub use tokens::{AGENT_JOINERS, JoinTokens, SERVER_JOINERS};

// Only unifies Cargo's features.
#[cfg(test)]
use workspace_hack as _;
