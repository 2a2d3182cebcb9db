//! The `tricorn` binary: command line, configuration, logging, and the wiring of the other crates into a server, an agent or an etcd.
//!
//! No logic of the store, the API, the controllers, the kubelet or cluster membership belongs here.

mod admin;
mod agent;
mod cli;
mod commands;
mod config_file;
mod etcd;
mod logging;
mod process;
mod progress;
mod server;
mod store;
mod units;
mod version;
mod yaml;

// Only unifies Cargo's features.
#[cfg(test)]
use workspace_hack as _;

use std::process::ExitCode;

fn main() -> ExitCode {
    // Libraries bring different crypto providers, so choose one for the process. This fails only if one is already installed.
    let _ = tricorn_pki::provider().install_default();
    cli::main()
}
