//! An agent's membership: joining, `agent.json`, certificate renewal and the list of servers.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use tricorn_client::{ClientIdentity, RemoteConfig, Servers, remote};
use tricorn_net::Backoff;
use tricorn_pki::files::{load_or_create_key, read, read_identity, write_public};
use tricorn_pki::{RotatingIdentity, certificate_info, sha256_hex};

use super::TokenSource;
use super::client::{join, server_uri};
use crate::protocol::{Addon, BASE_PATH, JoinAgentRequest, JoinAgentResponse, NetworkSettings, RENEW_BEFORE, WorkerTrust};

const FILE_NAME: &str = "agent.json";
/// The longest time between two checks for expiring certificates.
const MAX_CHECK_INTERVAL: Duration = Duration::from_hours(1);
const RENEWAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), MAX_CHECK_INTERVAL);
/// How often the agent refreshes the list of servers.
const SERVER_LIST_INTERVAL: Duration = Duration::from_secs(30);
/// How often the agent asks whether the cluster's keys were rotated. The question also tells the server which certificates it uses.
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// After this the agent continues with the certificates and servers that it has.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The components that run in agents.
const AGENT_ADDONS: [Addon; 5] = [Addon::Dns, Addon::Network, Addon::NetworkPolicy, Addon::Proxy, Addon::LoadBalancer];
const JOIN_PATH: &str = "/tricorn/v1/join/agent";

/// What an agent needs to join a cluster.
#[derive(Clone, Debug)]
pub struct AgentJoinConfig {
    /// The node's name.
    pub name: String,
    /// The node's addresses: one, or one of each family with the primary first.
    pub node_ips: Vec<IpAddr>,
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// The API servers from the command line. The cluster supplies the others.
    pub servers: Vec<String>,
    /// The join token, needed only while the agent has no valid certificate.
    pub token: TokenSource,
}

/// What an agent knows of its cluster. Saved as `agent.json`, so that it can start while no server is reachable.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AgentMembership {
    /// The node's name.
    name: String,
    /// URLs of all API servers.
    pub servers: Vec<String>,
    /// The cluster's network settings.
    pub settings: NetworkSettings,
    /// The components that the servers have switched off.
    #[serde(default)]
    pub disabled: Vec<Addon>,
    /// The rotation of the cluster's keys that its certificates reflect.
    #[serde(default)]
    generation: i64,
    /// The hashes of all CAs that the cluster has had. The token that the agent joined with may name an earlier one.
    #[serde(default)]
    authority_hashes: Vec<String>,
    /// The directory of its keys and certificates.
    #[serde(skip)]
    pub pki: PathBuf,
    /// The endpoint list that all its clients share.
    #[serde(skip)]
    endpoints: Arc<Servers>,
}

impl AgentMembership {
    /// An API client that authenticates with the certificate `name`.
    pub fn client(&self, name: &str) -> Result<kube::Client> {
        let pair = read_identity(&self.pki, name)?;
        Ok(remote(&RemoteConfig {
            servers: self.endpoints.clone(),
            ca_pem: read(&self.pki.join("ca.crt"))?,
            identity: Some(Arc::new(ClientIdentity::new(&pair.certificate_pem, &pair.key_pem)?)),
            bearer_token: None,
            default_namespace: "default".into(),
        })?)
    }

    /// Points the clients at the servers from the command line, which may be nearer or the only reachable ones, then at the known ones.
    fn use_servers(&self, config: &AgentJoinConfig) -> Result<()> {
        let mut all = Vec::new();
        for url in config.servers.iter().chain(&self.servers) {
            let uri = server_uri(url)?;
            if !all.contains(&uri) {
                all.push(uri);
            }
        }
        Ok(self.endpoints.replace(&all)?)
    }

    /// Updates the clients' endpoints and writes `agent.json`.
    fn save(&self, config: &AgentJoinConfig) -> Result<()> {
        self.use_servers(config)?;
        Ok(write_public(&config.data_dir.join(FILE_NAME), &(serde_json::to_string_pretty(self)? + "\n"))?)
    }
}

/// Loads the saved membership, or joins the cluster with the token. Returns `None` if `stop` is cancelled first.
pub async fn join_agent(config: &AgentJoinConfig, stop: &CancellationToken) -> Result<Option<AgentMembership>> {
    let pki = config.data_dir.join("pki");
    if let Some(membership) = load(config, &pki)? {
        let due = time_until_renewal(&config.node_ips, &membership).is_zero();
        return Ok(Some(if due { try_renew(config, &membership, 0).await.unwrap_or(membership) } else { membership }));
    }
    if config.servers.is_empty() {
        bail!("no server: give --server https://HOST:6443");
    }
    let token = config.token.read()?;
    let response: Option<JoinAgentResponse> = join(&config.servers, &token, JOIN_PATH, &join_request(config, &pki)?, stop).await?;
    response.map(|response| save_response(config, pki, response)).transpose()
}

/// Keeps the server list and the certificates up to date. Returns when the agent must restart its components: the certificates were renewed
/// or have expired, or one of them was switched on or off.
pub async fn maintain_membership(config: &AgentJoinConfig, membership: &AgentMembership) -> Result<()> {
    let client = membership.client("node")?;
    tokio::select! {
        () = wait_for_renewal(config, membership) => Ok(()),
        () = wait_for_rotation(config, membership, &client) => Ok(()),
        () = follow_servers(config, membership.clone(), client.clone()) => Ok(()),
    }
}

/// Returns once the certificates have been renewed after a rotation of the cluster's keys.
async fn wait_for_rotation(config: &AgentJoinConfig, membership: &AgentMembership, client: &kube::Client) {
    let route = format!("rotation/workers/{}", membership.generation);
    loop {
        tokio::time::sleep(ROTATION_CHECK_INTERVAL).await;
        let wanted = fetch::<i64>(client, &route).await.filter(|wanted| *wanted > membership.generation);
        if let Some(wanted) = wanted
            && try_renew(config, membership, wanted).await.is_some()
        {
            return;
        }
    }
}

/// Tracks servers that join and leave, since all of the original ones may be replaced in time. Returns when one of
/// [`AGENT_ADDONS`] is switched on or off.
async fn follow_servers(config: &AgentJoinConfig, mut membership: AgentMembership, client: kube::Client) {
    loop {
        let (servers, disabled) = tokio::join!(fetch(&client, "servers"), fetch(&client, "disabled"));
        let latest = AgentMembership {
            servers: servers.unwrap_or_else(|| membership.servers.clone()),
            disabled: disabled.unwrap_or_else(|| membership.disabled.clone()),
            ..membership.clone()
        };
        if (&latest.servers, &latest.disabled) != (&membership.servers, &membership.disabled) {
            let disabled = serde_json::to_string(&latest.disabled).unwrap_or_default();
            tracing::info!(servers = latest.servers.join(","), %disabled, "the list of servers or of disabled components changed");
            let is_switched = |addon: &Addon| latest.disabled.contains(addon) != membership.disabled.contains(addon);
            match latest.save(config) {
                Ok(()) if AGENT_ADDONS.iter().any(is_switched) => return,
                Ok(()) => membership = latest,
                Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to save agent.json"),
            }
        }
        tokio::time::sleep(SERVER_LIST_INTERVAL).await;
    }
}

/// Gets a route under `/tricorn/v1/`. Returns `None` on any failure.
async fn fetch<T: DeserializeOwned>(client: &kube::Client, route: &str) -> Option<T> {
    let response = async {
        let request = http::Request::get(format!("{BASE_PATH}/{route}")).body(Vec::new())?;
        anyhow::Ok(tokio::time::timeout(REQUEST_TIMEOUT, client.request(request)).await.context("the request timed out")??)
    };
    response.await.inspect_err(|error| tracing::debug!(route, error = format!("{error:#}"), "failed to query the servers")).ok()
}

/// Returns once the certificates have been renewed, or the node certificate has expired.
async fn wait_for_renewal(config: &AgentJoinConfig, membership: &AgentMembership) {
    // A secondary address is asked for only at the start. A server that ignores it would otherwise make the agent restart forever.
    let primary = config.node_ips.get(..1).unwrap_or_default();
    let mut failures = 0;
    loop {
        let left = time_until_renewal(primary, membership);
        // If renewal is already due, the last attempt failed.
        tokio::time::sleep(if left.is_zero() { RENEWAL_BACKOFF.delay(failures) } else { left.min(MAX_CHECK_INTERVAL) }).await;
        if time_until_renewal(primary, membership).is_zero() {
            // An expired certificate cannot authenticate a renewal, so the agent has to join again.
            if remaining_lifetime(&membership.pki, "node").is_none() || try_renew(config, membership, 0).await.is_some() {
                return;
            }
            failures += 1;
        }
    }
}

/// Renews the certificates, authenticating with the current one instead of a join token. They must be at least of `generation`. Logs a
/// failure and returns `None`.
async fn try_renew(config: &AgentJoinConfig, membership: &AgentMembership, generation: i64) -> Option<AgentMembership> {
    let renew = async {
        let body = serde_json::to_vec(&join_request(config, &membership.pki)?)?;
        let send = async |through: &AgentMembership| {
            let request = http::Request::post(JOIN_PATH).header(http::header::CONTENT_TYPE, "application/json").body(body.clone())?;
            tokio::time::timeout(REQUEST_TIMEOUT, through.client("node")?.request::<JoinAgentResponse>(request))
                .await
                .context("the request timed out")
        };
        let response = match send(membership).await? {
            // An agent that shares a server's machine and name is accepted only through the address that it joined by.
            Err(kube::Error::Api(status)) if status.code == 409 && !config.servers.is_empty() => {
                let via_flags = AgentMembership { servers: Vec::new(), endpoints: Arc::default(), ..membership.clone() };
                via_flags.use_servers(config)?;
                send(&via_flags).await??
            }
            response => response?,
        };
        ensure!(
            response.trust.as_ref().map_or(0, |trust| trust.generation) >= generation,
            "the server has not changed to the new keys yet"
        );
        save_response(config, membership.pki.clone(), response)
    };
    match renew.await {
        Ok(membership) => {
            tracing::info!("renewed the worker's certificates");
            Some(membership)
        }
        Err(error) => {
            let error = format!("{error:#}");
            tracing::warn!(error, "failed to renew the worker's certificates; keeping the current ones and retrying");
            None
        }
    }
}

/// The keys never change, because they prove ownership of the node name. They are saved before any server sees them.
fn join_request(config: &AgentJoinConfig, pki: &Path) -> Result<JoinAgentRequest> {
    Ok(JoinAgentRequest {
        name: config.name.clone(),
        address: config.node_ips.first().context("this node has no address: set --node-ip")?.to_string(),
        secondary_address: config.node_ips.get(1).copied(),
        node_key: load_or_create_key(pki, "node")?,
        serving_key: load_or_create_key(pki, "kubelet")?,
        proxy_key: load_or_create_key(pki, "proxy")?,
    })
}

/// Saves the certificates and settings that a server sent.
fn save_response(config: &AgentJoinConfig, pki: PathBuf, response: JoinAgentResponse) -> Result<AgentMembership> {
    let trust = response.trust.unwrap_or(WorkerTrust { generation: 0, ca_bundle: response.ca_crt, authority_hashes: Vec::new() });
    // `agent.json` comes last, so after a crash in between the agent asks for these certificates again.
    for (file, certificate) in [
        ("kubelet.crt", response.serving_crt),
        ("proxy.crt", response.proxy_crt),
        ("node.crt", response.node_crt),
        ("ca.crt", trust.ca_bundle),
    ] {
        write_public(&pki.join(file), &certificate)?;
    }
    let membership = AgentMembership {
        name: config.name.clone(),
        servers: response.servers,
        settings: response.settings,
        disabled: response.disabled,
        generation: trust.generation,
        authority_hashes: trust.authority_hashes,
        pki,
        endpoints: Arc::default(),
    };
    membership.save(config)?;
    Ok(membership)
}

/// The remaining lifetime and subject alternative names of a certificate. `None` if it is missing, expired or does not match its key.
fn remaining_lifetime(pki: &Path, name: &str) -> Option<(Duration, Vec<String>)> {
    let pair = read_identity(pki, name).ok()?;
    RotatingIdentity::new(&pair).ok()?;
    let info = certificate_info(&pair.certificate_pem).ok()?;
    Some((info.remaining(SystemTime::now())?, info.names))
}

/// Zero if a certificate is unusable or expires soon, or if the serving certificate lacks one of `addresses`.
fn time_until_renewal(addresses: &[IpAddr], membership: &AgentMembership) -> Duration {
    let has_addresses = |names: &[String]| addresses.iter().all(|address| names.contains(&address.to_string()));
    let remaining = ["kubelet", "node", "proxy"].map(|name| match remaining_lifetime(&membership.pki, name) {
        Some((left, names)) if name != "kubelet" || has_addresses(&names) => left.saturating_sub(RENEW_BEFORE),
        _ => Duration::ZERO,
    });
    remaining.into_iter().min().unwrap_or_default()
}

/// The hashes of the CAs that a worker trusts, as in join tokens.
pub(super) fn trusted_authority_hashes(pki: &Path) -> Result<Vec<String>> {
    Ok(CertificateDer::pem_slice_iter(read(&pki.join("ca.crt"))?.as_bytes())
        .flatten()
        .map(|certificate| sha256_hex(&certificate))
        .collect())
}

/// Loads `agent.json`. Returns `None` if there is none, or if the node certificate is no longer valid.
fn load(config: &AgentJoinConfig, pki: &Path) -> Result<Option<AgentMembership>> {
    let path = config.data_dir.join(FILE_NAME);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    let mut membership: AgentMembership = serde_json::from_slice(&bytes)
        .with_context(|| format!("{} is damaged: delete it to make the worker join again", path.display()))?;
    if membership.name != config.name {
        bail!(
            "the data directory {} belongs to worker {}, but this worker is named {}: use --name {}, or another --data-dir",
            config.data_dir.display(),
            membership.name,
            config.name,
            membership.name
        );
    }
    if let Ok(trusted) = trusted_authority_hashes(pki) {
        let hashes = [trusted, membership.authority_hashes.clone()].concat();
        config.token.check_same_cluster(&config.data_dir, &hashes).map_err(|error| {
            anyhow!("{error}. If this worker has missed a rotation of the cluster's CA, delete {} to make it join again", path.display())
        })?;
    }
    if remaining_lifetime(pki, "node").is_none() {
        tracing::warn!(
            servers = membership.servers.join(","),
            "the worker's certificate has expired or is missing; joining again needs a valid token and a reachable --server"
        );
        return Ok(None);
    }
    membership.use_servers(config)?;
    membership.pki = pki.to_owned();
    Ok(Some(membership))
}

#[cfg(test)]
mod tests {
    use tricorn_pki::files::write_identity;
    use tricorn_pki::{Authority, Profile};

    use super::*;

    #[test]
    fn renewal_is_due_before_expiry_and_when_the_address_changes() {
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
        let text = r#"{"name": "w1", "name_is_kept": true, "servers": [], "settings": {"cluster_cidr": "10.42.0.0/16", "service_cidr": "10.43.0.0/16",
            "cluster_dns": "10.43.0.10", "cluster_domain": "cluster.local"}}"#;
        let mut membership: AgentMembership = serde_json::from_str(text).unwrap();
        membership.pki = dir.path().to_owned();
        assert!(time_until_renewal(&[address], &membership) > Duration::from_hours(270 * 24));
        assert!(time_until_renewal(&[IpAddr::from([10, 0, 0, 2])], &membership).is_zero());
        assert!(time_until_renewal(&[address, "fd00::1".parse().unwrap()], &membership).is_zero());
        issue("proxy", RENEW_BEFORE);
        assert!(time_until_renewal(&[address], &membership).is_zero());
    }
}
