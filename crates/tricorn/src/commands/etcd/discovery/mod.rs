//! Finding the members that begin a cluster, where no flag lists them.

mod service;
mod srv;

use std::path::Path;

use anyhow::{Context, Result, bail};
use tricorn_pki::files;
use tricorn_store::{Bootstrap, InitialMember, Store, StoreConfig};

use super::initial_members;

/// In the data directory: whom a member has found, as `--initial-cluster` would have them. It may have ended before it began with them.
const FOUND: &str = "discovered";

/// The flags.
#[derive(clap::Args)]
pub struct DiscoveryArgs {
    /// Take the members that begin the cluster from the DNS: the SRV records _etcd-server._tcp.DOMAIN, or _etcd-server-ssl with https
    #[arg(long, env = "ETCD_DISCOVERY_SRV", value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// With this behind the name of the service, as in _etcd-server-ssl-NAME
    #[arg(long, env = "ETCD_DISCOVERY_SRV_NAME", value_name = "NAME")]
    discovery_srv_name: Option<String>,
    #[command(flatten)]
    service: service::ServiceArgs,
    // A service of API version 2.
    #[arg(long, env = "ETCD_DISCOVERY", hide = true)]
    discovery: Option<String>,
}

impl DiscoveryArgs {
    /// Refuses flags that do not say one way to begin. `is_listed`: there is an `--initial-cluster`.
    pub fn check(&self, is_listed: bool, is_existing: bool) -> Result<()> {
        if self.discovery.is_some() {
            bail!("--discovery: a service of API version 2 is not asked: use --discovery-endpoints, --discovery-srv or --initial-cluster");
        }
        if [is_listed, self.discovery_srv.is_some(), self.service.is_named()].iter().filter(|is_given| **is_given).count() > 1 {
            bail!(
                "multiple discovery or bootstrap flags are set: choose one of --initial-cluster, --discovery-endpoints and --discovery-srv"
            );
        }
        self.service.check(is_existing)
    }

    /// Has `config` begin with those that are found, or join them. A member that has begun asks nobody.
    pub async fn complete(&self, config: &mut StoreConfig, dir: &Path) -> Result<()> {
        if (self.discovery_srv.is_none() && !self.service.is_named()) || matches!(config.bootstrap, Bootstrap::Takeover { .. }) {
            return Ok(());
        }
        let file = dir.join(FOUND);
        if !Store::has_begun(dir) {
            let found = match &self.discovery_srv {
                Some(domain) => {
                    let records = srv::look_up(domain, self.discovery_srv_name.as_deref(), &config.peer_urls).await;
                    let (all, own) = records.with_context(|| format!("--discovery-srv {domain}"))?;
                    config.peer_urls.push(own);
                    // Each tells its name by itself, once it runs.
                    all.iter().map(|url| format!("={url}")).collect()
                }
                None => self.service.meet(&config.name, &config.peer_urls).await.context("--discovery-endpoints")?,
            };
            tracing::info!(members = ?found, "discovery found the cluster");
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

/// One a line, each as `NAME=URL,NAME=URL`.
fn members(lines: &str) -> Result<Vec<InitialMember>> {
    let each = lines.lines().map(|line| initial_members(&line.split(',').map(str::to_owned).collect::<Vec<_>>()));
    Ok(each.collect::<Result<Vec<_>>>()?.concat())
}
