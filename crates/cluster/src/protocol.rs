//! The JSON requests and responses of the routes under `/tricorn/v1/`, shared by servers, joining nodes and the command line.

mod rotation;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, bail};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tricorn_pki::SymmetricKey;
use tricorn_proto::etcdserverpb::AlarmMember;

pub use rotation::{
    FinishRotationRequest, FormerKeys, KeySetPem, RotatedKeysPem, Rotation, RotationPhase, RotationScope, RotationStatus,
    StartRotationRequest, WorkerTrust,
};

/// The prefix of every route.
pub const BASE_PATH: &str = "/tricorn/v1";

/// Servers and agents renew a certificate when less than this remains of its lifetime.
pub const RENEW_BEFORE: Duration = Duration::from_hours(90 * 24);

/// A cluster created by a release without built-in DNS has this DNS address whatever its Service range is.
const FIXED_DNS_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 10));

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
    /// False for a release that knows neither IPv6, nor the key for Secrets, nor rotated keys.
    #[serde(default)]
    pub is_recent: bool,
}

impl JoinServerRequest {
    /// The request of a server of this release.
    pub fn new(name: String, peer_url: String, member_id: Option<u64>) -> Self {
        Self { name, peer_url, member_id, is_recent: true }
    }
}

/// Everything a new server needs, including all of the cluster's private keys. Sent only over TLS, to the holder of a server token.
#[derive(Serialize, Deserialize)]
pub struct JoinServerResponse {
    /// The keys that sign.
    #[serde(flatten)]
    pub signing: KeySetPem,
    /// The rest of the keys, if the cluster has begun a rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotated: Option<RotatedKeysPem>,
    /// The key for Secrets at rest, if the cluster has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets_key: Option<SymmetricKey>,
    /// The secret that encrypts backups. If it is absent, it is derived from the etcd CA's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_secret: Option<String>,
    /// Peer URLs of the members.
    pub peers: Vec<String>,
    /// The cluster's network settings.
    pub settings: NetworkSettings,
}

/// Network settings that are fixed when a cluster is created, and the same on all servers and agents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSettings {
    /// The ranges of pod addresses, separated by a comma.
    pub cluster_cidr: String,
    /// The ranges of Service addresses, separated by a comma.
    pub service_cidr: String,
    /// The address of the cluster's DNS, of the primary family.
    pub cluster_dns: String,
    /// The domain of the cluster's DNS.
    pub cluster_domain: String,
}

impl NetworkSettings {
    /// The ranges of pod addresses: one, or one of each family with the primary first.
    pub fn pod_ranges(&self) -> anyhow::Result<Vec<IpNet>> {
        parse_ranges(&self.cluster_cidr, "--cluster-cidr")
    }

    /// The ranges of Service addresses, in the same form.
    pub fn service_ranges(&self) -> anyhow::Result<Vec<IpNet>> {
        parse_ranges(&self.service_cidr, "--service-cidr")
    }

    /// The address at which every agent serves DNS. `None` if the cluster DNS address is that of a machine outside the cluster, from which
    /// a node that claimed it would be cut off.
    pub fn built_in_dns_address(&self) -> anyhow::Result<Option<IpAddr>> {
        let address: IpAddr = self.cluster_dns.parse().context("read the cluster DNS address")?;
        let is_in = |ranges: Vec<IpNet>| ranges.iter().any(|range| range.contains(&address));
        Ok((is_in(self.service_ranges()?) || (address == FIXED_DNS_ADDRESS && !is_in(self.pod_ranges()?))).then_some(address))
    }
}

/// Parses the value of `flag`: one network, or one of each family with a comma between them. Host bits are cleared.
pub fn parse_ranges(text: &str, flag: &str) -> anyhow::Result<Vec<IpNet>> {
    let ranges: Option<Vec<IpNet>> = text.split(',').map(|range| range.trim().parse().ok()).collect();
    let ranges = ranges.with_context(|| format!("{flag} {text}: expected a network such as 10.43.0.0/16 or fd00:43::/112"))?;
    if !matches!(ranges[..], [_] | [IpNet::V4(_), IpNet::V6(_)] | [IpNet::V6(_), IpNet::V4(_)]) {
        bail!("{flag} {text}: expected one network, or one of IPv4 and one of IPv6");
    }
    Ok(ranges.iter().map(IpNet::trunc).collect())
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
    /// The built-in metrics.k8s.io, which `kubectl top` and autoscalers use
    Metrics,
    /// The scheduler, for kube-scheduler
    Scheduler,
    /// The controllers, for kube-controller-manager. Those that are Tricorn's own or use the cluster's private keys keep running
    Controllers,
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
    /// The node's primary address.
    pub address: String,
    /// Its address of the other family.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secondary_address: Option<IpAddr>,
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
    /// The cluster CA's certificate (PEM). During a rotation it is the old one, since agents of earlier releases refuse a bundle.
    pub ca_crt: String,
    /// Supersedes `ca_crt`. Servers of earlier releases do not send it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<WorkerTrust>,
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
    fn ranges_keep_their_order_and_differ_in_family() {
        let parsed = |text| parse_ranges(text, "--service-cidr").ok().map(|ranges| format!("{ranges:?}"));
        assert_eq!(parsed("10.96.7.7/12").as_deref(), Some("[10.96.0.0/12]"));
        assert_eq!(parsed("fd00:43::/112, 10.43.0.0/16").as_deref(), Some("[fd00:43::/112, 10.43.0.0/16]"));
        for text in ["", "10.43.0.0", "10.43.0.0/16,", "10.43.0.0/16,10.44.0.0/16", "10.43.0.0/16,fd00::/112,fd01::/112"] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }

    #[test]
    fn the_address_of_an_outside_dns_server_is_never_claimed() {
        for (address, pods, services, expected) in [
            ("10.96.0.10", "10.42.0.0/16", "10.96.0.0/16", true),
            ("10.43.0.10", "10.42.0.0/16", "10.96.0.0/16", true),
            ("10.43.0.10", "10.43.0.0/16", "10.96.0.0/16", false),
            ("192.168.1.1", "10.42.0.0/16", "10.43.0.0/16", false),
            ("fd00::53", "10.42.0.0/16", "10.43.0.0/16", false),
            ("fd00:43::a", "fd00:42::/56,10.42.0.0/16", "fd00:43::/112,10.43.0.0/16", true),
        ] {
            let [cluster_dns, cluster_cidr, service_cidr] = [address, pods, services].map(str::to_owned);
            let settings = NetworkSettings { cluster_cidr, service_cidr, cluster_dns, cluster_domain: String::new() };
            assert_eq!(settings.built_in_dns_address().unwrap().is_some(), expected, "{address} {pods}");
        }
    }

    #[test]
    fn a_join_request_with_one_address_has_no_further_field() {
        let request = serde_json::json!({"name": "w1", "address": "10.0.0.1", "node_key": "a", "serving_key": "b", "proxy_key": "c"});
        assert_eq!(serde_json::json!(serde_json::from_value::<JoinAgentRequest>(request.clone()).unwrap()), request);
    }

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
