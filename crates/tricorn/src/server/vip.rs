//! Runs the API's virtual IP on a server.

use std::net::IpAddr;

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;
use tricorn_cluster::ServerFile;
use tricorn_cluster::vip::{Holder, check_cluster, prepare_host};

use super::Running;

/// The settings.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The address of `--vip`.
    pub address: Option<IpAddr>,
}

/// Refuses an unusable address before anything is created, and releases one that an earlier process left. The data directory must be locked.
pub(super) async fn prepare(config: &super::Config) -> Result<()> {
    let Some(address) = config.vip.address else { return Ok(()) };
    check_addresses(address, config.advertise_address, config.bind_address)?;
    let file = ServerFile::read(&config.join.data_dir)?;
    let is_new_cluster = file.is_none() && config.join.cluster_init && config.join.servers.is_empty();
    // A server that is about to join does not know the cluster's ranges yet.
    if let Some(settings) = file.as_ref().map(|file| &file.settings).or(is_new_cluster.then_some(&config.settings)) {
        check_cluster(address, settings, &[])?;
    }
    prepare_host(address, is_new_cluster).await
}

fn check_addresses(address: IpAddr, advertised: IpAddr, bound: Option<IpAddr>) -> Result<()> {
    if address == advertised {
        bail!("--vip {address} is this server's own address: choose an unused address in the servers' subnet");
    }
    if let Some(bound) = bound.filter(|bound| !bound.is_unspecified() || bound.is_ipv4() != address.is_ipv4()) {
        bail!("with --bind-address {bound} the API would not listen on --vip {address}: use --advertise-address instead");
    }
    Ok(())
}

/// Runs until `stop` is cancelled.
pub(super) async fn run(server: Running<'_>, stop: &CancellationToken) -> Result<()> {
    let Some(address) = server.config.vip.address else { return Ok(()) };
    check_cluster(address, &server.membership.settings, &server.store.members(false).await?)?;
    let api = server.api.clone();
    let set_withdrawn = move |is_withdrawn: bool| api.withdraw_address(is_withdrawn.then_some(address));
    let holder =
        Holder::new((address, server.config.api_port).into(), server.store.clone(), server.config.timing.election.1, set_withdrawn);
    // A thread of its own, like the store's: neither a flood of requests nor the start of the controllers may delay a renewal.
    let stop = stop.clone();
    let hold = move || tokio::runtime::Builder::new_current_thread().enable_all().build().map(|runtime| runtime.block_on(holder.run(stop)));
    tokio::task::spawn_blocking(hold).await.context("hold the virtual IP")?.context("start the runtime of the virtual IP")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_must_listen_on_the_address() {
        let check = |address: &str, bound: &str| check_addresses(address.parse().unwrap(), [10, 0, 0, 11].into(), bound.parse().ok());
        for (address, bound, is_accepted) in [
            ("10.0.0.10", "", true),
            ("fd00::10", "", true),
            ("10.0.0.10", "0.0.0.0", true),
            ("fd00::10", "0.0.0.0", false),
            ("10.0.0.10", "10.0.0.11", false),
            ("10.0.0.11", "", false),
        ] {
            assert_eq!(check(address, bound).is_ok(), is_accepted, "{address} {bound}");
        }
    }
}
