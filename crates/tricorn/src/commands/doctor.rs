//! `tricorn doctor`. SKELETON

use anyhow::Result;

/// Check that this host can run Tricorn
#[derive(clap::Args)]
#[command(after_help = "Example:\n  tricorn doctor")]
pub struct Args {}

impl Args {
    /// Runs the command.
    pub async fn run(self) -> Result<()> {
        Ok(())
    }
}
