//! The flags of the API's virtual IP. SKELETON

use anyhow::Result;

use crate::server::vip::Config;

#[derive(clap::Args)]
#[group(id = "vip")]
pub struct Flags {}

impl Flags {
    /// Checks the flags.
    pub fn config(self) -> Result<Config> {
        Ok(Config::default())
    }
}
