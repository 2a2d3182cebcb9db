//! The flags of the API's virtual IP.

use std::net::IpAddr;

use anyhow::{Result, bail};

use crate::server::vip::Config;

#[derive(clap::Args)]
#[group(id = "vip_flags")]
pub struct Flags {
    /// Virtual IP of the Kubernetes API: an unused address in the servers' subnet, which the leader holds; must be the same on all servers
    #[arg(long, env = "TRICORN_VIP", value_name = "ADDRESS")]
    vip: Option<IpAddr>,
}

impl Flags {
    /// Checks the flags.
    pub fn config(self) -> Result<Config> {
        let address = self.vip.map(|address| address.to_canonical());
        if let Some(IpAddr::V6(address)) = address
            && address.is_unicast_link_local()
        {
            bail!("--vip {address} is link-local, so a URL cannot name it: choose an unused address in the servers' subnet");
        }
        Ok(Config { address })
    }
}
