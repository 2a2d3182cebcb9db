//! The flags of the metrics port. SKELETON

use anyhow::Result;

use crate::server::metrics::Config;

#[derive(clap::Args)]
#[group(id = "metrics")]
pub struct Flags {}

impl Flags {
    /// Checks the flags.
    pub fn config(self) -> Result<Config> {
        Ok(Config::default())
    }
}
