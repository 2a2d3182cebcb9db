//! Settings of the controllers.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tricorn_meta::IpFamily;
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

/// The prefix lengths that one of [`Config::cluster_ranges`] can have. The longest is that of a node's pod CIDR, and the shortest is enough for
/// 65,536 nodes.
pub fn pod_range_prefixes(family: IpFamily) -> RangeInclusive<u8> {
    match family {
        IpFamily::V4 => 8..=24,
        IpFamily::V6 => 48..=64,
    }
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
    /// The ids of the keys that `service_account_key` has replaced. Their tokens in Secrets are signed again.
    pub former_token_keys: Vec<String>,
    /// The networks that the nodes' pod CIDRs are allocated from: one, or one of each family with the primary first.
    pub cluster_ranges: Vec<IpNet>,
    /// How long a node may send no heartbeat before its conditions become Unknown.
    pub node_monitor_grace: Duration,
    /// How often a node without heartbeats is rechecked. The end of the grace period itself is detected by a timer.
    pub node_monitor_period: Duration,
    /// How many terminated pods are kept before the oldest are deleted; 0 keeps all.
    pub terminated_pods_max: usize,
    /// Whether the `local-path` StorageClass and its provisioner run.
    pub local_storage: bool,
    /// Whether Services of type LoadBalancer get addresses.
    pub load_balancer: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            root_ca_pem: String::new(),
            ca: None,
            reserved: Reserved::default(),
            service_account_key: None,
            former_token_keys: Vec::new(),
            cluster_ranges: vec![IpNet::new_assert([10, 42, 0, 0].into(), 16)],
            node_monitor_grace: Duration::from_secs(40),
            node_monitor_period: Duration::from_secs(5),
            terminated_pods_max: 12_500,
            local_storage: true,
            load_balancer: true,
        }
    }
}
