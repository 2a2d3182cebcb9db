//! The JSON requests and responses of the routes under `/tricorn/v1/`, shared by servers, joining nodes and the command line.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tricorn_proto::etcdserverpb::AlarmMember;

/// The prefix of every route.
pub const BASE_PATH: &str = "/tricorn/v1";

/// Servers and agents renew a certificate when less than this remains of its lifetime.
pub const RENEW_BEFORE: Duration = Duration::from_hours(90 * 24);

/// A server's request to join the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct JoinServerRequest {
    /// The server's name.
    pub name: String,
    /// The URL at which other members will reach it.
    pub peer_url: String,
    /// The member id in its data directory, if an earlier attempt already created the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<u64>,
}

/// Everything a new server needs, including all of the cluster's private keys. Sent only over TLS, to the holder of a server token.
#[derive(Serialize, Deserialize)]
pub struct JoinServerResponse {
    /// The cluster CA's certificate (PEM). It signs for servers, nodes and users.
    pub ca_crt: String,
    /// The cluster CA's private key.
    pub ca_key: String,
    /// The etcd CA's certificate (PEM). It signs for store members and etcd clients.
    pub etcd_ca_crt: String,
    /// The etcd CA's private key.
    pub etcd_ca_key: String,
    /// The private key that signs service account tokens.
    pub service_account_key: String,
    /// Peer URLs of the members.
    pub peers: Vec<String>,
    /// The cluster's network settings.
    pub settings: NetworkSettings,
}

/// Network settings that are fixed when a cluster is created, and the same on all servers and agents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSettings {
    /// The range of pod addresses.
    pub cluster_cidr: String,
    /// The range of Service addresses.
    pub service_cidr: String,
    /// The address of the cluster's DNS.
    pub cluster_dns: String,
    /// The domain of the cluster's DNS.
    pub cluster_domain: String,
}

/// A built-in component that `tricorn server --disable` switches off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Addon {
    /// The DNS server in every agent
    Dns,
    /// The StorageClass local-path and its provisioner
    LocalStorage,
    /// Routes between nodes, the CNI configuration and NetworkPolicy, for another CNI plugin
    Network,
    /// The enforcement of NetworkPolicies, for another implementation
    NetworkPolicy,
    /// The Service proxy, for kube-proxy
    Proxy,
    /// Addresses for Services of type LoadBalancer, for MetalLB or a cloud's controller
    LoadBalancer,
    /// A component that only a newer server knows
    #[serde(other)]
    #[value(skip)]
    Unknown,
}

/// An agent's request for certificates. It sends only public keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct JoinAgentRequest {
    /// The node's name.
    pub name: String,
    /// The node's address.
    pub address: String,
    /// Public key (PEM) for the kubelet's client certificate.
    pub node_key: String,
    /// Public key (PEM) for the kubelet's serving certificate.
    pub serving_key: String,
    /// Public key (PEM) for the proxy's client certificate.
    pub proxy_key: String,
}

/// The certificates and settings of an agent.
#[derive(Debug, Serialize, Deserialize)]
pub struct JoinAgentResponse {
    /// The cluster CA's certificate (PEM).
    pub ca_crt: String,
    /// The kubelet's client certificate: user `system:node:NAME`, group `system:nodes`.
    pub node_crt: String,
    /// The kubelet's serving certificate.
    pub serving_crt: String,
    /// The proxy's client certificate: user `system:kube-proxy`.
    pub proxy_crt: String,
    /// URLs of all API servers.
    pub servers: Vec<String>,
    /// The cluster's network settings.
    pub settings: NetworkSettings,
    /// The components that are switched off.
    #[serde(default)]
    pub disabled: Vec<Addon>,
}

/// The status of one server.
#[derive(Debug, Serialize, Deserialize)]
pub struct ServerStatus {
    /// Its name.
    pub name: String,
    /// The name of the leader; empty when there is none.
    pub leader: String,
    /// The current Raft term.
    pub term: u64,
    /// The latest revision on this server.
    pub revision: i64,
    /// The index of the last log entry that it has applied.
    pub applied: u64,
    /// Whether it is a non-voting member.
    pub learner: bool,
    /// Whether it has stopped applying entries while other members have not, or its WAL disk hangs.
    pub stalled: bool,
    /// Whether its data is known to be corrupt.
    pub damaged: bool,
    /// The version it runs.
    pub version: String,
}

/// A join token, without its secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenInfo {
    /// The first digits of the secret's SHA-256.
    pub id: String,
    /// `server` or `agent`.
    pub role: String,
    /// Free text from the administrator.
    pub description: String,
    /// Creation time in Unix seconds.
    pub created: i64,
    /// Expiry time in Unix seconds; `None` if it never expires.
    pub expires: Option<i64>,
}

/// A request for a new join token.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateTokenRequest {
    /// `server` or `agent`.
    pub role: String,
    /// Free text from the administrator.
    pub description: String,
    /// Lifetime in seconds; `None` if it never expires.
    pub ttl_seconds: Option<i64>,
}

/// A new join token. This response is the only place where its secret appears.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateTokenResponse {
    /// The token itself.
    pub token: String,
    /// What `tricorn token list` shows of it.
    pub info: TokenInfo,
}

/// The store's quota and disk usage.
#[derive(Debug, Serialize, Deserialize)]
pub struct QuotaInfo {
    /// The quota of each member in bytes; 0 for no limit.
    pub bytes: u64,
    /// The database size of the responding member in bytes.
    pub used: u64,
    /// Descriptions of the active alarms.
    pub alarms: Vec<String>,
}

impl QuotaInfo {
    /// Formats `alarms` for display.
    pub fn new(bytes: u64, used: u64, alarms: &[AlarmMember]) -> Self {
        let describe = |alarm: &AlarmMember| format!("{} of member {:x}", alarm.alarm().as_str_name(), alarm.member_id);
        Self { bytes, used, alarms: alarms.iter().map(describe).collect() }
    }
}

/// A request for the earlier versions of an object.
#[derive(Debug, Serialize, Deserialize)]
pub struct HistoryRequest {
    /// Its kind, by any of its names: `deploy`, `Deployment`, `deployments.apps`.
    pub kind: String,
    /// Its namespace; ignored for cluster-scoped kinds.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The maximum number of versions to return.
    pub limit: usize,
}

/// The versions of an object since the last compaction.
#[derive(Debug, Serialize, Deserialize)]
pub struct ObjectHistory {
    /// The last compaction; `None` if there has been none.
    pub since: Option<RevisionTime>,
    /// Whether older versions exist that are not in this response.
    pub more: bool,
    /// Its versions, the newest first.
    pub versions: Vec<ObjectVersion>,
}

/// One version of an object.
#[derive(Debug, Serialize, Deserialize)]
pub struct ObjectVersion {
    /// The revision that wrote it.
    pub revision: i64,
    /// The estimated time of the write, if known. It is never too late, and rarely more than ten seconds too early.
    pub time: Option<String>,
    /// Whether this write created the object.
    pub created: bool,
    /// The object; `None` for a deletion.
    pub object: Option<Value>,
}

/// A revision and its estimated time.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevisionTime {
    /// The revision.
    pub revision: i64,
    /// The time in RFC 3339 form, if known.
    pub time: Option<String>,
}

impl fmt::Display for RevisionTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}", self.revision)?;
        self.time.iter().try_for_each(|time| write!(f, " of {time}"))
    }
}

/// A member of the store's Raft cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Its id, in hexadecimal.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The URLs for other members.
    pub peer_urls: Vec<String>,
    /// The URLs for etcd clients.
    pub client_urls: Vec<String>,
    /// Whether it is a non-voting member.
    pub learner: bool,
    /// Whether it is the leader.
    pub leader: bool,
}

impl MemberInfo {
    /// Its name, or its id if it has not started yet and so has no name.
    pub fn label(&self) -> &str {
        if self.name.is_empty() { &self.id } else { &self.name }
    }
}

/// Resolves a member name or hexadecimal id. Fails with a message for the user unless exactly one member matches.
pub fn find_member(members: &[MemberInfo], text: &str) -> Result<u64, String> {
    let found: Vec<&str> = members.iter().filter(|entry| entry.label() == text || entry.id == text).map(|entry| &*entry.id).collect();
    match found[..] {
        [id] => u64::from_str_radix(id, 16).map_err(|error| format!("invalid member id {id}: {error}")),
        [] => {
            let names: Vec<&str> = members.iter().map(MemberInfo::label).collect();
            Err(format!("member {text} not found: the members are {}", names.join(", ")))
        }
        _ => Err(format!("several members are named {text}: use the id {}", found.join(" or "))),
    }
}

/// The result of rotating a server's certificates.
#[derive(Debug, Serialize, Deserialize)]
pub struct RotateCertificatesResponse {
    /// When the new certificates expire, in Unix seconds.
    pub expires: i64,
}

/// An error response in the form of a Kubernetes Status.
#[derive(Debug, Serialize, Deserialize)]
pub struct FailureStatus {
    /// `Status`.
    pub kind: String,
    /// `FailureStatus`.
    pub status: String,
    /// What went wrong and what to do.
    pub message: String,
    /// The HTTP code.
    pub code: u16,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_name_must_be_unambiguous() {
        let members = [("a1", "m1"), ("b2", "twin"), ("c3", "twin"), ("d4", "")].map(|(id, name)| MemberInfo {
            id: id.into(),
            name: name.into(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            learner: false,
            leader: false,
        });
        for (text, expected) in [
            ("m1", Ok(0xa1)),
            ("d4", Ok(0xd4)),
            ("twin", Err("several members are named twin: use the id b2 or c3")),
            ("", Err("member  not found: the members are m1, twin, twin, d4")),
        ] {
            assert_eq!(find_member(&members, text), expected.map_err(str::to_owned));
        }
    }
}
