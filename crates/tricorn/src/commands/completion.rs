//! `tricorn completion`.

use anyhow::Result;
use clap::Command;
use clap_complete::Shell;

/// Print a shell completion script
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  tricorn completion bash > /etc/bash_completion.d/tricorn\n  source <(tricorn completion zsh)")]
pub struct Args {
    /// The shell
    shell: Shell,
}

impl Args {
    /// Prints the script for the top-level `command`.
    pub fn run(self, mut command: Command) -> Result<()> {
        clap_complete::generate(self.shell, &mut command, "tricorn", &mut std::io::stdout());
        Ok(())
    }
}
