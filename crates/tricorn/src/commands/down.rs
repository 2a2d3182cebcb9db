//! `tricorn down`.

use std::time::Duration;

use anyhow::Result;
use nix::sys::signal::Signal;
use tricorn_testbed::{StateFile, clean, remove_data};

use super::up::DataDir;

/// Longer than the grace period of the hosts.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// Stop the local cluster that `tricorn up` started
///
/// It removes all of the cluster's processes, namespaces, mounts, firewall rules and cgroups, even after a crash. The data is kept.
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  tricorn down\n  tricorn down --data-dir /srv/tricorn --purge")]
pub struct Args {
    #[command(flatten)]
    data_dir: DataDir,
    /// Delete the data directory too
    #[arg(long)]
    purge: bool,
}

impl Args {
    /// Stops the supervisor, and cleans up what remains.
    pub async fn run(self) -> Result<()> {
        let file = self.data_dir.file()?;
        if let Some(supervisor) = file.supervisor() {
            eprintln!("Taking the cluster down");
            supervisor.signal(Signal::SIGTERM);
            if let Err(error) = supervisor.wait_for_exit("stop the supervising process", STOP_TIMEOUT).await {
                eprintln!("{error}: sending SIGKILL");
                supervisor.signal(Signal::SIGKILL);
                supervisor.wait_for_exit("kill the supervising process", STOP_TIMEOUT).await?;
            }
        }
        clean(&file).await?;
        if self.purge {
            purge(&file)?;
        }
        eprintln!("The cluster is down");
        Ok(())
    }
}

/// Deletes the data directory of a local cluster.
fn purge(file: &StateFile) -> Result<()> {
    // Reading the state file proves that the directory holds a cluster and not unrelated files.
    file.read()?;
    Ok(remove_data(file.dir())?)
}
