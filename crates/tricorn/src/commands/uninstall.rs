//! `tricorn uninstall`. SKELETON

use anyhow::Result;

/// Remove Tricorn from this host
#[derive(clap::Args)]
#[command(after_help = "Example:\n  tricorn uninstall")]
pub struct Args {}

impl Args {
    /// Runs the command.
    pub async fn run(self) -> Result<()> {
        Ok(())
    }
}
