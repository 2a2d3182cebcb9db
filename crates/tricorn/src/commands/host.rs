//! `tricorn host`.

use std::os::unix::process::CommandExt;
use std::time::Duration;

use anyhow::{Result, anyhow};
use clap::Subcommand;
use tricorn_testbed::{
    Delay, StateFile, cut, delay, exec_command, heal, kill, kill_processes, pause, restart, resume, start, status, stop,
};

use super::status::hosts_table;
use super::up::DataDir;

/// Run commands and inject faults on the hosts of a local cluster
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn host list\n  tricorn host exec s1 -- ip address\n  tricorn host exec client -- curl http://w1:30080\n  tricorn host kill s1 && tricorn host start s1\n  tricorn host cut s1            partition s1 from all hosts\n  tricorn host cut s1 w2         partition s1 from w2\n  tricorn host heal"
)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    data_dir: DataDir,
}

#[derive(Subcommand)]
enum Action {
    /// List the hosts
    List {
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Run a command on a host
    Exec {
        /// The host, or `client` for a machine outside the cluster
        name: String,
        /// The command and its arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Kill hosts immediately, as in a power failure
    Kill {
        /// The hosts
        #[arg(required = true)]
        names: Vec<String>,
        /// Leave the hosts on the network, as in a crash of their programs: peers see closed connections instead of silence
        #[arg(long)]
        processes_only: bool,
    },
    /// Stop hosts gracefully
    Stop {
        /// The hosts
        #[arg(required = true)]
        names: Vec<String>,
        /// Grace period for each host, in seconds
        #[arg(long, default_value_t = 20)]
        grace: u64,
    },
    /// Start stopped hosts
    Start {
        /// The hosts
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Stop hosts gracefully and start them again
    Restart {
        /// The hosts
        #[arg(required = true)]
        names: Vec<String>,
        /// Grace period for each host, in seconds
        #[arg(long, default_value_t = 20)]
        grace: u64,
    },
    /// Freeze all processes of hosts
    Pause {
        /// The hosts
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Resume paused hosts
    Resume {
        /// The hosts
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Partition a host from another host or from all: packets are dropped
    Cut {
        /// The host
        name: String,
        /// The other host [default: all hosts]
        peer: Option<String>,
    },
    /// Remove partitions and delays: of one host, between two hosts, or all
    Heal {
        /// The host
        name: Option<String>,
        /// The other host
        peer: Option<String>,
    },
    /// Delay all packets to a host
    Delay {
        /// The host
        name: String,
        /// Delay in milliseconds; 0 removes it
        millis: u64,
        /// Maximum random extra delay per packet, in milliseconds
        #[arg(long, default_value_t = 0)]
        jitter: u64,
    },
}

impl Args {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<()> {
        let file = self.data_dir.file()?;
        match self.action {
            Action::List { output } => list(&file, output.is_some()).await,
            Action::Exec { name, command } => {
                // `exec` gives the command the terminal, the signals and the exit code.
                Err(anyhow!(exec_command(&file, &name, &command)?.as_std_mut().exec()).context(format!("run on {name}")))
            }
            Action::Kill { names, processes_only } => {
                for name in names {
                    if processes_only {
                        kill_processes(&file, &name).await?;
                    } else {
                        kill(&file, &name).await?;
                    }
                    eprintln!("{name} killed");
                }
                Ok(())
            }
            Action::Stop { names, grace } => {
                for name in names {
                    stop(&file, &name, Duration::from_secs(grace)).await?;
                    eprintln!("{name} stopped");
                }
                Ok(())
            }
            Action::Start { names } => {
                for name in names {
                    start(&file, &name).await?;
                    eprintln!("{name} started");
                }
                Ok(())
            }
            Action::Restart { names, grace } => {
                for name in names {
                    restart(&file, &name, Duration::from_secs(grace)).await?;
                    eprintln!("{name} restarted");
                }
                Ok(())
            }
            Action::Pause { names } => {
                for name in names {
                    pause(&file, &name)?;
                    eprintln!("{name} paused");
                }
                Ok(())
            }
            Action::Resume { names } => {
                for name in names {
                    resume(&file, &name)?;
                    eprintln!("{name} resumed");
                }
                Ok(())
            }
            Action::Cut { name, peer } => Ok(cut(&file, &name, peer.as_deref()).await?),
            Action::Heal { name, peer } => Ok(heal(&file, name.as_deref(), peer.as_deref()).await?),
            Action::Delay { name, millis, jitter } => Ok(delay(&file, &name, Delay { ms: millis, jitter_ms: jitter }).await?),
        }
    }
}

#[allow(clippy::print_stdout)]
async fn list(file: &StateFile, json: bool) -> Result<()> {
    let status = status(file).await?;
    if json {
        println!("{}", serde_json::to_string(&status.hosts)?);
    } else {
        print!("{}", hosts_table(&status.hosts));
    }
    Ok(())
}
