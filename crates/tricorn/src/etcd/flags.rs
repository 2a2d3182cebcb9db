//! The flags of `tricorn etcd`, and the store settings that follow from them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::try_join_all;
use tricorn_store::{AuthConfig, Bootstrap, InitialMember, PeerListen, Store, StoreConfig, Timing};
use tricorn_store_rocksdb::{RocksDisk, RocksOptions};

use super::corruption_checks::CheckArgs;
use super::discovery::DiscoveryArgs;
use super::feature_gates::FeatureGates;
use super::initial_cluster::{check_unique_urls, initial_members};
use super::listeners::ClientArgs;
use super::log_flags::LogArgs;
use super::tls::TlsArgs;
use super::urls::{DEFAULT_PEER_URL, parse_url, resolve, source_address};
use super::wal_dir;
use crate::process::memory;
use crate::store::flags::{auto_compaction, parse_duration, timing};

pub(super) const PEER_URLS_FLAG: &str = "--listen-peer-urls";

/// Run the store alone, as a replacement for etcd
///
/// It takes etcd's flags and ETCD_* variables. Flags of etcd that are not listed here are ignored, with a warning if that changes the
/// behavior.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn etcd --data-dir /var/lib/etcd\n  tricorn etcd --name a --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380 \\\n    --initial-advertise-peer-urls http://10.0.0.1:2380 --listen-peer-urls http://10.0.0.1:2380 \\\n    --advertise-client-urls http://10.0.0.1:2379 --listen-client-urls http://10.0.0.1:2379"
)]
pub struct Args {
    /// This member's name
    #[arg(long, env = "ETCD_NAME", default_value = "default")]
    pub(super) name: String,
    /// Data directory. The data of a stopped etcd in it is imported [default: NAME.etcd]
    #[arg(long, env = "ETCD_DATA_DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// Directory for the write-ahead log, to put it on a separate disk
    #[arg(long, env = "ETCD_WAL_DIR")]
    pub(super) wal_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) clients: ClientArgs,
    /// Client URLs to advertise to clients
    #[arg(long, env = "ETCD_ADVERTISE_CLIENT_URLS", value_delimiter = ',', value_parser = parse_url, default_value = "http://localhost:2379")]
    advertise_client_urls: Vec<String>,
    /// URLs to listen on for peer traffic
    #[arg(long, env = "ETCD_LISTEN_PEER_URLS", value_delimiter = ',', value_parser = parse_url, default_value = DEFAULT_PEER_URL)]
    pub(super) listen_peer_urls: Vec<String>,
    /// Peer URLs to advertise to the other members
    #[arg(long, env = "ETCD_INITIAL_ADVERTISE_PEER_URLS", value_delimiter = ',', value_parser = parse_url, default_value = DEFAULT_PEER_URL)]
    initial_advertise_peer_urls: Vec<String>,
    /// The members of a new cluster, as NAME=URL [default: only this member]
    #[arg(long, env = "ETCD_INITIAL_CLUSTER", value_delimiter = ',')]
    initial_cluster: Vec<String>,
    /// `new` to create a cluster, or `existing` to join one that this member was added to
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_STATE", default_value = "new", value_parser = ["new", "existing"])]
    initial_cluster_state: String,
    /// A token that distinguishes this cluster from others with the same members
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    #[command(flatten)]
    pub(super) discovery: DiscoveryArgs,
    // Any other value makes etcd a proxy for the v2 API, which is not supported.
    #[arg(long, env = "ETCD_PROXY", hide = true, default_value = "off", value_parser = ["off"])]
    #[allow(dead_code)] // only validated
    proxy: String,
    /// Database size in bytes above which writes are refused; 0 or less for no limit. `tricorn quota` changes it at runtime
    #[arg(long, env = "ETCD_QUOTA_BACKEND_BYTES", default_value_t = 0, allow_negative_numbers = true)]
    quota_backend_bytes: i64,
    /// Size of the store's cache in MiB. Not an etcd flag [default: 256, or an eighth of the cgroup's memory limit if that is less]
    #[arg(long, env = "TRICORN_STORE_CACHE_MIB", value_parser = clap::value_parser!(u64).range(1..=65536))]
    store_cache_mib: Option<u64>,
    /// Whether --auto-compaction-retention is a duration or a number of revisions
    #[arg(long, env = "ETCD_AUTO_COMPACTION_MODE", default_value = "periodic", value_parser = ["periodic", "revision"])]
    auto_compaction_mode: String,
    /// How much history to keep: a duration such as 5m (a bare number means hours), or a number of revisions; 0 disables automatic
    /// compaction
    #[arg(long, env = "ETCD_AUTO_COMPACTION_RETENTION", default_value = "0")]
    auto_compaction_retention: String,
    #[command(flatten)]
    checks: CheckArgs,
    #[command(flatten)]
    gates: FeatureGates,
    /// Raft heartbeat interval in milliseconds
    #[arg(long, env = "ETCD_HEARTBEAT_INTERVAL", value_parser = clap::value_parser!(u64).range(10..=50_000))]
    heartbeat_interval: Option<u64>,
    /// Longest time in milliseconds without a heartbeat before a member starts an election; at least five heartbeat intervals
    #[arg(long, env = "ETCD_ELECTION_TIMEOUT", value_parser = clap::value_parser!(u64).range(50..=50_000))]
    election_timeout: Option<u64>,
    /// How long to wait at startup for a leader, and for a new member to catch up, before serving clients anyway
    #[arg(long, env = "ETCD_WAIT_CLUSTER_READY_TIMEOUT", default_value = "5s", value_parser = parse_duration)]
    pub(super) wait_cluster_ready_timeout: Duration,
    /// Number of committed entries between two Raft snapshots
    #[arg(long, env = "ETCD_SNAPSHOT_COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    snapshot_count: Option<u64>,
    /// Number of log entries to keep after a snapshot, for followers that lag [default: 5000]
    #[arg(long, env = "ETCD_SNAPSHOT_CATCHUP_ENTRIES")]
    snapshot_catchup_entries: Option<u64>,
    /// Maximum number of committed but unapplied entries; above it, writes fail with "too many requests". Not an etcd flag
    #[arg(long, env = "ETCD_MAX_APPLY_GAP", default_value_t = Timing::default().max_apply_gap, value_parser = clap::value_parser!(u64).range(100..))]
    max_apply_gap: u64,
    /// Maximum number of learners
    #[arg(long, env = "ETCD_MAX_LEARNERS", default_value_t = 1)]
    pub(super) max_learners: usize,
    /// After a permanent loss of quorum, create a one-member cluster from this member's data. Then restart without this flag, and add new
    /// members
    #[arg(long, env = "ETCD_FORCE_NEW_CLUSTER")]
    force_new_cluster: bool,
    /// Maximum number of operations in a transaction
    #[arg(long, env = "ETCD_MAX_TXN_OPS", default_value_t = 128)]
    max_txn_ops: usize,
    /// Maximum size of a request in bytes
    #[arg(long, env = "ETCD_MAX_REQUEST_BYTES", default_value_t = 1_572_864)]
    pub(super) max_request_bytes: usize,
    #[command(flatten)]
    pub(super) tls: TlsArgs,
    /// Type of authentication token: `simple`, or `jwt,sign-method=METHOD,priv-key=FILE[,pub-key=FILE][,ttl=5m]`
    #[arg(long, env = "ETCD_AUTH_TOKEN", default_value = "simple")]
    pub(super) auth_token: String,
    /// Seconds after which an unused simple token expires
    #[arg(long, env = "ETCD_AUTH_TOKEN_TTL", default_value_t = 300)]
    auth_token_ttl: u64,
    /// bcrypt cost for hashing passwords, 4 to 31
    #[arg(long, env = "ETCD_BCRYPT_COST", default_value_t = 10)]
    bcrypt_cost: u32,
    /// Configuration file in etcd's format. With it, all other flags and variables are ignored
    #[arg(long, env = "ETCD_CONFIG_FILE")]
    #[allow(dead_code)] // `command_line` reads it before the flags are parsed
    config_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) logs: LogArgs,
}

impl Args {
    pub(super) async fn store_config(&self, dir: &Path) -> Result<StoreConfig> {
        let mut config = StoreConfig::new(&self.name, RocksDisk::new(dir, self.rocks_options()?));
        config.bootstrap = self.bootstrap(dir)?;
        config.peer_urls = self.peer_urls(&config.bootstrap)?;
        config.peer_source = source_address(&config.peer_urls).filter(|_| self.gates.has("SetMemberLocalAddr"));
        // With only the default URL given, an existing member keeps the peer URLs that it has.
        if self.force_new_cluster && config.peer_urls == [DEFAULT_PEER_URL] && (Store::is_bootstrapped(dir) || Store::needs_takeover(dir)) {
            config.peer_urls.clear();
        }
        config.client_urls.clone_from(&self.advertise_client_urls);
        config.peer_listen =
            PeerListen::Addresses(try_join_all(self.listen_peer_urls.iter().map(|url| resolve(url, PEER_URLS_FLAG))).await?);
        config.quota_bytes = u64::try_from(self.quota_backend_bytes).unwrap_or(0);
        config.auto_compaction = auto_compaction(&self.auto_compaction_mode, &self.auto_compaction_retention)?;
        config.corruption_checks = self.checks.config(&self.gates);
        config.scrub_interval = self.checks.scrub_interval;
        config.force_new_cluster = self.force_new_cluster;
        config.timing = self.timing()?;
        config.limits.txn_ops = self.max_txn_ops;
        config.limits.request_bytes = self.max_request_bytes;
        // As in etcd, 0 means the default.
        let ttl = if self.auth_token_ttl == 0 { 300 } else { self.auth_token_ttl };
        config.auth = AuthConfig { bcrypt_cost: self.bcrypt_cost, token_ttl: Duration::from_secs(ttl) };
        Ok(config)
    }

    /// The kernel can reclaim etcd's memory-mapped database under a cgroup limit, but not this cache, so its default follows the limit.
    fn rocks_options(&self) -> Result<RocksOptions> {
        let defaults = RocksOptions::default();
        let within_memory_limit = || memory::limit().map_or(u64::MAX, |limit| limit / 8).min(defaults.cache_bytes as u64);
        Ok(RocksOptions { cache_bytes: self.store_cache_mib.map_or_else(within_memory_limit, |mib| mib << 20).try_into()?, ..defaults })
    }

    /// As in etcd, a joining member takes its peer URLs from its entry in `--initial-cluster`. RKE2 gives them nowhere else.
    fn peer_urls(&self, bootstrap: &Bootstrap) -> Result<Vec<String>> {
        let joins = matches!(bootstrap, Bootstrap::Join { .. });
        let listed = initial_members(&self.initial_cluster)?.into_iter().find(|member| joins && member.name == self.name);
        Ok(listed.map_or_else(|| self.initial_advertise_peer_urls.clone(), |member| member.peer_urls))
    }

    fn bootstrap(&self, dir: &Path) -> Result<Bootstrap> {
        // etcd cannot tell its default from the same value given explicitly, and adapts both to `--name`.
        let is_default = self.initial_cluster == ["default=http://localhost:2380"] && self.name != "default";
        let members = if is_default { Vec::new() } else { initial_members(&self.initial_cluster)? };
        if Store::needs_takeover(dir) {
            return Ok(Bootstrap::Takeover { wal_dir: wal_dir::from_flag(dir, self.wal_dir.as_deref())? });
        }
        let etcd_database = dir.join("member/snap/db");
        // The bootstrap flags are ignored once the member has data.
        if !Store::is_bootstrapped(dir) {
            self.check_initial_cluster(&members)?;
        } else if !Store::is_bootstrapped_since(dir, &etcd_database) {
            // Restored with etcd's tools. Without this check the member would silently serve its older data.
            bail!(
                "{} is newer than this member and would be ignored: move the directory `member` away, or into an empty data directory to \
                 start from it",
                etcd_database.display()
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

    fn check_initial_cluster(&self, members: &[InitialMember]) -> Result<()> {
        self.discovery.check(!members.is_empty(), self.initial_cluster_state == "existing")?;
        if !members.is_empty() && members.iter().all(|member| member.name != self.name) {
            bail!(
                "couldn't find local name {:?} in the initial cluster configuration: --name must be one of the names in --initial-cluster",
                self.name
            );
        }
        check_unique_urls(members)
    }

    fn timing(&self) -> Result<Timing> {
        let defaults = timing(self.heartbeat_interval, self.election_timeout)?;
        let snapshot_entries = self.snapshot_count.unwrap_or(defaults.snapshot_entries);
        let keep_entries = self.snapshot_catchup_entries.unwrap_or(defaults.keep_entries);
        Ok(Timing { snapshot_entries, keep_entries, max_apply_gap: self.max_apply_gap, ..defaults })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_election_timeout_must_span_five_heartbeats() {
        use clap::{Args as _, FromArgMatches as _};
        for (line, expected_error) in [
            ("etcd --heartbeat-interval 100 --election-timeout 500", None),
            ("etcd --heartbeat-interval 100 --election-timeout 499", Some("at least five times")),
        ] {
            let matches = Args::augment_args(clap::Command::new("etcd")).try_get_matches_from(line.split(' ')).unwrap();
            match (Args::from_arg_matches(&matches).unwrap().timing(), expected_error) {
                (Ok(_), None) => {}
                (Err(error), Some(expected_error)) if error.to_string().contains(expected_error) => {}
                (other, _) => panic!("{line}: {other:?}"),
            }
        }
    }
}
