//! `members.json` in a server's data directory: where the servers were when it last ran.
//!
//! Its kubeconfig names only one address, which may be the virtual IP. With this file, commands find the servers when that is gone.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use http::Uri;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tricorn_store::Store;

use super::report::{members, peer_host};
use crate::protocol::MemberInfo;

const FILE_NAME: &str = "members.json";
/// How often the member list in memory is compared with the file's. The store has no notification for it.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a command waits for the virtual IP before it uses the server's own address.
const VIP_TIMEOUT: Duration = Duration::from_millis(500);

/// A member and its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownServer {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) learner: bool,
    /// The `HOST:PORT` of its API.
    pub(super) api: String,
    pub(super) peer_url: String,
}

impl KnownServer {
    pub(super) fn of(member: &MemberInfo, api_port: u16) -> Self {
        Self {
            id: member.id.clone(),
            name: member.label().to_owned(),
            learner: member.learner,
            api: format!("{}:{api_port}", peer_host(&member.peer_urls).unwrap_or_default()),
            peer_url: member.peer_urls.first().cloned().unwrap_or_default(),
        }
    }
}

/// The file's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownServers {
    /// The API of the server that wrote it.
    own: SocketAddr,
    vip: Option<SocketAddr>,
    pub(super) servers: Vec<KnownServer>,
}

impl KnownServers {
    /// The file in `dir`, if it describes the cluster at `url`. It is only a hint, so one that cannot be read counts as missing.
    pub(super) fn read(dir: &Path, url: &Uri) -> Option<Self> {
        let known: Self = serde_json::from_slice(&std::fs::read(dir.join(FILE_NAME)).ok()?).ok()?;
        let authority = url.authority()?.as_str();
        let is_named = |address: SocketAddr| authority.parse() == Ok(address);
        (is_named(known.own) || known.vip.is_some_and(is_named) || known.servers.iter().any(|one| one.api == authority)).then_some(known)
    }
}

/// Keeps the file in `data_dir` up to date, for the server whose API is at `own`. It never returns.
pub async fn record_servers(store: &Store, data_dir: &Path, own: SocketAddr, vip: Option<IpAddr>) {
    let (mut written, mut has_failed) = (None, false);
    loop {
        if let Ok(members) = members(store, false).await {
            let servers = members.iter().map(|member| KnownServer::of(member, own.port())).collect();
            let known = KnownServers { own, vip: vip.map(|vip| SocketAddr::new(vip, own.port())), servers };
            if written.as_ref() != Some(&known) {
                match write(data_dir, &known).await {
                    Ok(()) => (written, has_failed) = (Some(known), false),
                    Err(_) if has_failed => {}
                    Err(error) => {
                        tracing::warn!(error = format!("{error:#}"), "failed to record the servers' addresses for `tricorn status`");
                        has_failed = true;
                    }
                }
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn write(dir: &Path, known: &KnownServers) -> Result<()> {
    let (path, text) = (dir.join(FILE_NAME), serde_json::to_string_pretty(known)? + "\n");
    Ok(tokio::task::spawn_blocking(move || tricorn_pki::files::write_public(&path, &text)).await??)
}

/// Points `config` at the server in `data_dir` if it names that server's virtual IP, and no one answers there. Backups and the member list
/// matter most when there is no quorum.
pub async fn bypass_missing_vip(config: &mut kube::Config, data_dir: &Path) {
    let Some(KnownServers { own, vip: Some(vip), .. }) = KnownServers::read(data_dir, &config.cluster_url) else { return };
    if config.cluster_url.authority().is_some_and(|authority| authority.as_str().parse() == Ok(vip))
        && !matches!(tokio::time::timeout(VIP_TIMEOUT, TcpStream::connect(vip)).await, Ok(Ok(_)))
        && let Ok(url) = format!("https://{own}").parse()
    {
        config.cluster_url = url;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_virtual_ip_that_does_not_answer_is_bypassed() {
        // The socket keeps the port, and refuses connections until it listens.
        let (dir, socket) = (tempfile::tempdir().unwrap(), tokio::net::TcpSocket::new_v4().unwrap());
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let vip = socket.local_addr().unwrap();
        write(dir.path(), &KnownServers { own: ([10, 0, 0, 11], 6443).into(), vip: Some(vip), servers: Vec::new() }).await.unwrap();
        let used_for = async |authority: &str| {
            let mut config = kube::Config::new(format!("https://{authority}").parse().unwrap());
            bypass_missing_vip(&mut config, dir.path()).await;
            config.cluster_url.authority().unwrap().to_string()
        };
        assert_eq!(used_for(&vip.to_string()).await, "10.0.0.11:6443");
        assert_eq!(used_for("other.example.org:6443").await, "other.example.org:6443");
        let _listener = socket.listen(1).unwrap();
        assert_eq!(used_for(&vip.to_string()).await, vip.to_string());
    }
}
