//! `tricorn install` and `tricorn uninstall`: Tricorn as a service of the host.

pub mod install;
mod settings;
pub mod uninstall;
mod wait;

pub use settings::shell_word;

use anyhow::{Result, ensure};

fn require_root() -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "this changes the host's services, so it needs root: run it with sudo");
    Ok(())
}
