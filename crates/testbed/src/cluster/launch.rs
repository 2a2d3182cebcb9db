//! The command lines and environment of servers and workers. No other module knows their flags.
//!
//! A server writes `kubeconfig` (the administrator's) and `pki/` into its data directory. The first server also writes the join tokens
//! `token/server` and `token/agent`. Joining hosts get their token through `TRICORN_TOKEN_FILE`, never on the command line.
//! `--cluster-init` and `--join` have no effect on a data directory that already holds a member.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use crate::cluster::ClusterConfig;
use crate::network::Network;
use crate::state::{HostRecord, Mode, Role};
use crate::system::cgroup;
use crate::system::disk::Disk;

pub(crate) const API_PORT: u16 = 6443;

/// The initial records of a cluster's hosts.
pub(crate) fn plan(config: &ClusterConfig, dir: &Path, id: &str, network: &Network) -> Vec<HostRecord> {
    let address = |role: Role, number: u8| match (config.mode, role) {
        (Mode::Loopback, _) => Ipv4Addr::new(127, 0, 0, number),
        (Mode::Namespaces, Role::Server) => network.address(10 + number),
        (Mode::Namespaces, Role::Worker) => network.address(20 + number),
    };
    let servers: Vec<Ipv4Addr> = (1..=config.servers).map(|n| address(Role::Server, n)).collect();
    let mut hosts = Vec::new();
    for (role, letter, count) in [(Role::Server, 's', config.servers), (Role::Worker, 'w', config.workers)] {
        for number in 1..=count {
            let (name, address) = (format!("{letter}{number}"), address(role, number));
            let argv = match role {
                Role::Server => server(config, dir, &name, address, servers.first().filter(|_| number > 1)),
                Role::Worker => agent(config, dir, &name, &servers),
            };
            let netns = match config.mode {
                Mode::Namespaces => network.netns(&name),
                Mode::Loopback => String::new(),
            };
            let env = environment(config, dir, id, &name, role, address, number > 1);
            let disk = config.own_disks.then(|| Disk::at(dir.join(&name)));
            hosts.push(HostRecord { disk, ..HostRecord::new(&name, role, address, netns, argv, env) });
        }
    }
    hosts
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn server(config: &ClusterConfig, dir: &Path, name: &str, address: Ipv4Addr, first: Option<&Ipv4Addr>) -> Vec<String> {
    let mut argv = vec![text(&config.binary), "server".into(), "--name".into(), name.into()];
    argv.extend(["--data-dir".into(), text(&dir.join(name)), "--advertise-address".into(), address.to_string()]);
    match first {
        None => argv.push("--cluster-init".into()),
        Some(first) => argv.extend(["--join".into(), format!("https://{first}:{API_PORT}")]),
    }
    argv.extend(config.server_args.iter().cloned());
    argv
}

fn agent(config: &ClusterConfig, dir: &Path, name: &str, servers: &[Ipv4Addr]) -> Vec<String> {
    let urls: Vec<String> = servers.iter().map(|s| format!("https://{s}:{API_PORT}")).collect();
    let mut argv = vec![text(&config.binary), "agent".into(), "--name".into(), name.into()];
    argv.extend(["--server".into(), urls.join(","), "--data-dir".into(), text(&dir.join(name))]);
    argv.extend(["--images-dir".into(), text(&images_dir(dir))]);
    argv.extend(config.agent_args.iter().cloned());
    argv
}

fn environment(
    config: &ClusterConfig,
    dir: &Path,
    id: &str,
    name: &str,
    role: Role,
    address: Ipv4Addr,
    joins: bool,
) -> Vec<(String, String)> {
    let mut env = config.env.clone();
    env.extend(config.host_env.get(name).cloned().unwrap_or_default());
    let mut set = |key: &str, value: String| env.push((key.to_owned(), value));
    if joins || role == Role::Worker {
        set("TRICORN_TOKEN_FILE", text(&token_file(dir, role)));
    }
    match role {
        // On loopback the servers share the machine, so each binds only its own address.
        Role::Server if config.mode == Mode::Loopback => set("TRICORN_BIND_ADDRESS", address.to_string()),
        Role::Server => {}
        Role::Worker => {
            set("TRICORN_NODE_IP", address.to_string());
            set("TRICORN_PRIVATE_REGISTRY", text(&registries_file(dir)));
            set("TRICORN_CGROUP_ROOT", cgroup::host_root(id, name));
        }
    }
    env
}

/// The path of the first server's join token for `role`.
fn token_file(dir: &Path, role: Role) -> PathBuf {
    let name = match role {
        Role::Server => "server",
        Role::Worker => "agent",
    };
    dir.join("s1").join("token").join(name)
}

/// Whether a server has been part of its cluster before.
pub(crate) fn known_server(dir: &Path, server: &str) -> bool {
    dir.join(server).join("server.json").is_file()
}

/// The files of a server that other hosts and the user read.
pub(crate) const EXPORTED_FILES: [&str; 8] = [
    "server.json",
    "kubeconfig",
    "token/server",
    "token/agent",
    "pki/ca.crt",
    "pki/etcd-ca.crt",
    "pki/etcd-client.crt",
    "pki/etcd-client.key",
];

/// The path of a server's administrator kubeconfig.
pub(crate) fn server_kubeconfig(dir: &Path, server: &str) -> PathBuf {
    dir.join(server).join("kubeconfig")
}

/// Archives that every worker imports when it starts.
pub(crate) fn images_dir(dir: &Path) -> PathBuf {
    dir.join("images")
}

/// The `registries.yaml` of every worker.
pub(crate) fn registries_file(dir: &Path) -> PathBuf {
    dir.join("registries.yaml")
}
