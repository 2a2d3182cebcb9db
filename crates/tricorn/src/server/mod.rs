//! One server of the group: store, etcd's door, the API, and what runs where the store leads.

mod encryption;
mod history;
mod lead;
mod networks;
mod nodes;
mod routes;
mod state;
mod tokens;
mod trust;

pub use encryption::EncryptionFile;
pub use networks::default_cluster_dns;
pub use state::ServerFile;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, bail};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tricorn_apiserver::{AllowedOrigin, ApiServer, ApiServerConfig, Audit, Listening, RuntimeConfig};
use tricorn_etcd_api::{EtcdApi, EtcdApiConfig};
use tricorn_meta::ServiceAddresses;
use tricorn_pki::{Allowed, Authorities, ClientAuth, Handshake, JoinToken, Role, client_config, server_config};
use tricorn_registry::Registry;
use tricorn_store::{AutoCompaction, Bootstrap, End, PeerListen, PeerTls, Store, StoreConfig, Timing};
use tricorn_store_rocksdb::{RocksDisk, RocksOptions};

use crate::https::{check_directory, join, read_token};
use crate::protocol::{Addon, JoinServer, ServerKit, Settings};
use crate::{lock, open_files};
use lead::Lead;
use networks::{check_settings, ipv4_network};
use routes::Desk;
use state::{Forcing, JOIN_ANEW, OR_RESTORE};
use tokens::Tokens;
use trust::{Certificates, Names, Trust};

/// How often a server that waits for a quorum says so.
const STILL_WAITING: Duration = Duration::from_secs(10);
/// How long the store may take to close. One that has failed gets no signal that would end the wait.
const CLOSING: Duration = Duration::from_secs(20);
/// How long a server that has joined waits for its vote before it serves all the same.
const VOTE: Duration = Duration::from_secs(30);
/// A file in `pki/` of a server that did not make those keys.
const JOINED: &str = "joined";
/// One there of the server that did, once a cluster has begun with them.
const FOUNDED: &str = "founded";

/// Everything a server is told.
pub struct Config {
    /// Its name.
    pub name: String,
    /// Where it keeps everything.
    pub data_dir: PathBuf,
    /// It begins a new cluster, if its data directory is empty.
    pub cluster_init: bool,
    /// Servers of the cluster to join, if its data directory is empty.
    pub join: Vec<String>,
    /// The join token.
    pub token: Option<String>,
    /// The file with the join token.
    pub token_file: Option<PathBuf>,
    /// Where others reach it.
    pub advertise_address: IpAddr,
    /// Where it listens.
    pub bind_address: IpAddr,
    /// The API's port.
    pub api_port: u16,
    /// The port of clients of the store.
    pub etcd_port: u16,
    /// The port of other members.
    pub peer_port: u16,
    /// Further names in its certificate.
    pub tls_san: Vec<String>,
    /// What all servers agree on; taken from the cluster by one that joins.
    pub settings: Settings,
    /// The components that are switched off.
    pub disabled: Vec<Addon>,
    /// How long a node may be silent.
    pub node_monitor_grace: Duration,
    /// Bytes that the store may take; 0 for no bound.
    pub quota_bytes: u64,
    /// What of the past goes by itself.
    pub auto_compaction: AutoCompaction,
    /// Between two times that all files of the store's state are read; zero for never.
    pub scrub_interval: Duration,
    /// Heartbeats and elections.
    pub timing: Timing,
    /// How large a request to the store may be.
    pub limits: tricorn_mvcc::Limits,
    /// It goes on without the others, which are lost.
    pub force_new_cluster: bool,
    /// Bytes of the store's rows kept in memory.
    pub cache_bytes: usize,
    /// How it serves the Kubernetes API.
    pub api: ApiSettings,
}

/// What a server is told of the Kubernetes API. [`ApiServerConfig`] says what each means.
pub struct ApiSettings {
    pub encryption: EncryptionFile,
    pub audit: Option<Arc<Audit>>,
    pub priority_and_fairness: bool,
    pub max_reading_requests: usize,
    pub max_mutating_requests: usize,
    pub cors_allowed_origins: Vec<AllowedOrigin>,
    pub goaway_chance: f64,
    pub runtime_config: RuntimeConfig,
}

impl ApiSettings {
    fn over(&self, defaults: ApiServerConfig) -> ApiServerConfig {
        ApiServerConfig {
            audit: self.audit.clone(),
            priority_and_fairness: self.priority_and_fairness,
            max_reading_requests: self.max_reading_requests,
            max_mutating_requests: self.max_mutating_requests,
            cors_allowed_origins: self.cors_allowed_origins.clone(),
            goaway_chance: self.goaway_chance,
            runtime_config: self.runtime_config.clone(),
            ..defaults
        }
    }
}

impl Config {
    fn peer_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.advertise_address, self.peer_port))
    }

    fn client_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.advertise_address, self.etcd_port))
    }

    fn api_url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.advertise_address, self.api_port))
    }
}

/// How this start of a server relates to its group.
struct Entry {
    trust: Trust,
    settings: Settings,
    bootstrap: Bootstrap,
    /// Nothing of this server is known to be complete yet.
    fresh: bool,
    founder: bool,
    /// It is to go on without the others.
    is_forced: bool,
}

/// Runs a server until `stop`, then ends it in good order.
pub async fn run(config: Config, stop: CancellationToken) -> Result<()> {
    let _held = lock::take(&config.data_dir)?;
    let _following = AbortOnDropHandle::new(tokio::spawn(config.api.encryption.clone().follow()));
    let listener = claim_ports(&config).await?;
    let Some(entry) = enter(&config, &stop).await? else { return Ok(()) };
    let (service_network, service_prefix_bits) = ipv4_network(&entry.settings.service_cidr, "--service-cidr")?;
    let trust = Arc::new(entry.trust);
    let names = Names {
        name: config.name.clone(),
        address: config.advertise_address,
        service: ServiceAddresses::new(service_network, service_prefix_bits).first().into(),
        domain: entry.settings.cluster_domain.clone(),
        further: config.tls_san.clone(),
    };
    let answers_at = names.all();
    let certificates = Arc::new(Certificates::issue(trust.clone(), &config.data_dir, config.api_url(), names)?);
    // From now on: certificates that were issued by a wrong clock would keep this server from ever finding a leader.
    let _renewing = AbortOnDropHandle::new(tokio::spawn(certificates.clone().keep()));
    let is_forced = entry.is_forced;
    let store = store_config(&config, &trust, &certificates, entry.bootstrap, is_forced)?;
    let Some(store) = open_store(store, &stop).await.context("open the store")? else { return Ok(()) };
    let mut file = ServerFile::new(&config.name, store.cluster_id(), &trust.ca.hash(), entry.founder, &entry.settings);
    file.forcing = is_forced.then_some(Forcing::Done);
    if !is_forced {
        // At once, since it will soon vote. Without this it would ask to join again, which takes a quorum, and that may take this very server.
        file.write(&config.data_dir)?;
    }
    let settled = settle(&store, &stop).await;
    if !settled {
        return close_store(&store, &config.data_dir, &stop).await;
    }
    if is_forced {
        let bumped = store.bump_revision(bump(store.status().revision, SystemTime::now())).await;
        if let Err(error) = bumped {
            close_store(&store, &config.data_dir, &stop).await?;
            bail!("have revisions go on later: {error}: start with --force-new-cluster again");
        }
        file.write(&config.data_dir)?;
    }
    if let Err(error) = tell_address(&store, config.peer_url()).await {
        tracing::warn!(%error, "this server's address could not be written down: others may not find it when they join");
    }
    let tokens = Tokens::new(store.clone(), trust.ca.hash());
    // A store that is full must still be reached.
    if entry.founder
        && let Err(error) = mark_keys(&config.data_dir.join("pki").join(FOUNDED), "A cluster has begun with these keys.\n")
    {
        tracing::warn!(error = format!("{error:#}"), "nothing keeps another cluster from beginning with these keys");
    }
    if entry.founder
        && let Err(error) = leave_tokens(&config, &trust, &tokens).await
    {
        tracing::warn!(error = format!("{error:#}"), "no join tokens are left in the data directory: `tricorn token create` makes some");
    }
    certificates.write_kubeconfig()?;
    if entry.fresh {
        tracing::info!(server = config.name, cluster = format!("{:x}", store.cluster_id()), "this server is part of the cluster");
    }
    let kubelet_tls = client_config(trust.ca.certificate_pem(), Some(certificates.kubelet_client.clone()), &["http/1.1"])?;
    let registry = Registry::new(store.clone(), config.api.encryption.encryption.clone());
    let desk = Desk {
        name: config.name.clone(),
        answers_at,
        store: store.clone(),
        encryption: registry.encryption().clone(),
        trust: trust.clone(),
        certificates: certificates.clone(),
        tokens: tokens.clone(),
        settings: entry.settings.clone(),
        disabled: config.disabled.clone(),
        api_port: config.api_port,
    };
    let mut api_config = config.api.over(ApiServerConfig::new(config.advertise_address, config.api_port, trust.service_account.clone()));
    api_config.name.clone_from(&config.name);
    // The rest is for the etcd door, and for streams to kubelets.
    api_config.max_connections = open_files::connections(api_config.max_connections, 12);
    api_config.service_network = service_network;
    api_config.service_prefix_bits = service_prefix_bits;
    api_config.cluster_dns = entry.settings.cluster_dns.parse().ok();
    api_config.reserve_cluster_dns = !config.disabled.contains(&Addon::Dns);
    api_config.token_authenticator = Some(Arc::new(tokens));
    api_config.kubelet_tls = Some(Arc::new(kubelet_tls));
    api_config.extra_routes = routes::routes(desk);
    let api = ApiServer::start(api_config, registry.clone());
    let clients = ClientAuth::Optional(Authorities::new(trust.ca.certificate_pem())?);
    let tls = server_config(certificates.server.clone(), &clients, &["h2", "http/1.1"])?;
    let doors = CancellationToken::new();
    let etcd = open_etcd_door(&config, &trust, &certificates, &store, &doors).await?;
    let listening = api.serve(listener, Arc::new(tls)).context("serve the API")?;
    tracing::info!(server = config.name, api = config.api_url(), "serving the Kubernetes API");

    let leading = CancellationToken::new();
    let controllers = Arc::new(tricorn_controllers::Config {
        root_ca_pem: trust.ca.certificate_pem().to_owned(),
        cluster_cidr: entry.settings.cluster_cidr.clone(),
        node_monitor_grace: config.node_monitor_grace,
        local_storage: !config.disabled.contains(&Addon::LocalStorage),
        ..tricorn_controllers::Config::default()
    });
    let lead = Lead { name: config.name.clone(), api: api.clone(), controllers };
    let lead = tokio::spawn(lead::run(lead, store.clone(), leading.clone()));

    tokio::select! {
        () = stop.cancelled() => {}
        _ = store.failure() => {}
    }
    tracing::info!(server = config.name, "ending: leadership, then the doors, then the store");
    store.step_down().await;
    leading.cancel();
    lead.await.context("end the leader's work")?;
    close(api, listening, registry, etcd, doors).await;
    if let Some(audit) = &config.api.audit {
        audit.flush().await;
    }
    close_store(&store, &config.data_dir, &stop).await
}

/// Takes the API's port, and sees to it that the store's are free, before anything is made.
async fn claim_ports(config: &Config) -> Result<TcpListener> {
    let taken = |port: u16, flag: &str, error: std::io::Error| {
        let address = SocketAddr::new(config.bind_address, port);
        match error.kind() {
            std::io::ErrorKind::AddrInUse => anyhow!("{address} is taken by another program: stop it, or choose another port with {flag}"),
            _ => anyhow!("listen on {address}: {error}"),
        }
    };
    for (port, flag) in [(config.etcd_port, "--etcd-port"), (config.peer_port, "--peer-port")] {
        std::net::TcpListener::bind((config.bind_address, port)).map_err(|error| taken(port, flag, error))?;
    }
    let listener = TcpListener::bind((config.bind_address, config.api_port)).await;
    listener.map_err(|error| taken(config.api_port, "--api-port", error))
}

/// Finds out from the data directory, or else from the flags, how this server belongs to its cluster. None when `stop` came first.
async fn enter(config: &Config, stop: &CancellationToken) -> Result<Option<Entry>> {
    let pki = config.data_dir.join("pki");
    let token = || read_token(config.token.as_deref(), config.token_file.as_deref());
    let known = ServerFile::read(&config.data_dir)?;
    if let Some(mut known) = known {
        known.check(&config.name, &config.data_dir)?;
        let Some(trust) = Trust::load(&pki)? else {
            bail!(
                "the data directory {} has lost its keys ({}/service-account.key): restore them from a backup, or {JOIN_ANEW}",
                config.data_dir.display(),
                pki.display()
            );
        };
        // Its founder would begin an empty cluster, which workers and clients trust as they do the real one.
        let Some((stored, _)) = Store::ids_in(&RocksDisk::at(&config.data_dir))? else {
            bail!(
                "the data directory {} is a server's and has lost its store. If a restore was cut off, repeat it: the old store is in replaced-… there. \
                 Else {JOIN_ANEW}. {OR_RESTORE}",
                config.data_dir.display()
            );
        };
        if !config.join.is_empty() {
            check_directory(&config.data_dir, &trust.ca.hash(), config.token.as_deref(), config.token_file.as_deref())?;
        }
        known.check_authority(&trust.ca.hash(), &config.data_dir)?;
        known.forcing = known.next_forcing(config.force_new_cluster, stored, &config.data_dir)?;
        known.write(&config.data_dir)?;
        let ServerFile { founder, settings, forcing, .. } = known;
        let bootstrap = if founder { Bootstrap::Alone } else { Bootstrap::Join { peers: Vec::new() } };
        return Ok(Some(Entry { trust, settings, bootstrap, fresh: false, founder, is_forced: forcing.is_some() }));
    }
    if config.force_new_cluster {
        bail!("--force-new-cluster: {} has no server.json: bring that back, or start without the flag", config.data_dir.display());
    }
    if !config.join.is_empty() {
        let token = token()?;
        if token.role != Role::Server {
            bail!("the join token is for workers: a server needs one of `tricorn token create --role server`");
        }
        // Its keys would be replaced, and its data served to the other cluster's clients.
        let member_id = Store::ids_in(&RocksDisk::at(&config.data_dir))?.map(|(_, member_id)| member_id);
        if member_id.is_some() {
            let authority = Trust::load(&pki)?.map(|trust| trust.ca.hash()).unwrap_or_default();
            check_directory(&config.data_dir, &authority, config.token.as_deref(), config.token_file.as_deref())?;
        }
        let wish = JoinServer { name: config.name.clone(), peer_url: config.peer_url(), member_id };
        let kit: Option<ServerKit> = join(&config.join, &token, "/tricorn/v1/join/server", &wish, stop).await?;
        let Some(kit) = kit else { return Ok(None) };
        let trust = Trust::from_kit(&kit)?;
        std::fs::create_dir_all(&pki).with_context(|| format!("make {}", pki.display()))?;
        mark_keys(&pki.join(JOINED), "These keys came from a cluster that this server has joined.\n")?;
        trust.save(&pki)?;
        let bootstrap = Bootstrap::Join { peers: kit.peers };
        return Ok(Some(Entry { trust, settings: kit.settings, bootstrap, fresh: true, founder: false, is_forced: false }));
    }
    // Keys are saved before a store begins. New ones would serve its objects to nobody who knows them.
    if Store::has_begun(&config.data_dir) && Trust::load(&pki)?.is_none() {
        bail!(
            "the data directory {} has a store and no keys: bring back pki/ and server.json of one of its servers; if the store was restored from a \
             snapshot, `tricorn snapshot restore` once more then",
            config.data_dir.display()
        );
    }
    if !config.cluster_init {
        bail!(
            "the data directory {} is empty: give --cluster-init to begin a new cluster, or --join https://HOST:6443 with a token to enter one",
            config.data_dir.display()
        );
    }
    // It would be an empty cluster, which workers and clients trust as they do the real one.
    if pki.join(JOINED).exists() {
        bail!(
            "the data directory {} has the keys of a cluster that this server began to join: go on with --join, or empty it to begin a new cluster",
            config.data_dir.display()
        );
    }
    if pki.join(FOUNDED).exists() && !Store::has_begun(&config.data_dir) {
        bail!(
            "the data directory {} has the keys of a cluster, and not its data: bring back server.json too and `tricorn snapshot restore` into it, \
             or go on with --join, or empty it to begin a new cluster",
            config.data_dir.display()
        );
    }
    check_settings(&config.settings)?;
    let trust = match Trust::load(&pki)? {
        Some(trust) => trust,
        None => {
            let trust = Trust::create()?;
            trust.save(&pki)?;
            trust
        }
    };
    Ok(Some(Entry { trust, settings: config.settings.clone(), bootstrap: Bootstrap::Alone, fresh: true, founder: true, is_forced: false }))
}

/// Says in a file beside the keys what they are used for, unless it is there.
fn mark_keys(file: &Path, text: &str) -> Result<()> {
    if file.exists() { Ok(()) } else { Ok(tricorn_pki::files::write_public(file, text)?) }
}

fn store_config(config: &Config, trust: &Trust, certificates: &Certificates, bootstrap: Bootstrap, is_forced: bool) -> Result<StoreConfig> {
    let peers = ClientAuth::Required(Authorities::new(trust.etcd_ca.certificate_pem())?);
    // The same authority signs for etcd's clients, and a peer may do anything.
    let only_peers = Handshake { allowed: Allowed::Servers, ..Handshake::default() };
    let peer_tls = PeerTls {
        server: Some(Arc::new(only_peers.server_config(certificates.peer.clone(), &peers, &[])?)),
        client: Arc::new(client_config(trust.etcd_ca.certificate_pem(), Some(certificates.peer.clone()), &[])?),
        callers: None,
    };
    let options = RocksOptions { cache_bytes: config.cache_bytes, is_thrifty: true, ..RocksOptions::default() };
    let mut store = StoreConfig::new(&config.name, RocksDisk::new(&config.data_dir, options));
    store.bootstrap = bootstrap;
    store.peer_urls = vec![config.peer_url()];
    store.client_urls = vec![config.client_url()];
    store.peer_listen = PeerListen::Addresses(vec![SocketAddr::new(config.bind_address, config.peer_port)]);
    store.peer_tls = Some(peer_tls);
    store.quota_bytes = config.quota_bytes;
    store.auto_compaction = config.auto_compaction;
    store.force_new_cluster = is_forced;
    store.stays_put = true;
    store.has_own_thread = true;
    store.scrub_interval = config.scrub_interval;
    store.timing = config.timing;
    store.limits = config.limits;
    Ok(store)
}

/// Starts a store. None if `stop` has come while it waited for others, which is no error.
pub async fn open_store(config: StoreConfig, stop: &CancellationToken) -> Result<Option<Store>> {
    match Store::start(StoreConfig { give_up: stop.clone(), ..config }).await {
        Err(tricorn_store::Error::Stopped) if stop.is_cancelled() => Ok(None),
        started => Ok(Some(started?)),
    }
}

/// Ends with the store in `data_dir`. When nobody asked for the end, the store itself is the reason: its disk failed, and it may be tried
/// again, from what is really there; or it was removed, which is no error, so that whoever restarts what fails leaves it alone.
pub async fn close_store(store: &Store, data_dir: &Path, stop: &CancellationToken) -> Result<()> {
    let failed = if stop.is_cancelled() { None } else { Some(store.failure().await) };
    let Ok(closed) = tokio::time::timeout(CLOSING, store.shutdown()).await else {
        let (data_dir, reason) = (data_dir.display(), failed.map(|end| end.to_string()));
        tracing::error!(%data_dir, reason, "the store has not closed within {CLOSING:?}: see to the disk. What was acknowledged is in its log");
        crate::signals::end_at_once(1);
    };
    match failed {
        Some(End::Removed) => {
            tracing::warn!(data_dir = %data_dir.display(), "data-dir used by this member must be removed before it joins again");
            closed.context("close the store")
        }
        Some(End::Broken(reason)) => bail!(
            "{} could not be written or read: {reason}: if the disk is full or broken, see to it; then start again, and a damaged log \
             is mended by the other members",
            data_dir.display()
        ),
        Some(End::Damaged(reason)) => bail!(
            "the state in {} is damaged: {reason}: start again, and another member sends it anew; where there is none, restore a snapshot",
            data_dir.display()
        ),
        Some(End::Disowned(why)) => bail!("{}: {why}", data_dir.display()),
        Some(end @ End::Panicked) => bail!("{end}: this is a bug in Tricorn, please report it with the log; then start again"),
        None => closed.context("close the store"),
    }
}

/// Waits until the group has a leader and this server its vote. False when `stop` came first, or the store failed.
async fn settle(store: &Store, stop: &CancellationToken) -> bool {
    let mut leadership = store.leadership();
    loop {
        let led = leadership.wait_for(|now| now.leader.is_some());
        tokio::select! {
            () = stop.cancelled() => return false,
            _ = store.failure() => return false,
            _ = led => break,
            () = tokio::time::sleep(STILL_WAITING) => tracing::warn!("still waiting for enough servers to elect a leader"),
        }
    }
    tokio::select! {
        () = stop.cancelled() => return false,
        _ = store.failure() => return false,
        voting = tokio::time::timeout(VOTE, store.settled()) => if voting.is_err() {
            tracing::warn!("this server has not caught up with the others: it serves, and will vote and be listed with its addresses when it has");
        }
    }
    true
}

/// Leaves a token for each role beside the first server's data, for whoever may read it.
async fn leave_tokens(config: &Config, trust: &Trust, tokens: &Tokens) -> Result<()> {
    let dir = config.data_dir.join("token");
    for role in [Role::Server, Role::Agent] {
        let path = dir.join(role.as_str());
        // Of a cluster that began here before the keys of a backup were put in.
        let is_foreign = |token: JoinToken| token.check_authority(&trust.ca.hash()).is_err();
        if path.exists() && !read_token(None, Some(&path)).is_ok_and(is_foreign) {
            continue;
        }
        std::fs::create_dir_all(&dir).with_context(|| format!("make {}", dir.display()))?;
        let (token, _) = tokens.create(role, "made with the cluster", None).await?;
        tricorn_pki::files::write_private(&path, &format!("{token}\n"))?;
    }
    Ok(())
}

async fn open_etcd_door(
    config: &Config,
    trust: &Trust,
    certificates: &Certificates,
    store: &Store,
    doors: &CancellationToken,
) -> Result<EtcdApi> {
    let clients = ClientAuth::Required(Authorities::new(trust.etcd_ca.certificate_pem())?);
    let usual = EtcdApiConfig::default();
    let etcd_config = EtcdApiConfig {
        listen: vec![tricorn_etcd_api::Address::Tcp(SocketAddr::new(config.bind_address, config.etcd_port))],
        tls: Some(Arc::new(server_config(certificates.server.clone(), &clients, &[])?)),
        client_cert_auth: true,
        max_request_bytes: config.limits.request_bytes,
        max_connections: open_files::connections(usual.max_connections, 2),
        ..usual
    };
    Ok(tricorn_etcd_api::serve(store.clone(), etcd_config, doors.clone()).await?)
}

/// How far revisions go on behind `revision` when a cluster may have lost writes: workers have seen those, and would pass over all that is told
/// with the same numbers. To the microseconds since 1970, which no cluster outruns, so that it also holds after an earlier restore; by a
/// billion where the clock is behind.
pub fn bump(revision: i64, now: SystemTime) -> i64 {
    let micros = now.duration_since(UNIX_EPOCH).ok().and_then(|since| i64::try_from(since.as_micros()).ok());
    micros.map(|micros| micros - revision).filter(|by| *by > 0).unwrap_or(1_000_000_000)
}

/// A server that votes alone is where it says, whatever a restore has guessed: those who join are sent there.
async fn tell_address(store: &Store, peer_url: String) -> tricorn_store::Result<()> {
    let voters: Vec<_> = store.members(false).await?.into_iter().filter(|one| !one.is_learner).collect();
    match voters.as_slice() {
        [only] if only.id == store.member_id() && !only.member.peer_urls.contains(&peer_url) => {
            store.member_update(only.id, vec![peer_url]).await
        }
        _ => Ok(()),
    }
}

async fn close(api: ApiServer, listening: Listening, registry: Registry, etcd: EtcdApi, doors: CancellationToken) {
    api.shutdown().await;
    listening.shutdown().await;
    doors.cancel();
    etcd.closed().await;
    registry.shutdown().await;
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_later_restore_goes_on_behind_an_earlier_one() {
        let at = |revision: i64, seconds| revision + super::bump(revision, super::UNIX_EPOCH + super::Duration::from_secs(seconds));
        // An older backup a minute later, and meanwhile 100,000 writes a second.
        assert!(at(500, 1_800_000_060) > at(900, 1_800_000_000) + 6_000_000);
        assert!(at(at(900, 1_800_000_000), 1_800_000_120) > at(at(900, 1_800_000_000), 1_800_000_060) + 6_000_000);
        assert_eq!(at(500, 0), 1_000_000_500);
    }
}
