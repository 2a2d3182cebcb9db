//! `tricorn manual`. SKELETON

use anyhow::Result;
use clap::Command;

/// Print the man page, the flag reference or a sample configuration
#[derive(clap::Args)]
#[command(after_help = "Example:\n  tricorn manual man")]
pub struct Args {}

impl Args {
    /// Describes the top-level `command`.
    pub fn run(self, _command: Command) -> Result<()> {
        Ok(())
    }
}
