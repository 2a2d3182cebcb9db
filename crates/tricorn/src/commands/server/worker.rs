//! `--worker`, and the agent's flags that come with it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Result, bail};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use nix::sys::sysinfo::sysinfo;
use tricorn_cluster::join::{AgentJoinConfig, TokenSource, server_worker_dir};
use tricorn_kubelet::resources::Reserved;

use crate::commands::agent::WorkerFlags;
use crate::process::host::node_name;
use crate::{agent, server};

/// The default of `--kube-reserved` on a server. Of memory, no more than a quarter of the host's is reserved.
const RESERVED_MILLI_CPU: i64 = 200;
const RESERVED_MEMORY_BYTES: u64 = 512 << 20;

/// Not derived, because it matters where a value came from: an agent on the same host may share the variables and the configuration file.
pub struct Flags {
    is_enabled: bool,
    worker: WorkerFlags,
    /// One of the worker's flags that is on the command line.
    typed: Option<String>,
    has_kube_reserved: bool,
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        let flag = Arg::new("worker").long("worker").env("TRICORN_WORKER").action(ArgAction::SetTrue).help(
            "Run pods on this server too, as `tricorn agent` does. --node-ip then defaults to the advertised address, and --kube-reserved \
             to cpu=200m,memory=512Mi",
        );
        WorkerFlags::augment_args(command.next_help_heading("Worker").arg(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = WorkerFlags::augment_args(Command::new("worker"));
        let typed = flags.get_arguments().find(|flag| matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine));
        Ok(Self {
            is_enabled: matches.get_flag("worker"),
            worker: WorkerFlags::from_arg_matches(matches)?,
            typed: typed.and_then(Arg::get_long).map(str::to_owned),
            has_kube_reserved: matches.contains_id("kube_reserved"),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|flags| *self = flags)
    }
}

impl Flags {
    /// Checks the flags and the host, so that a server whose worker could never run does not start.
    pub fn config(self, server: &server::Config) -> Result<Option<server::worker::Config>> {
        match (self.is_enabled, self.typed) {
            (true, _) => {}
            (false, Some(flag)) => bail!("--{flag} is for a worker: add --worker, or remove it"),
            (false, None) => return Ok(None),
        }
        let data_dir = &server.join.data_dir;
        let join = AgentJoinConfig {
            name: node_name(Some(&server.join.name))?,
            node_ips: Some(server.advertise_address).filter(|address| !address.is_loopback()).into_iter().collect(),
            data_dir: server_worker_dir(data_dir),
            servers: vec![server::https_url(own_address(server.bind_address), server.api_port)],
            token: TokenSource { token: None, file: None },
        };
        let mut config = self.worker.config(join, data_dir)?;
        if !self.has_kube_reserved {
            config.kubelet.resources.kube_reserved = default_reserved(sysinfo()?.ram_total());
        }
        agent::check_cni(&config, &server.disabled)?;
        Ok(Some(server::worker::Config::new(config)))
    }
}

/// Where the worker reaches its own server. Loopback proves to the server that the worker may have its name, which the source address of a
/// host with several addresses would not.
fn own_address(bind_address: Option<IpAddr>) -> IpAddr {
    match bind_address {
        Some(address) if !address.is_unspecified() => address,
        Some(IpAddr::V6(_)) => Ipv6Addr::LOCALHOST.into(),
        Some(IpAddr::V4(_)) | None => Ipv4Addr::LOCALHOST.into(),
    }
}

fn default_reserved(host_memory_bytes: u64) -> Reserved {
    let memory_bytes = RESERVED_MEMORY_BYTES.min(host_memory_bytes / 4).cast_signed();
    Reserved { milli_cpu: RESERVED_MILLI_CPU, memory_bytes, ..Reserved::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_line_counts_as_typed() {
        let parse = |line: &[&str]| {
            let command = Flags::augment_args(Command::new("server")).mut_arg("kube_reserved", |flag| flag.default_value("cpu=0"));
            let flags = Flags::from_arg_matches(&command.get_matches_from(line)).unwrap();
            (flags.is_enabled, flags.typed, flags.has_kube_reserved)
        };
        assert_eq!(parse(&["server"]), (false, None, true));
        assert_eq!(parse(&["server", "--worker", "--max-pods=5"]), (true, Some("max-pods".to_owned()), true));
    }

    #[test]
    fn a_small_host_keeps_most_of_its_memory_for_pods() {
        assert_eq!([1 << 30, 8 << 30].map(|host| default_reserved(host).memory_bytes >> 20), [256, 512]);
    }
}
