//! `tricorn server`.

mod api;
mod auth;
mod backup;
mod metrics;
mod tokens;
mod vip;
mod worker;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::builder::RangedU64ValueParser;
use tricorn_cluster::join::{ServerJoinConfig, TokenSource};
use tricorn_cluster::protocol::{Addon, NetworkSettings};
use tricorn_mvcc::Limits;
use tricorn_store::Timing;

use crate::logging::LogFlags;
use crate::process::host::{default_route_address, server_name};
use crate::process::notify::{self, Part};
use crate::process::{oom_score, open_files, signals};
use crate::store::flags::{auto_compaction, timing};
use crate::{server, units};

/// Run a control plane server
///
/// It runs a member of the store and the Kubernetes API server. The Raft leader also runs the scheduler and the controllers. With --worker
/// it runs pods too.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn server --name a --cluster-init --worker\n  tricorn server --name b --join https://10.0.0.1:6443 --token-file /root/server-token\n  tricorn server --name a                    restart; the data directory has the rest"
)]
pub struct Args {
    /// Server name [default: the host name]
    #[arg(long, env = "TRICORN_NAME")]
    name: Option<String>,
    /// Data directory
    #[arg(long, env = "TRICORN_DATA_DIR", default_value = "/var/lib/tricorn")]
    data_dir: PathBuf,
    /// Create a new cluster, unless there are signs of an existing one. Ignored if the data directory already belongs to a server
    #[arg(long, env = "TRICORN_CLUSTER_INIT")]
    cluster_init: bool,
    /// Join the cluster of these servers, as https://HOST:6443. Ignored if the data directory already belongs to a server
    #[arg(long, env = "TRICORN_JOIN", value_delimiter = ',')]
    join: Vec<String>,
    /// Join token. Prefer --token-file, since arguments are visible in process lists
    #[arg(long, env = "TRICORN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the join token
    #[arg(long, env = "TRICORN_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// IP address at which others reach this server [default: --bind-address, or the source address of the default route]
    #[arg(long, env = "TRICORN_ADVERTISE_ADDRESS")]
    advertise_address: Option<IpAddr>,
    /// IP address to listen on [default: all addresses]
    #[arg(long, env = "TRICORN_BIND_ADDRESS")]
    bind_address: Option<IpAddr>,
    /// Port of the Kubernetes API; must be the same on all servers
    #[arg(long, env = "TRICORN_API_PORT", default_value_t = 6443)]
    api_port: u16,
    /// Port of the etcd v3 API
    #[arg(long, env = "TRICORN_ETCD_PORT", default_value_t = 2379)]
    etcd_port: u16,
    /// Port for Raft traffic between servers
    #[arg(long, env = "TRICORN_PEER_PORT", default_value_t = 2380)]
    peer_port: u16,
    /// Additional host name or IP address for this server's certificate (repeatable)
    #[arg(long, env = "TRICORN_TLS_SAN", value_delimiter = ',')]
    tls_san: Vec<String>,
    /// Pod address range of a new cluster. For dual stack, one of each family, the primary first: 10.42.0.0/16,fd00:42::/56
    #[arg(long, env = "TRICORN_CLUSTER_CIDR", value_delimiter = ',', default_value = "10.42.0.0/16")]
    cluster_cidr: Vec<String>,
    /// Service address range of a new cluster, with the families of --cluster-cidr: 10.43.0.0/16,fd00:43::/112
    #[arg(long, env = "TRICORN_SERVICE_CIDR", value_delimiter = ',', default_value = "10.43.0.0/16")]
    service_cidr: Vec<String>,
    /// DNS address of a new cluster. An address outside --service-cidr selects an external DNS server [default: the tenth address of
    /// the first --service-cidr]
    #[arg(long, env = "TRICORN_CLUSTER_DNS")]
    cluster_dns: Option<IpAddr>,
    /// DNS domain of a new cluster
    #[arg(long, env = "TRICORN_CLUSTER_DOMAIN", default_value = "cluster.local")]
    cluster_domain: String,
    /// Built-in components to disable; must be the same on all servers
    #[arg(long, env = "TRICORN_DISABLE", value_delimiter = ',', value_name = "COMPONENT")]
    disable: Vec<Addon>,
    /// Directory of manifests that are applied at start and kept applied [default: apply in the data directory]
    #[arg(long, env = "TRICORN_APPLY_DIR", value_name = "DIR")]
    apply_dir: Option<PathBuf>,
    /// Time without a heartbeat after which a node is marked unreachable
    #[arg(long, env = "TRICORN_NODE_MONITOR_GRACE_PERIOD", value_name = "TIME", default_value = "40s", value_parser = units::seconds::<u64>(1..=3600))]
    node_monitor_grace_period: u64,
    /// KubeSchedulerConfiguration file with the scheduler's profiles and extenders; must be the same on all servers
    #[arg(long, env = "TRICORN_SCHEDULER_CONFIG", value_name = "FILE")]
    scheduler_config: Option<PathBuf>,
    /// Database size, such as 8Gi, above which writes are refused; 0 for no limit. `tricorn quota` changes it at runtime
    #[arg(long, env = "TRICORN_QUOTA_BACKEND_BYTES", value_name = "SIZE", default_value_t = 0, value_parser = units::bytes::<u64>(..))]
    quota_backend_bytes: u64,
    /// Whether --auto-compaction-retention is a duration or a number of revisions
    #[arg(long, env = "TRICORN_AUTO_COMPACTION_MODE", default_value = "periodic", value_parser = ["periodic", "revision"])]
    auto_compaction_mode: String,
    /// How much history to keep for reads and watches: a duration such as 5m, or a number of revisions; 0 keeps everything
    #[arg(long, env = "TRICORN_AUTO_COMPACTION_RETENTION", default_value = "1h")]
    auto_compaction_retention: String,
    /// Interval at which the database and the write-ahead log are read back from disk to detect corruption; 0 disables it
    #[arg(long, env = "TRICORN_SCRUB_INTERVAL", value_name = "TIME", default_value = "24h", value_parser = units::duration)]
    scrub_interval: Duration,
    /// Raft heartbeat interval; a bare number is milliseconds [default: 100ms]
    #[arg(long, env = "TRICORN_HEARTBEAT_INTERVAL", value_name = "TIME", value_parser = units::milliseconds::<u64>(10..=50_000))]
    heartbeat_interval: Option<u64>,
    /// Longest time without a heartbeat before a server starts an election. Use at least five heartbeat intervals, and ten
    /// round trips if servers are over 150 ms apart; the same on all servers. A bare number is milliseconds [default: 500ms]
    #[arg(long, env = "TRICORN_ELECTION_TIMEOUT", value_name = "TIME", value_parser = units::milliseconds::<u64>(50..=50_000))]
    election_timeout: Option<u64>,
    /// Maximum size of a store request, and so of an object; must be the same on all servers
    #[arg(long, env = "TRICORN_MAX_REQUEST_BYTES", value_name = "SIZE", default_value_t = Limits::default().request_bytes)]
    #[arg(value_parser = units::bytes::<usize>(Limits::default().request_bytes as u64..))]
    max_request_bytes: usize,
    /// Maximum number of operations in an etcd transaction; must be the same on all servers
    #[arg(long, env = "TRICORN_MAX_TXN_OPS", default_value_t = Limits::default().txn_ops, value_parser = at_least(Limits::default().txn_ops))]
    max_txn_ops: usize,
    /// Maximum number of committed but unapplied entries; above it, writes fail with "too many requests"
    #[arg(long, env = "TRICORN_MAX_APPLY_GAP", default_value_t = Timing::default().max_apply_gap, value_parser = clap::value_parser!(u64).range(100..))]
    max_apply_gap: u64,
    /// After a permanent loss of quorum, continue as a one-server cluster with this server's data. The other servers must join again with
    /// empty data directories. Remove the flag afterwards: it is refused twice in a row
    #[arg(long)]
    force_new_cluster: bool,
    /// Size of the store's cache; a bare number is MiB
    #[arg(long, env = "TRICORN_STORE_CACHE_MIB", value_name = "SIZE", default_value_t = 64, value_parser = units::mebibytes::<u64>(1..=65536))]
    store_cache_mib: u64,
    #[command(flatten)]
    log: LogFlags,
    #[command(flatten)]
    api: api::Flags,
    #[command(flatten)]
    vip: vip::Flags,
    #[command(flatten)]
    backup: backup::Flags,
    #[command(flatten)]
    metrics: metrics::Flags,
    #[command(flatten)]
    worker: worker::Flags,
}

/// Kubernetes relies on etcd's default limits, so they can only be raised.
fn at_least(minimum: usize) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(minimum as u64..)
}

impl Args {
    /// Runs until a signal.
    pub async fn run(self) -> Result<()> {
        self.log.start()?;
        open_files::raise_limit();
        oom_score::protect();
        let stop = signals::shutdown()?;
        let config = self.config().await?;
        notify::start(if config.worker.is_some() { &[Part::Server, Part::Node] } else { &[Part::Server] });
        server::worker::run_with_server(config, stop).await
    }

    /// Validates the flags.
    pub async fn config(self) -> Result<server::Config> {
        let data_dir = std::path::absolute(&self.data_dir)?;
        let name = server_name(self.name.as_deref(), &data_dir)?;
        let advertise_address = match (self.advertise_address, self.bind_address) {
            (Some(address), _) => address,
            (None, Some(bound)) if !bound.is_unspecified() => bound,
            (None, _) => default_route_address("--advertise-address")?,
        };
        let [cluster_cidr, service_cidr] =
            [&self.cluster_cidr, &self.service_cidr].map(|ranges| ranges.iter().map(|range| range.trim()).collect::<Vec<_>>().join(","));
        let cluster_dns = self.cluster_dns.map_or_else(|| server::default_cluster_dns(&service_cidr), Ok)?;
        ensure!(
            self.scheduler_config.is_none() || !self.disable.contains(&Addon::Scheduler),
            "--scheduler-config has no effect with --disable scheduler: give the file to kube-scheduler as --config"
        );
        let scheduler = self.scheduler_config.as_deref().map(tricorn_scheduler::Config::load).transpose()?;
        let mut config = server::Config {
            vip: self.vip.config()?,
            backups: self.backup.config(&data_dir)?,
            metrics: self.metrics.config()?,
            manifests: server::manifests::Config { dir: std::path::absolute(self.apply_dir.unwrap_or_else(|| data_dir.join("apply")))? },
            worker: None,
            join: ServerJoinConfig {
                name,
                data_dir,
                peer_url: server::https_url(advertise_address, self.peer_port),
                cluster_init: self.cluster_init,
                servers: self.join,
                token: TokenSource { token: self.token, file: self.token_file },
                force_new_cluster: self.force_new_cluster,
            },
            advertise_address,
            bind_address: self.bind_address,
            api_port: self.api_port,
            etcd_port: self.etcd_port,
            peer_port: self.peer_port,
            tls_san: self.tls_san,
            settings: NetworkSettings {
                cluster_cidr,
                service_cidr,
                cluster_dns: cluster_dns.to_string(),
                cluster_domain: self.cluster_domain,
            },
            disabled: self.disable,
            node_monitor_grace: Duration::from_secs(self.node_monitor_grace_period),
            scheduler: Arc::new(scheduler.unwrap_or_default()),
            quota_bytes: self.quota_backend_bytes,
            scrub_interval: self.scrub_interval,
            timing: Timing { max_apply_gap: self.max_apply_gap, ..timing(self.heartbeat_interval, self.election_timeout)? },
            limits: Limits { txn_ops: self.max_txn_ops, request_bytes: self.max_request_bytes },
            auto_compaction: auto_compaction(&self.auto_compaction_mode, &self.auto_compaction_retention)?,
            cache_bytes: usize::try_from(self.store_cache_mib << 20)?,
            api: self.api.settings().await?,
        };
        config.worker = self.worker.config(&config)?;
        Ok(config)
    }
}
