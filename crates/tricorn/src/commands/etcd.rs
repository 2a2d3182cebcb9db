//! `tricorn etcd`: the store alone, told what to do in etcd's own words.

pub(super) mod callers;
mod checks;
mod clients;
mod discovery;
mod gates;
pub(super) mod log_dir;
mod logs;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use k8s_openapi::jiff::SignedDuration;
use sd_notify::NotifyState;
use tokio_util::sync::CancellationToken;
use tricorn_etcd_api::{Address, EtcdApiConfig, TokenMode};
use tricorn_store::{AuthConfig, AutoCompaction, Bootstrap, InitialMember, PeerListen, Store, StoreConfig, Timing, shut_out_etcd};
use tricorn_store_rocksdb::{RocksDisk, RocksOptions};

use checks::CheckArgs;
use clients::ClientArgs;
use discovery::DiscoveryArgs;
use gates::Gates;
use logs::LogArgs;

use super::etcd_tls::{Named, TlsArgs};
use crate::server::{close_store, open_store};
use crate::{lock, memory, open_files, signals};

const PEERS: &str = "--listen-peer-urls";
const AGE: &str = "want an age such as 5m or 1h30m";
const USUAL_PEER_URL: &str = "http://localhost:2380";

/// Runs the store alone, with etcd's flags and ETCD_* variables. Flags of etcd's that are not listed here are passed over, and named if
/// somebody would miss them.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn etcd --data-dir /var/lib/etcd\n  tricorn etcd --name a --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380 \\\n    --initial-advertise-peer-urls http://10.0.0.1:2380 --listen-peer-urls http://10.0.0.1:2380 \\\n    --advertise-client-urls http://10.0.0.1:2379 --listen-client-urls http://10.0.0.1:2379"
)]
pub struct Args {
    /// This member's name
    #[arg(long, env = "ETCD_NAME", default_value = "default")]
    name: String,
    /// Where it keeps its data; those of a stopped etcd there are taken over [default: NAME.etcd]
    #[arg(long, env = "ETCD_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Where it keeps its log, if that is another disk
    #[arg(long, env = "ETCD_WAL_DIR")]
    wal_dir: Option<PathBuf>,
    #[command(flatten)]
    clients: ClientArgs,
    /// Where clients reach it
    #[arg(long, env = "ETCD_ADVERTISE_CLIENT_URLS", value_delimiter = ',', value_parser = url, default_value = "http://localhost:2379")]
    advertise_client_urls: Vec<String>,
    /// Where it listens for other members
    #[arg(long, env = "ETCD_LISTEN_PEER_URLS", value_delimiter = ',', value_parser = url, default_value = USUAL_PEER_URL)]
    listen_peer_urls: Vec<String>,
    /// Where other members reach it
    #[arg(long, env = "ETCD_INITIAL_ADVERTISE_PEER_URLS", value_delimiter = ',', value_parser = url, default_value = USUAL_PEER_URL)]
    initial_advertise_peer_urls: Vec<String>,
    /// The members that begin the cluster, NAME=URL [default: this one alone]
    #[arg(long, env = "ETCD_INITIAL_CLUSTER", value_delimiter = ',')]
    initial_cluster: Vec<String>,
    /// `new`, or `existing` to join a cluster that this member was added to
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_STATE", default_value = "new", value_parser = ["new", "existing"])]
    initial_cluster_state: String,
    /// Sets this cluster apart from others with the same members
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    #[command(flatten)]
    discovery: DiscoveryArgs,
    // With another value etcd is no member, but passes on what clients of API version 2 say.
    #[arg(long, env = "ETCD_PROXY", hide = true, default_value = "off", value_parser = ["off"])]
    #[allow(dead_code)] // there is one value
    proxy: String,
    /// Bytes that the store may take before it refuses to grow; 0 or less for no bound. Changed while it runs through
    /// /v3/maintenance/quota
    #[arg(long, env = "ETCD_QUOTA_BACKEND_BYTES", default_value_t = 0, allow_negative_numbers = true)]
    quota_backend_bytes: i64,
    /// Mebibytes of the store's rows kept in memory, at most; not a flag of etcd's [default: 256, or an eighth of its control group's limit]
    #[arg(long, env = "TRICORN_STORE_CACHE_MIB", value_parser = clap::value_parser!(u64).range(1..=65536))]
    store_cache_mib: Option<u64>,
    /// How --auto-compaction-retention counts
    #[arg(long, env = "ETCD_AUTO_COMPACTION_MODE", default_value = "periodic", value_parser = ["periodic", "revision"])]
    auto_compaction_mode: String,
    /// What of the past is kept: an age such as 5m or, without a unit, hours; or a number of revisions. 0: nothing goes by itself
    #[arg(long, env = "ETCD_AUTO_COMPACTION_RETENTION", default_value = "0")]
    auto_compaction_retention: String,
    #[command(flatten)]
    checks: CheckArgs,
    #[command(flatten)]
    gates: Gates,
    /// Milliseconds between two signs of life of the leader
    #[arg(long, env = "ETCD_HEARTBEAT_INTERVAL", value_parser = clap::value_parser!(u64).range(10..=50_000))]
    heartbeat_interval: Option<u64>,
    /// Milliseconds of silence after which a member stands for election at the latest; at least five heartbeats
    #[arg(long, env = "ETCD_ELECTION_TIMEOUT", value_parser = clap::value_parser!(u64).range(50..=50_000))]
    election_timeout: Option<u64>,
    /// How long clients wait for a leader, and for a new member to vote and be listed with its addresses. After that they are served with what this member has
    #[arg(long, env = "ETCD_WAIT_CLUSTER_READY_TIMEOUT", default_value = "5s", value_parser = age_or_none)]
    wait_cluster_ready_timeout: Duration,
    /// Committed entries between two snapshots
    #[arg(long, env = "ETCD_SNAPSHOT_COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    snapshot_count: Option<u64>,
    /// Entries that are kept behind a snapshot, for members that lag a little [default: 5000]
    #[arg(long, env = "ETCD_SNAPSHOT_CATCHUP_ENTRIES")]
    snapshot_catchup_entries: Option<u64>,
    /// Most log entries that may be committed and not yet applied; beyond that, writes are told "too many requests". etcd has no such flag
    #[arg(long, env = "ETCD_MAX_APPLY_GAP", default_value_t = Timing::default().max_apply_gap, value_parser = clap::value_parser!(u64).range(100..))]
    max_apply_gap: u64,
    /// Most members that may stay learners at once
    #[arg(long, env = "ETCD_MAX_LEARNERS", default_value_t = 1)]
    max_learners: usize,
    /// Begin a new cluster with this member alone and everything it holds: for a cluster that has lost its quorum for good. Start it
    /// without this afterwards, and add fresh members
    #[arg(long, env = "ETCD_FORCE_NEW_CLUSTER")]
    force_new_cluster: bool,
    /// Most operations in a transaction
    #[arg(long, env = "ETCD_MAX_TXN_OPS", default_value_t = 128)]
    max_txn_ops: usize,
    /// Most bytes of a request
    #[arg(long, env = "ETCD_MAX_REQUEST_BYTES", default_value_t = 1_572_864)]
    max_request_bytes: usize,
    #[command(flatten)]
    tls: TlsArgs,
    /// What clients show after they have logged in: `simple`, or `jwt,sign-method=METHOD,priv-key=FILE[,pub-key=FILE][,ttl=5m]`
    #[arg(long, env = "ETCD_AUTH_TOKEN", default_value = "simple")]
    auth_token: String,
    /// Seconds that a simple token lives without being used
    #[arg(long, env = "ETCD_AUTH_TOKEN_TTL", default_value_t = 300)]
    auth_token_ttl: u64,
    /// How hard passwords are to guess from what is kept of them, 4 to 31
    #[arg(long, env = "ETCD_BCRYPT_COST", default_value_t = 10)]
    bcrypt_cost: u32,
    /// A file with these flags as keys, as etcd reads it; flags and variables do not count then
    #[arg(long, env = "ETCD_CONFIG_FILE")]
    #[allow(dead_code)] // read before the flags are: see `etcd_flags`
    config_file: Option<PathBuf>,
    #[command(flatten)]
    logs: LogArgs,
}

impl Args {
    /// Runs until a signal.
    pub async fn run(self) -> Result<()> {
        self.logs.start()?;
        open_files::take_all();
        let stop = signals::shutdown()?;
        let dir = std::path::absolute(self.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.etcd", self.name))))?;
        let mut door = self.clients.config().await?;
        door.tokens = TokenMode::parse(&self.auth_token).map_err(anyhow::Error::msg).context("--auth-token")?;
        door.client_cert_auth = self.tls.client_cert_auth;
        door.max_request_bytes = self.max_request_bytes;
        door.max_learners = self.max_learners;
        let mut config = self.store_config(&dir).await?;
        let peers: Vec<Named<'_>> = self.listen_peer_urls.iter().map(|url| (PEERS, url.as_str())).collect();
        let mut doors = self.tls.doors(&self.clients.urls(), &peers, &dir)?;
        (door.tls, config.peer_tls) = (doors.clients.take(), doors.peers.take());
        // Nothing is made before all flags are understood, and work: a directory keeps the ids that its first flags have given it.
        if !Store::has_begun(&dir) && !Store::takes_over(&dir) {
            try_ports(&config.peer_listen, &door)?;
            if let Bootstrap::Group { members, .. } = &config.bootstrap {
                check_is_listed(&self.name, &config.peer_urls, members).await?;
            }
        }
        let wal_dir = log_dir::named(&dir, self.wal_dir.as_deref())?;
        let _held = lock::take_closed(&dir)?;
        log_dir::place(&dir, wal_dir.as_deref())?;
        let Some(found) = stop.run_until_cancelled(self.discovery.complete(&mut config, &dir)).await else { return Ok(()) };
        found?;
        let takes_over = matches!(config.bootstrap, Bootstrap::Takeover { .. });
        let store = tokio::select! {
            store = open_store(config, &stop) => store?,
            never = ask_systemd_for_time(), if takes_over => match never {},
        };
        let Some(store) = store else { return Ok(()) };
        // Not sooner: nothing is added to the directory of an etcd until it has been taken over.
        doors.keep()?;
        if let Err(error) = shut_out_etcd(&dir) {
            tracing::warn!(%error, "nothing keeps etcd from starting in this data directory");
        }
        serve(&store, door, self.wait_cluster_ready_timeout, &stop).await?;
        close_store(&store, &dir, &stop).await
    }

    async fn store_config(&self, dir: &Path) -> Result<StoreConfig> {
        let mut config = StoreConfig::new(&self.name, RocksDisk::new(dir, self.rocks_options()?));
        config.bootstrap = self.bootstrap(dir)?;
        config.peer_urls = self.peer_urls(&config.bootstrap)?;
        config.peer_source = callers::source(&config.peer_urls).filter(|_| self.gates.has("SetMemberLocalAddr"));
        // Once a member has begun, its address need not be said any more.
        if self.force_new_cluster && config.peer_urls == [USUAL_PEER_URL] && (Store::has_begun(dir) || Store::takes_over(dir)) {
            config.peer_urls.clear();
        }
        config.client_urls.clone_from(&self.advertise_client_urls);
        config.peer_listen = PeerListen::Addresses(try_join_all(self.listen_peer_urls.iter().map(|url| resolve(url, PEERS))).await?);
        config.quota_bytes = u64::try_from(self.quota_backend_bytes).unwrap_or(0);
        config.auto_compaction = auto_compaction(&self.auto_compaction_mode, &self.auto_compaction_retention)?;
        config.corruption_checks = self.checks.config(&self.gates);
        config.scrub_interval = self.checks.scrub_interval;
        config.force_new_cluster = self.force_new_cluster;
        config.timing = self.timing()?;
        config.limits.txn_ops = self.max_txn_ops;
        config.limits.request_bytes = self.max_request_bytes;
        // As with etcd, no time means the usual one.
        let ttl = if self.auth_token_ttl == 0 { 300 } else { self.auth_token_ttl };
        config.auth = AuthConfig { bcrypt_cost: self.bcrypt_cost, token_ttl: Duration::from_secs(ttl) };
        Ok(config)
    }

    /// What etcd keeps of its database in memory the kernel takes back when a limit is near. This cache it cannot.
    fn rocks_options(&self) -> Result<RocksOptions> {
        let usual = RocksOptions::default();
        let fitting = || memory::limit().map_or(u64::MAX, |limit| limit / 8).min(usual.cache_bytes as u64);
        Ok(RocksOptions { cache_bytes: self.store_cache_mib.map_or_else(fitting, |mib| mib << 20).try_into()?, ..usual })
    }

    /// As with etcd, who joins is known by what stands beside its name: RKE2 says it nowhere else.
    fn peer_urls(&self, bootstrap: &Bootstrap) -> Result<Vec<String>> {
        let joins = matches!(bootstrap, Bootstrap::Join { .. });
        let listed = initial_members(&self.initial_cluster)?.into_iter().find(|member| joins && member.name == self.name);
        Ok(listed.map_or_else(|| self.initial_advertise_peer_urls.clone(), |member| member.peer_urls))
    }

    fn bootstrap(&self, dir: &Path) -> Result<Bootstrap> {
        // etcd cannot tell its default from the same spelled out, and makes either fit the name.
        let is_usual = self.initial_cluster == ["default=http://localhost:2380"] && self.name != "default";
        let members = if is_usual { Vec::new() } else { initial_members(&self.initial_cluster)? };
        if Store::takes_over(dir) {
            return Ok(Bootstrap::Takeover { wal_dir: log_dir::named(dir, self.wal_dir.as_deref())? });
        }
        let foreign = dir.join("member/snap/db");
        // How a group begins is not looked at any more when it has begun.
        if !Store::has_begun(dir) {
            self.check_beginning(&members)?;
        } else if !Store::has_begun_since(dir, &foreign) {
            // Somebody has restored with etcd's tools, and would be served what was there before.
            bail!(
                "{} is newer than this member, and is not read beside it: move `member` away, or into an empty directory to go on from that",
                foreign.display()
            );
        }
        let token = self.initial_cluster_token.clone();
        Ok(match self.initial_cluster_state.as_str() {
            "existing" => Bootstrap::Join { peers: members.into_iter().flat_map(|member| member.peer_urls).collect() },
            _ if members.is_empty() => Bootstrap::Group {
                members: vec![InitialMember { name: self.name.clone(), peer_urls: self.initial_advertise_peer_urls.clone() }],
                token,
            },
            _ => Bootstrap::Group { members, token },
        })
    }

    fn check_beginning(&self, members: &[InitialMember]) -> Result<()> {
        self.discovery.check(!members.is_empty(), self.initial_cluster_state == "existing")?;
        if !members.is_empty() && members.iter().all(|member| member.name != self.name) {
            bail!(
                "couldn't find local name {:?} in the initial cluster configuration: --name must be one of the names in --initial-cluster",
                self.name
            );
        }
        check_urls(members)
    }

    fn timing(&self) -> Result<Timing> {
        let usual = timing(self.heartbeat_interval, self.election_timeout)?;
        let snapshot_entries = self.snapshot_count.unwrap_or(usual.snapshot_entries);
        let keep_entries = self.snapshot_catchup_entries.unwrap_or(usual.keep_entries);
        Ok(Timing { snapshot_entries, keep_entries, max_apply_gap: self.max_apply_gap, ..usual })
    }
}

/// What `--heartbeat-interval` and `--election-timeout` come to, both in milliseconds.
pub fn timing(heartbeat_interval: Option<u64>, election_timeout: Option<u64>) -> Result<Timing> {
    let usual = Timing::default();
    let heartbeat = heartbeat_interval.map_or(usual.heartbeat, Duration::from_millis);
    let election = match election_timeout.map(Duration::from_millis) {
        // Members should not all stand at once.
        Some(longest) => (longest.mul_f64(0.6), longest),
        None if heartbeat_interval.is_none() => usual.election,
        None => (heartbeat * 3, heartbeat * 5).max(usual.election),
    };
    if election.1 < heartbeat * 5 {
        bail!("--election-timeout {}: want at least five times --heartbeat-interval {}", election.1.as_millis(), heartbeat.as_millis());
    }
    // As with etcd, a request outlasts an election.
    Ok(Timing { heartbeat, election, request: usual.request.max(Duration::from_secs(5) + election.1 * 2), ..usual })
}

/// Whether each address can be listened at.
fn try_ports(peers: &PeerListen, door: &EtcdApiConfig) -> Result<()> {
    let peers = if let PeerListen::Addresses(addresses) = peers { &addresses[..] } else { &[] };
    let clients = [&door.listen, &door.http_listen, &door.metrics_listen].into_iter().flatten();
    let clients = clients.filter_map(|address| if let Address::Tcp(address) = address { Some(address) } else { None });
    let listen = |address| std::net::TcpListener::bind(address).with_context(|| format!("listen on {address}"));
    peers.iter().chain(clients).map(listen).collect::<Result<Vec<_>>>().map(drop)
}

/// Serves clients until `stop`, or until the store can do no more. A member without a quorum still tells how it is and what it holds.
async fn serve(store: &Store, door: EtcdApiConfig, patience: Duration, stop: &CancellationToken) -> Result<()> {
    tokio::select! {
        settled = tokio::time::timeout(patience, store.settled()) => if settled.is_err() {
            let why = match store.leadership().borrow().leader {
                None => "there is no leader, and only what this member has can be read",
                Some(_) => "this member serves, and will vote and be listed with its addresses when it has caught up",
            };
            tracing::warn!("timed out waiting for the ready notification: {why}");
        },
        _ = store.failure() => return Ok(()),
        () = stop.cancelled() => return Ok(()),
    }
    let closing = CancellationToken::new();
    let api = tricorn_etcd_api::serve(store.clone(), door, closing.clone()).await?;
    tokio::select! {
        () = tell_systemd(store) => {}
        () = stop.cancelled() => {}
        _ = store.failure() => {}
    }
    store.step_down().await;
    closing.cancel();
    api.closed().await;
    Ok(())
}

/// Units for etcd have `Type=notify`: they are told once this member has caught up, since the next may be stopped then. Never returns.
async fn tell_systemd(store: &Store) {
    while store.read_index().await.is_err() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    // Without systemd there is nobody to tell.
    let _nobody = sd_notify::notify(&[NotifyState::Ready, NotifyState::Status("")]);
    std::future::pending().await
}

/// A takeover waits for the other voters and reads all data: a unit that ended it for being slow would have it begin anew.
async fn ask_systemd_for_time() -> Infallible {
    const MINUTE: u32 = 60_000_000;
    loop {
        let _nobody = sd_notify::notify(&[NotifyState::Status("taking over etcd's data"), NotifyState::ExtendTimeoutUsec(MINUTE)]);
        tokio::time::sleep(Duration::from_micros((MINUTE / 6).into())).await;
    }
}

/// One of a list of URLs, which may have spaces behind its commas.
fn url(text: &str) -> Result<String> {
    if !text.contains(":/") {
        bail!("want a URL such as http://HOST:PORT");
    }
    Ok(text.trim().to_owned())
}

/// An age as etcd writes it: 5s, 1h30m.
fn age(text: &str) -> Result<Duration> {
    age_or_none(text).ok().filter(|age| !age.is_zero()).context(AGE)
}

/// An age, or none: 0 with any unit or without. As in Go, its nanoseconds fit into 64 bits, and so no clock runs over.
pub fn age_or_none(text: &str) -> Result<Duration> {
    if text.trim_end_matches(char::is_alphabetic) == "0" {
        return Ok(Duration::ZERO);
    }
    let nanoseconds = text.parse::<SignedDuration>().ok().and_then(|age| i64::try_from(age.as_nanos()).ok());
    nanoseconds.and_then(|count| u64::try_from(count).ok()).map(Duration::from_nanos).context(AGE)
}

/// What etcd's two flags mean. A bare number of a period counts hours.
pub fn auto_compaction(mode: &str, retention: &str) -> Result<AutoCompaction> {
    let number = retention.parse::<u32>().ok();
    Ok(match (mode, number) {
        _ if number == Some(0) || age_or_none(retention).is_ok_and(|age| age.is_zero()) => AutoCompaction::Off,
        ("revision", Some(kept)) => AutoCompaction::Revisions(i64::from(kept)),
        ("revision", None) => bail!("--auto-compaction-retention {retention}: want a number of revisions"),
        (_, Some(hours)) => AutoCompaction::Age(Duration::from_secs(u64::from(hours) * 3600)),
        (_, None) => match age(retention) {
            Ok(age) => AutoCompaction::Age(age),
            Err(wanted) => bail!("--auto-compaction-retention {retention}: {wanted}, or a number of hours"),
        },
    })
}

/// `NAME=URL` entries; a name that comes again adds a URL.
pub fn initial_members(entries: &[String]) -> Result<Vec<InitialMember>> {
    let mut members: Vec<InitialMember> = Vec::new();
    // Templates leave a comma behind the last one.
    for entry in entries.iter().filter(|entry| !entry.trim().is_empty()) {
        let Some((name, url)) = entry.split_once('=') else { bail!("--initial-cluster {entry}: want NAME=URL") };
        match members.iter_mut().find(|member| member.name == name) {
            Some(member) => member.peer_urls.push(url.trim().to_owned()),
            None => members.push(InitialMember { name: name.to_owned(), peer_urls: vec![url.trim().to_owned()] }),
        }
    }
    Ok(members)
}

/// Refuses members that are to be reached at the same place.
fn check_urls(members: &[InitialMember]) -> Result<()> {
    let mut seen = BTreeSet::new();
    match members.iter().flat_map(|member| &member.peer_urls).find(|url| !seen.insert(*url)) {
        Some(url) => bail!("initial cluster has duplicate url {url}: --initial-cluster must name each once"),
        None => Ok(()),
    }
}

/// Refuses a founder whose name is listed at another place than its own: two that have been given one name would be one voter. A host that has
/// no address yet proves nothing, nor does a member that has not said where it is.
async fn check_is_listed(name: &str, urls: &[String], members: &[InitialMember]) -> Result<()> {
    let Some(me) = members.iter().find(|member| member.name == name) else { return Ok(()) };
    let lists = |member: &InitialMember| member.peer_urls.iter().any(|url| urls.contains(url));
    if lists(me) || urls == [USUAL_PEER_URL] {
        return Ok(());
    }
    let places = async |urls: &[String]| try_join_all(urls.iter().map(|url| addresses(url, ""))).await.map(|all| all.concat());
    let are_apart = async || matches!((places(urls).await, places(&me.peer_urls).await), (Ok(own), Ok(listed)) if !own.iter().any(|one| listed.contains(one)));
    if members.iter().any(lists) || are_apart().await {
        let (listed, own) = (me.peer_urls.join(","), urls.join(","));
        bail!(
            "--initial-cluster has {name}={listed} but missing from --initial-advertise-peer-urls={own}: is --name {name} another member's?"
        );
    }
    Ok(())
}

/// The socket address that a URL means.
async fn resolve(url: &str, flag: &str) -> Result<SocketAddr> {
    // A name may stand for an IPv4 and an IPv6 address; one of them does.
    addresses(url, flag)
        .await?
        .into_iter()
        .min_by_key(SocketAddr::is_ipv6)
        .with_context(|| format!("{flag} {url}: the host has no address"))
}

/// All that it may mean.
async fn addresses(url: &str, flag: &str) -> Result<Vec<SocketAddr>> {
    let uri: http::Uri = url.parse().with_context(|| format!("{flag} {url}"))?;
    // Whatever else was meant, it was no open port without TLS.
    let (Some(("http" | "https", _)), Some(host), Some(port)) = (url.split_once("://"), uri.host(), uri.port_u16()) else {
        bail!("{flag} {url}: want http://HOST:PORT or https://HOST:PORT")
    };
    let addresses = tokio::net::lookup_host((host.trim_matches(['[', ']']), port)).await.with_context(|| format!("{flag} {url}"))?;
    Ok(addresses.collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tricorn_store::MemoryDisk;

    fn members(list: &str) -> Vec<InitialMember> {
        initial_members(&list.split(',').map(str::to_owned).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn initial_clusters_are_read_or_refused() {
        let two = members("a=http://1:2380,b=http://2:2380,a=http://3:2380,");
        assert_eq!((two.len(), two[0].peer_urls.len()), (2, 2));
        check_urls(&two).unwrap();
        let refused = check_urls(&members("a=http://1:2380,b=http://1:2380")).unwrap_err().to_string();
        assert!(refused.contains("duplicate url http://1:2380"), "{refused}");
        assert!(initial_members(&["http://1:2380".to_owned()]).is_err());
    }

    #[tokio::test]
    async fn a_founder_is_where_its_name_is_listed() {
        let all = members("a=http://127.0.0.1:1,b=http://127.0.0.1:2");
        for (own, is_listed) in [
            ("http://127.0.0.1:1", true),
            ("http://localhost:1", true),
            (USUAL_PEER_URL, true),
            ("http://127.0.0.1:2", false),
            ("http://127.0.0.2:1", false),
        ] {
            assert_eq!(check_is_listed("a", &[own.to_owned()], &all).await.is_ok(), is_listed, "{own}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_without_a_quorum_serves_what_it_has() {
        let mut config = StoreConfig::new("a", MemoryDisk::default());
        config.bootstrap = Bootstrap::Group { members: members("a=http://127.0.0.1:1,b=http://127.0.0.1:2"), token: String::new() };
        let store = Store::start(config).await.unwrap();
        let port = tricorn_bench::Port::reserve().unwrap();
        let address = port.address();
        let asked = async {
            let mut stream = loop {
                match TcpStream::connect(address).await {
                    Ok(stream) => break stream,
                    Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            };
            stream.write_all(b"GET /livez HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n").await.unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).await.unwrap();
            text
        };
        let (door, stop) =
            (EtcdApiConfig { listen: vec![tricorn_etcd_api::Address::Tcp(address)], ..EtcdApiConfig::default() }, CancellationToken::new());
        let text = tokio::select! {
            served = serve(&store, door, Duration::ZERO, &stop) => panic!("it has ended: {served:?}"),
            text = tokio::time::timeout(Duration::from_secs(60), asked) => text.unwrap(),
        };
        assert!(text.ends_with("\r\n\r\nok\n"), "{text}");
        store.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn peers_get_no_open_port_for_a_unix_socket_or_a_misspelt_scheme() {
        for scheme in ["unix", "unixs", "unixx", "htps", "HTTPS"] {
            assert!(resolve(&format!("{scheme}://127.0.0.1:1"), "--listen-peer-urls").await.is_err(), "{scheme}");
        }
    }

    #[test]
    fn timings_that_cannot_work_are_refused() {
        use clap::{Args as _, FromArgMatches as _};
        for (line, refusal) in [
            ("etcd --heartbeat-interval 100 --election-timeout 500", None),
            ("etcd --heartbeat-interval 100 --election-timeout 499", Some("at least five times")),
        ] {
            let matches = Args::augment_args(clap::Command::new("etcd")).try_get_matches_from(line.split(' ')).unwrap();
            match (Args::from_arg_matches(&matches).unwrap().timing(), refusal) {
                (Ok(_), None) => {}
                (Err(error), Some(refusal)) if error.to_string().contains(refusal) => {}
                (other, _) => panic!("{line}: {other:?}"),
            }
        }
    }

    #[test]
    fn retentions_are_read_as_etcd_reads_them() {
        let hours = |count: u64| AutoCompaction::Age(Duration::from_secs(count * 3600));
        for (mode, retention, expected) in [
            ("periodic", "0", AutoCompaction::Off),
            ("periodic", "0h", AutoCompaction::Off),
            ("periodic", "0d", AutoCompaction::Off),
            ("periodic", "0h0m0s", AutoCompaction::Off),
            ("revision", "0", AutoCompaction::Off),
            ("periodic", "1", hours(1)),
            ("periodic", "72h", hours(72)),
            ("periodic", "5m", AutoCompaction::Age(Duration::from_secs(300))),
            ("periodic", "1h30m", AutoCompaction::Age(Duration::from_secs(5400))),
            ("revision", "1000", AutoCompaction::Revisions(1000)),
        ] {
            assert_eq!(auto_compaction(mode, retention).unwrap(), expected, "{mode} {retention}");
        }
        for (mode, retention) in
            [("revision", "5m"), ("periodic", "soon"), ("revision", "-1"), ("periodic", ""), ("periodic", "-1h"), ("periodic", "2562048h")]
        {
            let refused = auto_compaction(mode, retention).unwrap_err().to_string();
            assert!(refused.starts_with("--auto-compaction-retention"), "{refused}");
        }
    }
}
