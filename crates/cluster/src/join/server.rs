//! A server's membership. [`join_server`] runs before the store opens and decides between restarting, joining and creating a cluster;
//! [`ServerMembership::complete`] runs after it.

mod first_start;

pub use first_start::FirstStart;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;
use tricorn_pki::{Role, SymmetricKey};
use tricorn_store::{Bootstrap, Disk, Store};

use super::TokenSource;
use super::client::join;
use crate::backup::revision_bump;
use crate::keys::ClusterKeys;
use crate::protocol::{JoinServerRequest, JoinServerResponse, NetworkSettings};
use crate::revocation::Revocations;
use crate::secrets_key;
use crate::server_file::{ForceNewCluster, REJOIN_ADVICE, RESTORE_ADVICE, ServerFile};
use crate::tokens::JoinTokens;

/// How often a server that waits for a leader logs a warning.
const NO_LEADER_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long a new server waits to be promoted to voter before it serves anyway.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);
/// A marker in `pki/`: the keys came from a cluster that this server joined.
const JOINED_MARKER: &str = "joined";
/// A marker in `pki/`: this server generated the keys and created a cluster with them.
const FOUNDED_MARKER: &str = "founded";

/// The flags that decide which cluster a server belongs to.
pub struct ServerJoinConfig {
    /// The server's name.
    pub name: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// The URL at which other members reach it.
    pub peer_url: String,
    /// Whether to create a cluster if the data directory is empty.
    pub cluster_init: bool,
    /// The servers to join through if the data directory is empty.
    pub servers: Vec<String>,
    /// The join token.
    pub token: TokenSource,
    /// Whether to continue as the only member, after quorum is permanently lost.
    pub force_new_cluster: bool,
}

impl ServerJoinConfig {
    /// Whether a server with an empty data directory joins. With `--cluster-init` too it does so only if it has a token, since that shows
    /// that the cluster exists.
    fn joins(&self) -> bool {
        !self.servers.is_empty() && (!self.cluster_init || self.token.is_given())
    }
}

/// The cluster that a server belongs to, and how its store must start.
pub struct ServerMembership {
    /// The cluster's private keys.
    pub keys: Arc<ClusterKeys>,
    /// The cluster's network settings.
    pub settings: NetworkSettings,
    /// How the store finds its peers.
    pub bootstrap: Bootstrap,
    /// Whether the store must drop all other members. Also set when an interrupted `--force-new-cluster` has to be completed.
    pub force_new_cluster: bool,
    /// The revoked certificates. [`Self::complete`] loads them.
    pub revocations: Arc<Revocations>,
    is_first_start: bool,
    is_founder: bool,
}

/// Determines the server's cluster from its data directory, or else from the flags. Returns `None` if `stop` is cancelled first.
///
/// `disk` is the store in the data directory. `new_settings` is called only when a cluster is created.
pub async fn join_server(
    config: &ServerJoinConfig,
    disk: &dyn Disk,
    new_settings: impl FnOnce() -> Result<NetworkSettings>,
    stop: &CancellationToken,
) -> Result<Option<ServerMembership>> {
    if let Some(file) = ServerFile::read(&config.data_dir)? {
        return restart(config, disk, file).map(Some);
    }
    if config.force_new_cluster {
        bail!("--force-new-cluster: {} has no server.json: put it back, or start without the flag", config.data_dir.display());
    }
    if config.joins() { join_existing(config, disk, stop).await } else { create_cluster(config, new_settings).map(Some) }
}

/// Checks that `server.json`, the keys and the store all belong to this server and to one cluster.
fn restart(config: &ServerJoinConfig, disk: &dyn Disk, mut file: ServerFile) -> Result<ServerMembership> {
    let (dir, pki) = (&config.data_dir, config.data_dir.join("pki"));
    file.check_name(&config.name, dir)?;
    let Some(keys) = ClusterKeys::load(&pki)? else {
        bail!(
            "the data directory {} has lost its keys ({}/service-account.key): restore them from a backup, or {REJOIN_ADVICE}",
            dir.display(),
            pki.display()
        );
    };
    // Without this check a founder would start an empty cluster that agents and clients trust like the real one.
    let Some((store_cluster_id, _)) = Store::ids_in(disk)? else {
        bail!(
            "the data directory {} belongs to a server but has lost its store. If a restore was interrupted, repeat it: the old store is \
             in the subdirectory replaced-*. Otherwise {REJOIN_ADVICE}. {RESTORE_ADVICE}",
            dir.display()
        );
    };
    if !config.servers.is_empty() {
        config.token.check_same_cluster(dir, &keys.authority_hashes())?;
    }
    keys.check_server_file(&file, dir)?;
    file.forcing = file.next_forcing(config.force_new_cluster, store_cluster_id, dir)?;
    file.write(dir)?;
    Ok(ServerMembership {
        keys: Arc::new(keys),
        bootstrap: if file.founder { Bootstrap::Alone } else { Bootstrap::Join { peers: Vec::new() } },
        force_new_cluster: file.forcing.is_some(),
        revocations: Arc::default(),
        is_first_start: false,
        is_founder: file.founder,
        settings: file.settings,
    })
}

/// Asks a running server to add this one as a member, and saves the keys that it sends.
async fn join_existing(config: &ServerJoinConfig, disk: &dyn Disk, stop: &CancellationToken) -> Result<Option<ServerMembership>> {
    let (pki, token) = (config.data_dir.join("pki"), config.token.read()?);
    if token.role != Role::Server {
        bail!("the join token is for workers: create one for a server with `tricorn token create --role server`");
    }
    // The store of another cluster would get this cluster's keys, and its data would be served to this cluster's clients.
    let member_id = Store::ids_in(disk)?.map(|(_, member_id)| member_id);
    if member_id.is_some() {
        let authorities = ClusterKeys::load(&pki)?.map(|keys| keys.authority_hashes()).unwrap_or_default();
        config.token.check_same_cluster(&config.data_dir, &authorities)?;
    }
    let request = JoinServerRequest::new(config.name.clone(), config.peer_url.clone(), member_id);
    let response: Option<JoinServerResponse> = join(&config.servers, &token, "/tricorn/v1/join/server", &request, stop).await?;
    let Some(response) = response else { return Ok(None) };
    let keys = ClusterKeys::from_join_response(&response)?;
    std::fs::create_dir_all(&pki).with_context(|| format!("create {}", pki.display()))?;
    write_marker(&pki.join(JOINED_MARKER), "These keys came from a cluster that this server has joined.\n")?;
    keys.save(&pki)?;
    Ok(Some(ServerMembership::first_start(keys, response.settings, Bootstrap::Join { peers: response.peers })))
}

/// Generates the keys of a new cluster, unless the directory holds the remains of an existing one.
fn create_cluster(config: &ServerJoinConfig, new_settings: impl FnOnce() -> Result<NetworkSettings>) -> Result<ServerMembership> {
    let (dir, pki) = (config.data_dir.display(), config.data_dir.join("pki"));
    let has_store = Store::is_bootstrapped(&config.data_dir);
    // Keys are saved before the store is created, so these were lost. No existing client would trust new ones.
    if has_store && ClusterKeys::load(&pki)?.is_none() {
        bail!(
            "the data directory {dir} has a store and no keys: copy pki/ and server.json from one of the cluster's servers; if the store \
             came from a snapshot, then run `tricorn snapshot restore` again"
        );
    }
    if !config.cluster_init {
        bail!("the data directory {dir} is empty: use --cluster-init to create a cluster, or --join https://HOST:6443 with a token");
    }
    // With the keys of an existing cluster, agents and clients would trust the new, empty one like the real one.
    if pki.join(JOINED_MARKER).exists() {
        bail!("the data directory {dir} has the keys of an unfinished join: go on with --join, or empty it to create a new cluster");
    }
    if pki.join(FOUNDED_MARKER).exists() && !has_store {
        bail!(
            "the data directory {dir} has the keys of a cluster, and not its data: put back server.json and run `tricorn snapshot \
             restore` into it, or go on with --join, or empty it to create a new cluster"
        );
    }
    let settings = new_settings()?;
    let keys = match ClusterKeys::load(&pki)? {
        // The operator supplied the certificate authorities.
        Some(mut keys) if keys.secrets_key.is_none() && !has_store => {
            keys.secrets_key = Some(SymmetricKey::create());
            keys.save(&pki)?;
            keys
        }
        Some(keys) => keys,
        None => {
            let keys = ClusterKeys::create()?;
            keys.save(&pki)?;
            keys
        }
    };
    Ok(ServerMembership::first_start(keys, settings, Bootstrap::Alone))
}

impl ServerMembership {
    fn first_start(keys: ClusterKeys, settings: NetworkSettings, bootstrap: Bootstrap) -> Self {
        let is_founder = matches!(bootstrap, Bootstrap::Alone);
        Self {
            keys: Arc::new(keys),
            settings,
            bootstrap,
            force_new_cluster: false,
            revocations: Arc::default(),
            is_first_start: true,
            is_founder,
        }
    }

    /// Records the membership once `store` is open, and waits until the server can serve. Returns `false` if `stop` is cancelled or the
    /// store fails first.
    pub async fn complete(&self, config: &ServerJoinConfig, store: &Store, stop: &CancellationToken) -> Result<bool> {
        let mut file = ServerFile::new(&config.name, store.cluster_id(), &self.keys.ca.hash(), self.is_founder, &self.settings);
        file.forcing = self.force_new_cluster.then_some(ForceNewCluster::Done);
        if !self.force_new_cluster {
            // Written before the server votes. Without the file a restart would ask to join again, which needs a quorum that may depend
            // on this very server.
            file.write(&config.data_dir)?;
        }
        if !wait_until_voter(store, stop).await {
            return Ok(false);
        }
        if self.force_new_cluster {
            if let Err(error) = store.bump_revision(revision_bump(store.status().revision, SystemTime::now())).await {
                bail!("failed to bump the revision: {error}: start with --force-new-cluster again");
            }
            file.write(&config.data_dir)?;
        }
        if let Err(error) = correct_peer_url(store, config.peer_url.clone()).await {
            tracing::warn!(%error, "failed to update this server's peer URL; joining servers may not reach it");
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(false),
            _ = store.failure() => return Ok(false),
            () = self.revocations.load(store) => {}
        }
        secrets_key::check(store, self.keys.secrets_key.as_ref(), &config.data_dir.join("pki")).await?;
        if self.is_founder {
            self.write_founder_files(&config.data_dir, store).await;
        }
        if self.is_first_start {
            // It usually does not exist, and means nothing once there is a server.json.
            let _ = std::fs::remove_file(config.data_dir.join(first_start::EVIDENCE_FILE));
            tracing::info!(server = config.name, cluster = format!("{:x}", store.cluster_id()), "this server is part of the cluster");
        }
        Ok(true)
    }

    /// Failures are only logged, because a server whose disk or store is full must still start.
    async fn write_founder_files(&self, data_dir: &Path, store: &Store) {
        if let Err(error) = write_marker(&data_dir.join("pki").join(FOUNDED_MARKER), "A cluster was created with these keys.\n") {
            tracing::warn!(error = format!("{error:#}"), "failed to mark the cluster's keys as in use");
        }
        if let Err(error) = JoinTokens::new(store.clone(), self.keys.join_authority().hash()).write_initial(data_dir).await {
            tracing::warn!(error = format!("{error:#}"), "failed to write the initial join tokens; use `tricorn token create`");
        }
    }
}

fn write_marker(file: &Path, text: &str) -> Result<()> {
    if file.exists() { Ok(()) } else { Ok(tricorn_pki::files::write_public(file, text)?) }
}

/// Waits for a leader, then for a limited time until this member votes. Returns `false` if `stop` is cancelled or the store fails first.
async fn wait_until_voter(store: &Store, stop: &CancellationToken) -> bool {
    let mut leadership = store.leadership();
    loop {
        let elected = leadership.wait_for(|now| now.leader.is_some());
        tokio::select! {
            () = stop.cancelled() => return false,
            _ = store.failure() => return false,
            _ = elected => break,
            () = tokio::time::sleep(NO_LEADER_LOG_INTERVAL) => tracing::warn!("still waiting for enough servers to elect a leader"),
        }
    }
    tokio::select! {
        () = stop.cancelled() => return false,
        _ = store.failure() => return false,
        voting = tokio::time::timeout(PROMOTION_TIMEOUT, store.wait_until_ready()) => if voting.is_err() {
            tracing::warn!("this server has not caught up yet; it serves requests, and will vote and publish its addresses once it has");
        }
    }
    true
}

/// Replaces the peer URL that a restore guessed, if this server is the only voter. Joining servers are sent to that URL.
async fn correct_peer_url(store: &Store, peer_url: String) -> tricorn_store::Result<()> {
    let voters: Vec<_> = store.members(false).await?.into_iter().filter(|member| !member.is_learner).collect();
    match voters.as_slice() {
        [only] if only.id == store.member_id() && !only.member.peer_urls.contains(&peer_url) => {
            store.member_update(only.id, vec![peer_url]).await
        }
        _ => Ok(()),
    }
}
