//! How a worker enters its cluster, and what it remembers of it.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tricorn_client::{ClientIdentity, RemoteConfig, Servers, remote};
use tricorn_pki::files::{kept_key, read, read_identity, write_public};
use tricorn_pki::{RotatingIdentity, certificate_info};

use super::Config;
use crate::https::{authority_hash, check_directory, join, read_token, server_uri};
use crate::protocol::{Addon, AgentKit, BASE, JoinAgent, RENEW_BEFORE, Settings};

const FILE: &str = "agent.json";
/// A running worker looks this often whether its certificates run out, if not sooner.
const LOOK: Duration = Duration::from_hours(1);
/// The first pause after a renewal that has failed; it doubles.
const RETRY: Duration = Duration::from_secs(2);
/// It asks this often which servers there are.
const ASK_FOR_SERVERS: Duration = Duration::from_secs(30);
/// Such a question, or renewing, takes at most this long; with what it has the worker can go on.
const DEADLINE: Duration = Duration::from_secs(30);
/// Where a server hands out a worker's certificates.
const DOOR: &str = "/tricorn/v1/join/agent";

/// A worker's place in its cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Membership {
    /// The node's name.
    name: String,
    /// URLs of all API servers.
    pub servers: Vec<String>,
    /// What the cluster has agreed on.
    pub settings: Settings,
    /// The components that the servers have switched off.
    #[serde(default)]
    pub disabled: Vec<Addon>,
    /// The cluster keeps the name for this worker's keys. It does not for one that joined before clusters did so.
    #[serde(default)]
    name_is_kept: bool,
    /// Where its certificates are.
    #[serde(skip)]
    pub pki: PathBuf,
    /// Whom all its clients talk to.
    #[serde(skip)]
    in_use: Arc<Servers>,
}

impl Membership {
    /// A client of the API that shows the certificate `name`.
    pub fn client(&self, name: &str) -> Result<kube::Client> {
        let pair = read_identity(&self.pki, name)?;
        Ok(remote(&RemoteConfig {
            servers: self.in_use.clone(),
            ca_pem: read(&self.pki.join("ca.crt"))?,
            identity: Some(Arc::new(ClientIdentity::new(&pair.certificate_pem, &pair.key_pem)?)),
            bearer_token: None,
            default_namespace: "default".into(),
        })?)
    }

    /// Has its clients talk to its servers, and to those of the command line, which may be newer or the only ones within reach.
    fn use_servers(&self, config: &Config) -> Result<()> {
        let mut all = Vec::new();
        for url in self.servers.iter().chain(&config.servers) {
            let uri = server_uri(url)?;
            if !all.contains(&uri) {
                all.push(uri);
            }
        }
        Ok(self.in_use.replace(&all)?)
    }

    /// The same, and writes it down for the next start.
    fn save(&self, config: &Config) -> Result<()> {
        self.use_servers(config)?;
        Ok(write_public(&config.data_dir.join(FILE), &(serde_json::to_string_pretty(self)? + "\n"))?)
    }
}

/// Enters the cluster, or comes back into it. None when `stop` came first.
pub async fn enter(config: &Config, stop: &CancellationToken) -> Result<Option<Membership>> {
    let pki = config.data_dir.join("pki");
    if let Some(known) = remembered(config, &pki)? {
        let due = until_due(config.node_ip, &known).is_zero();
        return Ok(Some(if due { renewed(config, &known).await.unwrap_or(known) } else { known }));
    }
    if config.servers.is_empty() {
        bail!("no server: give --server https://HOST:6443");
    }
    let token = read_token(config.token.as_deref(), config.token_file.as_deref())?;
    let kit: Option<AgentKit> = join(&config.servers, &token, DOOR, &wish(config, &pki)?, stop).await?;
    kit.map(|kit| keep(config, pki, kit)).transpose()
}

/// Keeps a running worker's membership up to date. Returns when it should be started again: it has new certificates or none that count,
/// or DNS was switched on or off.
pub async fn upkeep(config: &Config, known: &Membership) -> Result<()> {
    let client = known.client("node")?;
    tokio::select! {
        () = renewal(config, known) => Ok(()),
        () = follow_servers(config, known.clone(), client) => Ok(()),
    }
}

/// Learns of servers that have joined or gone: one day none may be left of those that the worker began with.
/// Returns when DNS has been switched on or off.
async fn follow_servers(config: &Config, mut known: Membership, client: kube::Client) {
    loop {
        let (servers, disabled) = tokio::join!(fetch(&client, "servers"), fetch(&client, "disabled"));
        let now = Membership {
            servers: servers.unwrap_or_else(|| known.servers.clone()),
            disabled: disabled.unwrap_or_else(|| known.disabled.clone()),
            ..known.clone()
        };
        if (&now.servers, &now.disabled) != (&known.servers, &known.disabled) {
            tracing::info!(servers = now.servers.join(","), disabled = ?now.disabled, "the servers or the disabled components have changed");
            match now.save(config) {
                Ok(()) if now.disabled.contains(&Addon::Dns) != known.disabled.contains(&Addon::Dns) => return,
                Ok(()) => known = now,
                Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to save {FILE}"),
            }
        }
        tokio::time::sleep(ASK_FOR_SERVERS).await;
    }
}

/// The answer of one of the servers' own routes. None if there is none just now.
async fn fetch<T: DeserializeOwned>(client: &kube::Client, route: &str) -> Option<T> {
    let answer = async {
        let request = http::Request::get(format!("{BASE}/{route}")).body(Vec::new())?;
        anyhow::Ok(tokio::time::timeout(DEADLINE, client.request(request)).await.context("no answer in time")??)
    };
    answer.await.inspect_err(|error| tracing::debug!(route, error = format!("{error:#}"), "failed to ask the servers")).ok()
}

async fn renewal(config: &Config, known: &Membership) {
    let mut pause = RETRY;
    loop {
        let left = until_due(config.node_ip, known);
        // What is due already could not be had just now.
        tokio::time::sleep(if left.is_zero() { pause } else { left.min(LOOK) }).await;
        if until_due(config.node_ip, known).is_zero() {
            // With a certificate that has ended nothing can be asked for: it has to join again.
            if self::left(&known.pki, "node").is_none() || renewed(config, known).await.is_some() {
                return;
            }
            pause = (pause * 2).min(LOOK);
        }
    }
}

/// Asks for new certificates, with the node's present one: no join token is needed. None if they could not be had.
async fn renewed(config: &Config, known: &Membership) -> Option<Membership> {
    let renew = async {
        let wish = serde_json::to_vec(&wish(config, &known.pki)?)?;
        let ask = async |through: &Membership| {
            let request = http::Request::post(DOOR).header(http::header::CONTENT_TYPE, "application/json").body(wish.clone())?;
            tokio::time::timeout(DEADLINE, through.client("node")?.request::<AgentKit>(request)).await.context("no answer in time")
        };
        let kit = match ask(known).await? {
            // On a server's machine it may have that server's name, if it comes the way by which it joined.
            Err(kube::Error::Api(refusal)) if refusal.code == 409 && !config.servers.is_empty() => {
                let named = Membership { servers: Vec::new(), in_use: Arc::default(), ..known.clone() };
                named.use_servers(config)?;
                ask(&named).await??
            }
            kit => kit?,
        };
        keep(config, known.pki.clone(), kit)
    };
    match renew.await {
        Ok(membership) => {
            tracing::info!("the certificates of this worker are renewed");
            Some(membership)
        }
        Err(error) => {
            let error = format!("{error:#}");
            tracing::warn!(error, "could not renew the certificates of this worker; it goes on with the old ones, and tries again");
            None
        }
    }
}

/// What a server is asked to certify: always the same keys, since the cluster knows the worker by them. They are on disk before anybody
/// hears of them.
fn wish(config: &Config, pki: &Path) -> Result<JoinAgent> {
    Ok(JoinAgent {
        name: config.name.clone(),
        address: config.node_ip.to_string(),
        node_key: kept_key(pki, "node")?,
        serving_key: kept_key(pki, "kubelet")?,
        proxy_key: kept_key(pki, "proxy")?,
    })
}

/// Writes down what a server has handed out.
fn keep(config: &Config, pki: PathBuf, kit: AgentKit) -> Result<Membership> {
    for (file, certificate) in
        [("kubelet.crt", kit.serving_crt), ("proxy.crt", kit.proxy_crt), ("node.crt", kit.node_crt), ("ca.crt", kit.ca_crt)]
    {
        write_public(&pki.join(file), &certificate)?;
    }
    let membership = Membership {
        name: config.name.clone(),
        servers: kit.servers,
        settings: kit.settings,
        disabled: kit.disabled,
        name_is_kept: true,
        pki,
        in_use: Arc::default(),
    };
    membership.save(config)?;
    Ok(membership)
}

/// How long a certificate is still good for, and the names in it. None also if it is not of its key.
fn left(pki: &Path, name: &str) -> Option<(Duration, Vec<String>)> {
    let pair = read_identity(pki, name).ok()?;
    RotatingIdentity::new(&pair).ok()?;
    let info = certificate_info(&pair.certificate_pem).ok()?;
    Some((info.remaining(SystemTime::now())?, info.names))
}

/// How long it is until new certificates should be asked for. Nothing is left when one is of another address than the node's, or when the
/// cluster has yet to learn by which keys it knows the worker.
fn until_due(address: IpAddr, known: &Membership) -> Duration {
    if !known.name_is_kept {
        return Duration::ZERO;
    }
    let address = address.to_string();
    let good_for = ["kubelet", "node", "proxy"].map(|name| match left(&known.pki, name) {
        Some((left, names)) if name != "kubelet" || names.contains(&address) => left.saturating_sub(RENEW_BEFORE),
        _ => Duration::ZERO,
    });
    good_for.into_iter().min().unwrap_or_default()
}

/// What an earlier start has left, if the cluster still knows this worker by it.
fn remembered(config: &Config, pki: &Path) -> Result<Option<Membership>> {
    let path = config.data_dir.join(FILE);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    let mut known: Membership =
        serde_json::from_slice(&bytes).with_context(|| format!("{} is damaged: delete it, and the worker joins again", path.display()))?;
    if known.name != config.name {
        bail!(
            "the data directory {} is that of worker {}, this one is called {}: use --name {}, or another --data-dir",
            config.data_dir.display(),
            known.name,
            config.name,
            known.name
        );
    }
    if let Ok(authority) = read(&pki.join("ca.crt")) {
        check_directory(&config.data_dir, &authority_hash(&authority)?, config.token.as_deref(), config.token_file.as_deref())?;
    }
    if left(pki, "node").is_none() {
        tracing::warn!(
            servers = known.servers.join(","),
            "this worker's certificate has ended or is lost: it needs a good join token, and a --server that is there"
        );
        return Ok(None);
    }
    known.use_servers(config)?;
    known.pki = pki.to_owned();
    Ok(Some(known))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tricorn_pki::files::write_identity;
    use tricorn_pki::{Authority, Profile};

    use super::*;

    #[test]
    fn certificates_are_due_before_they_end_and_when_they_do_not_fit() {
        let (dir, now, year) = (tempfile::tempdir().unwrap(), SystemTime::now(), Duration::from_hours(365 * 24));
        let address = IpAddr::from([10, 0, 0, 1]);
        let authority = Authority::create("ca", now, year).unwrap();
        let issue = |name: &str, lifetime: Duration| {
            let profile = Profile::server(name, vec![address.to_string()], lifetime);
            write_identity(dir.path(), name, &authority.issue(&profile, now).unwrap()).unwrap();
        };
        for name in ["kubelet", "node", "proxy"] {
            issue(name, year);
        }
        // As a worker that joined before names were kept has it.
        let text = r#"{"name": "w1", "servers": [], "settings": {"cluster_cidr": "10.42.0.0/16", "service_cidr": "10.43.0.0/16",
            "cluster_dns": "10.43.0.10", "cluster_domain": "cluster.local"}}"#;
        let mut known: Membership = serde_json::from_str(text).unwrap();
        known.pki = dir.path().to_owned();
        assert!(until_due(address, &known).is_zero());
        known.name_is_kept = true;
        assert!(until_due(address, &known) > Duration::from_hours(270 * 24));
        assert!(until_due(IpAddr::from([10, 0, 0, 2]), &known).is_zero());
        issue("proxy", RENEW_BEFORE);
        assert!(until_due(address, &known).is_zero());
    }
}
