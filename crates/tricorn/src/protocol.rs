//! What servers, joiners and `tricorn`'s own commands say to each other under `/tricorn/v1/`, as JSON.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tricorn_proto::etcdserverpb::AlarmMember;

/// The path that every route begins with.
pub const BASE: &str = "/tricorn/v1";

/// With less than this left, servers and workers have a certificate issued anew, while everything runs.
pub const RENEW_BEFORE: Duration = Duration::from_hours(90 * 24);

/// A server asks to become a member.
#[derive(Debug, Serialize, Deserialize)]
pub struct JoinServer {
    /// Its name.
    pub name: String,
    /// Where other members will reach it.
    pub peer_url: String,
    /// Who its store is, if an earlier try has come so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_id: Option<u64>,
}

/// All that makes a server one of the cluster's. Holds every secret there is: it travels over TLS to a bearer of a server's token only.
#[derive(Serialize, Deserialize)]
pub struct ServerKit {
    /// Certificate of the authority that servers, nodes and users are signed by, PEM.
    pub ca_crt: String,
    /// Its key.
    pub ca_key: String,
    /// Certificate of the authority of the store's members and clients, PEM.
    pub etcd_ca_crt: String,
    /// Its key.
    pub etcd_ca_key: String,
    /// Signs service account tokens.
    pub service_account_key: String,
    /// Peer URLs of the members.
    pub peers: Vec<String>,
    /// What all servers must agree on.
    pub settings: Settings,
}

/// What all servers and workers of a cluster must agree on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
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
    /// One that only a newer server knows
    #[serde(other)]
    #[value(skip)]
    Unknown,
}

/// A worker asks for its certificates. Private keys stay with it.
#[derive(Debug, Serialize, Deserialize)]
pub struct JoinAgent {
    /// The node's name.
    pub name: String,
    /// The node's address.
    pub address: String,
    /// Public key (PEM) of the node as a client of the API.
    pub node_key: String,
    /// Public key (PEM) that the kubelet's port is served with.
    pub serving_key: String,
    /// Public key (PEM) of the proxy as a client of the API.
    pub proxy_key: String,
}

/// What a worker gets.
#[derive(Debug, Serialize, Deserialize)]
pub struct AgentKit {
    /// Certificate of the cluster's authority, PEM.
    pub ca_crt: String,
    /// `system:node:NAME` of `system:nodes`.
    pub node_crt: String,
    /// For the kubelet's port.
    pub serving_crt: String,
    /// `system:kube-proxy`.
    pub proxy_crt: String,
    /// URLs of all API servers.
    pub servers: Vec<String>,
    /// What the cluster has agreed on.
    pub settings: Settings,
    /// The components that are switched off.
    #[serde(default)]
    pub disabled: Vec<Addon>,
}

/// A server about itself.
#[derive(Debug, Serialize, Deserialize)]
pub struct ServerStatus {
    /// Its name.
    pub name: String,
    /// The name of the leader; empty when there is none.
    pub leader: String,
    /// The term of the present leader or election.
    pub term: u64,
    /// The newest revision here.
    pub revision: i64,
    /// The last log entry applied here.
    pub applied: u64,
    /// It follows and does not vote yet.
    pub learner: bool,
    /// It applies nothing though others do, or the disk of its log does not answer.
    #[serde(default)]
    pub stalled: bool,
    /// Its state is known to be damaged.
    #[serde(default)]
    pub damaged: bool,
    /// The version it runs.
    pub version: String,
}

/// A join token, without its secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Names it in lists.
    pub id: String,
    /// `server` or `agent`.
    pub role: String,
    /// What it was made for.
    pub description: String,
    /// When it was made, in seconds since 1970.
    pub created: i64,
    /// When it ends, in seconds since 1970; never, when absent.
    pub expires: Option<i64>,
}

/// A wish for a join token.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateToken {
    /// `server` or `agent`.
    pub role: String,
    /// What it is for.
    pub description: String,
    /// How long it is good for, in seconds; for ever, when absent.
    pub ttl_seconds: Option<i64>,
}

/// A new join token. The secret is in here and nowhere else.
#[derive(Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// The token itself.
    pub token: String,
    /// What is known of it from now on.
    pub info: TokenInfo,
}

/// How much room the store has.
#[derive(Debug, Serialize, Deserialize)]
pub struct QuotaInfo {
    /// Bytes it may take on each server; 0 for no bound.
    pub bytes: u64,
    /// Bytes it takes on the server that answers.
    pub used: u64,
    /// Alarms that are on, in words.
    pub alarms: Vec<String>,
}

impl QuotaInfo {
    /// Puts the alarms in words.
    pub fn new(bytes: u64, used: u64, alarms: &[AlarmMember]) -> Self {
        let words = |alarm: &AlarmMember| format!("{} of member {:x}", alarm.alarm().as_str_name(), alarm.member_id);
        Self { bytes, used, alarms: alarms.iter().map(words).collect() }
    }
}

/// A wish for the past of an object.
#[derive(Debug, Serialize, Deserialize)]
pub struct HistoryWish {
    /// Its kind, by any of its names: `deploy`, `Deployment`, `deployments.apps`.
    pub kind: String,
    /// Its namespace, if its kind has such.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// No more versions than this.
    pub limit: usize,
}

/// The past of an object, as far as the store has kept it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ObjectHistory {
    /// Nothing is kept from before this; none: nothing has gone yet.
    pub since: Option<Moment>,
    /// There are older versions than these.
    pub more: bool,
    /// Its versions, the newest first.
    pub versions: Vec<ObjectVersion>,
}

/// An object from one of its changes to the next.
#[derive(Debug, Serialize, Deserialize)]
pub struct ObjectVersion {
    /// The revision of the store that began it.
    pub revision: i64,
    /// When that was, if anybody knows: never later, and seldom more than ten seconds earlier.
    pub time: Option<String>,
    /// There was nothing by this name before.
    pub created: bool,
    /// The object; none: it was deleted.
    pub object: Option<Value>,
}

/// A revision of the store, and when it was made, if anybody knows.
#[derive(Debug, Serialize, Deserialize)]
pub struct Moment {
    /// The revision.
    pub revision: i64,
    /// The time.
    pub time: Option<String>,
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}", self.revision)?;
        self.time.iter().try_for_each(|time| write!(f, " of {time}"))
    }
}

/// A member of the store's group.
#[derive(Debug, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Its id, in hexadecimal.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Where other members reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// It follows and does not vote.
    pub learner: bool,
    /// It leads.
    pub leader: bool,
}

impl MemberInfo {
    /// Its name; or its id, while it has not started and has none.
    pub fn label(&self) -> &str {
        if self.name.is_empty() { &self.id } else { &self.name }
    }
}

/// The id of the one member that has `text` as its name or id; or else, in words, why there is none.
pub fn find_member(members: &[MemberInfo], text: &str) -> Result<u64, String> {
    let found: Vec<&str> = members.iter().filter(|one| one.label() == text || one.id == text).map(|one| &*one.id).collect();
    match found[..] {
        [id] => u64::from_str_radix(id, 16).map_err(|error| format!("the id {id}: {error}")),
        [] => {
            let names: Vec<&str> = members.iter().map(MemberInfo::label).collect();
            Err(format!("there is no member {text}: there are {}", names.join(", ")))
        }
        _ => Err(format!("several members are called {text}: say {}", found.join(" or "))),
    }
}

/// A server has issued new certificates for itself.
#[derive(Debug, Serialize, Deserialize)]
pub struct NewCertificates {
    /// When they end, in seconds since 1970.
    pub expires: i64,
}

/// Words to a failure, in the shape of a Kubernetes Status.
#[derive(Debug, Serialize, Deserialize)]
pub struct Failure {
    /// `Status`.
    pub kind: String,
    /// `Failure`.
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
    fn a_member_is_found_only_where_one_is_meant() {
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
            ("twin", Err("several members are called twin: say b2 or c3")),
            ("", Err("there is no member : there are m1, twin, twin, d4")),
        ] {
            assert_eq!(find_member(&members, text), expected.map_err(str::to_owned));
        }
    }
}
