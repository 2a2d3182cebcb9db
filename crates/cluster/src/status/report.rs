//! What one server reports about itself, at `/tricorn/v1/health`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tricorn_meta::Timestamp;
use tricorn_network::load_balancer::FloatingAddress;
use tricorn_store::Store;

use crate::backup::{LastBackup, last_backup};
use crate::protocol::{MemberInfo, QuotaInfo};

/// How long a report waits for a quorum, and for each thing that it reads from a disk that may hang.
pub(super) const READ_TIMEOUT: Duration = Duration::from_millis(1500);

/// One server's view. Every field is optional on the wire, so that other releases can read it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerReport {
    /// Its name.
    pub name: String,
    /// The version it runs.
    pub version: String,
    /// Its cluster's id, in hexadecimal.
    pub cluster_id: Option<String>,
    /// The name of the leader, if it knows one.
    pub leader: Option<String>,
    /// The current Raft term.
    pub term: u64,
    /// The latest revision on this server.
    pub revision: i64,
    /// The index of the last log entry that it has applied.
    pub applied: u64,
    /// Whether it has just completed a linearizable read.
    pub has_quorum: bool,
    /// Whether it has stopped applying entries, or its WAL disk hangs.
    pub stalled: bool,
    /// Whether its data is known to be corrupt.
    pub damaged: bool,
    /// Descriptions of the store's active alarms.
    pub alarms: Vec<String>,
    /// Whether the store refuses writes for lack of space.
    pub full: bool,
    /// The members. Without a quorum, the list may be out of date.
    pub members: Vec<MemberHealth>,
    /// The API's port on every server.
    pub api_port: u16,
    /// Its `--vip`.
    pub vip: Option<IpAddr>,
    /// Whether its kernel has that address.
    pub holds_vip: bool,
    /// When the first of its certificates expires, in Unix seconds.
    pub certificates_expire: Option<i64>,
    /// When the first of the certificate authorities expires, in Unix seconds.
    pub authorities_expire: Option<i64>,
    /// The newest backup that it knows of.
    pub last_backup: Option<LastBackup>,
    /// The seconds between its scheduled backups.
    pub backup_interval_seconds: Option<u64>,
    /// The values of the flags that should be the same on all servers.
    pub settings: BTreeMap<String, String>,
    /// Why parts of this report are missing.
    pub errors: Vec<String>,
}

/// A member, as the reporting server sees it.
#[derive(Debug, Serialize, Deserialize)]
pub struct MemberHealth {
    /// Its name, role and addresses.
    #[serde(flatten)]
    pub member: MemberInfo,
    /// Whether it answered that server's last probe; `None` if that is unknown.
    #[serde(default)]
    pub reachable: Option<bool>,
}

impl ServerReport {
    /// Reads what the store, the kernel and the certificates in `data_dir` say. The caller adds the fields that come from flags.
    pub(crate) async fn read(store: &Store, data_dir: &Path, vip: Option<IpAddr>) -> Self {
        let pki = data_dir.join("pki");
        let has_leader = store.leadership().borrow().leader.is_some();
        let (confirmed, expiry, backup, held) = tokio::join!(
            async { if has_leader { timeout(READ_TIMEOUT, members(store, true)).await.ok()?.ok() } else { None } },
            within("read the certificates", async { tokio::task::spawn_blocking(move || first_expiries(&pki)).await? }),
            within("read the last backup", last_backup(store)),
            within("list the host's addresses", async {
                let Some(vip) = vip else { return Ok(false) };
                Ok(FloatingAddress(vip).is_held().await?)
            }),
        );
        let has_quorum = confirmed.is_some();
        let listed = match confirmed {
            Some(listed) => Ok(listed),
            None => members(store, false).await.context("list the members"),
        };
        let errors = [expiry.as_ref().err(), backup.as_ref().err(), held.as_ref().err(), listed.as_ref().err()];
        let errors = errors.into_iter().flatten().map(|error| format!("failed to {error:#}")).collect();

        let (status, leadership) = (store.status(), store.leadership().borrow().clone());
        let peers = store.peers().into_iter().filter(|(_, peer)| peer.is_active || peer.missed_probes > 0);
        let peers = peers.map(|(id, peer)| (id, peer.is_active)).chain([(status.member_id, true)]);
        let reachable: BTreeMap<String, bool> = peers.map(|(id, is_active)| (format!("{id:x}"), is_active)).collect();
        let with_health = |member: MemberInfo| MemberHealth { reachable: reachable.get(&member.id).copied(), member };
        let [certificates_expire, authorities_expire] = expiry.unwrap_or_default();
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: Some(format!("{:x}", status.cluster_id)),
            leader: leadership.leader.map(|_| leadership.leader_name),
            term: status.term,
            revision: status.revision,
            applied: status.applied_index,
            has_quorum,
            stalled: store.is_stalled(),
            damaged: status.is_damaged,
            alarms: QuotaInfo::new(status.quota, status.db_size, &store.alarms()).alarms,
            full: store.is_full(),
            members: listed.unwrap_or_default().into_iter().map(with_health).collect(),
            vip,
            holds_vip: held.unwrap_or_default(),
            certificates_expire,
            authorities_expire,
            last_backup: backup.unwrap_or_default(),
            errors,
            ..Self::default()
        }
    }

    /// Orders reports by how much their view of the cluster can be trusted.
    pub(super) fn freshness(&self) -> (bool, u64, u64) {
        (self.has_quorum, self.term, self.applied)
    }
}

async fn within<T>(operation: &'static str, read: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(READ_TIMEOUT, read).await.context(operation)?.context(operation)
}

/// When the first certificate in `pki` expires, and when the first certificate authority does.
fn first_expiries(pki: &Path) -> Result<[Option<i64>; 2]> {
    let mut first = [None; 2];
    for entry in std::fs::read_dir(pki)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "crt") {
            let info = tricorn_pki::certificate_info(&tricorn_pki::files::read(&path)?).with_context(|| path.display().to_string())?;
            let (expires, first) = (Timestamp::from(info.not_after).seconds(), &mut first[usize::from(info.is_authority)]);
            *first = Some(expires.min(first.unwrap_or(expires)));
        }
    }
    Ok(first)
}

/// The store's members. A `linearizable` list needs a quorum.
pub(crate) async fn members(store: &Store, linearizable: bool) -> tricorn_store::Result<Vec<MemberInfo>> {
    let members = store.members(linearizable).await?;
    let leader = store.leadership().borrow().leader;
    let members = members.into_iter().map(|entry| MemberInfo {
        id: format!("{:x}", entry.id),
        name: entry.member.name,
        peer_urls: entry.member.peer_urls,
        client_urls: entry.member.client_urls,
        learner: entry.is_learner,
        leader: leader == Some(entry.id),
    });
    Ok(members.collect())
}

/// The host of a member's first peer URL, with brackets if it is an IPv6 address.
pub(crate) fn peer_host(peer_urls: &[String]) -> Option<String> {
    Some(peer_urls.first()?.parse::<http::Uri>().ok()?.host()?.to_owned())
}
