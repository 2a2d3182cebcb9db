//! Settings of the controllers.

use std::sync::Arc;
use std::time::Duration;

use tricorn_pki::{Authority, ServiceAccountKey};

/// Identities that belong to the servers or to join tokens. No CertificateSigningRequest gets them, even if it is approved.
#[derive(Clone, Debug, Default)]
pub struct Reserved {
    /// Common names of client certificates.
    pub users: Vec<String>,
    /// Organizations of client certificates.
    pub groups: Vec<String>,
    /// DNS names and addresses of serving certificates.
    pub hosts: Vec<String>,
}

/// Settings of the controllers.
#[derive(Clone, Debug)]
pub struct Config {
    /// The PEM of the CA with which pods verify the API server. It is published as the ConfigMap `kube-root-ca.crt` unless it is empty.
    pub root_ca_pem: String,
    /// Signs CertificateSigningRequests. Without it, approved ones wait for another signer.
    pub ca: Option<Arc<Authority>>,
    /// What `ca` does not sign.
    pub reserved: Reserved,
    /// Signs the tokens in Secrets. Without it, they get none.
    pub service_account_key: Option<Arc<ServiceAccountKey>>,
    /// The network that the nodes' pod CIDRs are allocated from, such as `10.42.0.0/16`.
    pub cluster_cidr: String,
    /// The prefix length of each node's pod CIDR.
    pub node_cidr_bits: u8,
    /// How long a node may send no heartbeat before its conditions become Unknown.
    pub node_monitor_grace: Duration,
    /// How often a node without heartbeats is rechecked. The end of the grace period itself is detected by a timer.
    pub node_monitor_period: Duration,
    /// How many terminated pods are kept before the oldest are deleted; 0 keeps all.
    pub terminated_pods_max: usize,
    /// Whether the `local-path` StorageClass and its provisioner run.
    pub local_storage: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            root_ca_pem: String::new(),
            ca: None,
            reserved: Reserved::default(),
            service_account_key: None,
            cluster_cidr: "10.42.0.0/16".to_owned(),
            node_cidr_bits: 24,
            node_monitor_grace: Duration::from_secs(40),
            node_monitor_period: Duration::from_secs(5),
            terminated_pods_max: 12_500,
            local_storage: true,
        }
    }
}
