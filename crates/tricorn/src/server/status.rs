//! What a server provides for `tricorn status`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::Result;
use clap::ValueEnum;
use tokio_util::sync::CancellationToken;
use tricorn_cluster::status::record_servers;
use tricorn_store::AutoCompaction;

use super::{Config, Running};

/// Records the servers' addresses in the data directory until `stop` is cancelled.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let Running { config, store, .. } = server;
    let own = SocketAddr::new(config.advertise_address, config.api_port);
    stop.run_until_cancelled(record_servers(store, &config.join.data_dir, own, config.vip.address)).await;
    Ok(())
}

/// The flags that should be the same on all servers. Releases compare these texts, so a value must keep its spelling.
pub(super) fn shared_settings(config: &Config) -> BTreeMap<String, String> {
    let disabled: BTreeSet<String> =
        config.disabled.iter().filter_map(|addon| Some(addon.to_possible_value()?.get_name().to_owned())).collect();
    let retention = match config.auto_compaction {
        AutoCompaction::Off => "0".to_owned(),
        AutoCompaction::Revisions(count) => format!("{count} revisions"),
        AutoCompaction::Age(age) => format!("{}s", age.as_secs()),
    };
    let settings = [
        ("vip", config.vip.address.map_or_else(|| "none".to_owned(), |address| address.to_string())),
        ("disable", if disabled.is_empty() { "none".to_owned() } else { Vec::from_iter(disabled).join(",") }),
        ("heartbeat-interval", format!("{}ms", config.timing.heartbeat.as_millis())),
        ("election-timeout", format!("{}ms", config.timing.election.1.as_millis())),
        ("max-request-bytes", config.limits.request_bytes.to_string()),
        ("max-txn-ops", config.limits.txn_ops.to_string()),
        ("quota-backend-bytes", config.quota_bytes.to_string()),
        ("auto-compaction-retention", retention),
        ("node-monitor-grace-period", format!("{}s", config.node_monitor_grace.as_secs())),
        ("scheduler-config", config.scheduler.digest().unwrap_or("none").to_owned()),
    ];
    settings.into_iter().map(|(flag, value)| (flag.to_owned(), value)).collect()
}
