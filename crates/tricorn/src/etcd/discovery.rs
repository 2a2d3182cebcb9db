//! Discovery of a new cluster's members, through DNS SRV records or another etcd, instead of `--initial-cluster`.

mod service;
mod srv;

use std::path::Path;

use anyhow::{Context, Result, bail};
use tricorn_pki::files;
use tricorn_store::{Bootstrap, InitialMember, Store, StoreConfig};

use super::initial_cluster::initial_members;

/// The discovered members in the syntax of `--initial-cluster`. Saved in the data directory in case of a crash before the cluster forms.
const DISCOVERED_FILE: &str = "discovered";

#[derive(clap::Args)]
pub struct DiscoveryArgs {
    /// Discover the initial members from the DNS SRV records _etcd-server._tcp.DOMAIN, or _etcd-server-ssl._tcp.DOMAIN for https
    #[arg(long, env = "ETCD_DISCOVERY_SRV", value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// Suffix of the SRV service name, as in _etcd-server-ssl-NAME
    #[arg(long, env = "ETCD_DISCOVERY_SRV_NAME", value_name = "NAME")]
    discovery_srv_name: Option<String>,
    #[command(flatten)]
    service: service::ServiceArgs,
    // Discovery through the v2 API. Accepted only to be refused with a clear message.
    #[arg(long, env = "ETCD_DISCOVERY", hide = true)]
    discovery: Option<String>,
}

impl DiscoveryArgs {
    /// Refuses conflicting bootstrap flags. `is_listed` says whether `--initial-cluster` is given.
    pub fn check(&self, is_listed: bool, is_existing: bool) -> Result<()> {
        if self.discovery.is_some() {
            bail!("--discovery: v2 discovery is not supported: use --discovery-endpoints, --discovery-srv or --initial-cluster");
        }
        if [is_listed, self.discovery_srv.is_some(), self.service.is_configured()].iter().filter(|is_given| **is_given).count() > 1 {
            bail!(
                "multiple discovery or bootstrap flags are set: choose one of --initial-cluster, --discovery-endpoints and --discovery-srv"
            );
        }
        self.service.check(is_existing)
    }

    /// Sets `config.bootstrap` to the discovered members. A member that already has data makes no lookup.
    pub async fn complete(&self, config: &mut StoreConfig, dir: &Path) -> Result<()> {
        if (self.discovery_srv.is_none() && !self.service.is_configured()) || matches!(config.bootstrap, Bootstrap::Takeover { .. }) {
            return Ok(());
        }
        let file = dir.join(DISCOVERED_FILE);
        if !Store::is_bootstrapped(dir) {
            let found = match &self.discovery_srv {
                Some(domain) => {
                    let records = srv::look_up(domain, self.discovery_srv_name.as_deref(), &config.peer_urls).await;
                    let (all, own) = records.with_context(|| format!("--discovery-srv {domain}"))?;
                    config.peer_urls.push(own);
                    // The names are empty: each member publishes its own when it starts.
                    all.iter().map(|url| format!("={url}")).collect()
                }
                None => self.service.register_and_wait(&config.name, &config.peer_urls).await.context("--discovery-endpoints")?,
            };
            tracing::info!(members = found.join(","), "discovery found the cluster");
            files::write_public(&file, &found.join("\n"))?;
        }
        let found = if file.exists() { files::read(&file)? } else { String::new() };
        let members = members(&found)?;
        config.bootstrap = match std::mem::replace(&mut config.bootstrap, Bootstrap::Alone) {
            Bootstrap::Group { token, .. } if !members.is_empty() => {
                Bootstrap::Group { members, token: self.service.token().unwrap_or(token) }
            }
            _ => Bootstrap::Join { peers: members.into_iter().flat_map(|member| member.peer_urls).collect() },
        };
        Ok(())
    }
}

/// Parses one member per line, each as `NAME=URL,NAME=URL`.
fn members(lines: &str) -> Result<Vec<InitialMember>> {
    let each = lines.lines().map(|line| initial_members(&line.split(',').map(str::to_owned).collect::<Vec<_>>()));
    Ok(each.collect::<Result<Vec<_>>>()?.concat())
}
