//! `tricorn backup`. SKELETON

use anyhow::Result;

/// Save and list backups
#[derive(clap::Args)]
#[command(after_help = "Example:\n  tricorn backup")]
pub struct Args {}

impl Args {
    /// Runs the command.
    pub async fn run(self) -> Result<()> {
        Ok(())
    }
}
