//! `tricorn restore`. SKELETON

use anyhow::Result;

/// Restore a cluster from a backup
#[derive(clap::Args)]
#[command(after_help = "Example:\n  tricorn restore")]
pub struct Args {}

impl Args {
    /// Runs the command.
    pub async fn run(self) -> Result<()> {
        Ok(())
    }
}
