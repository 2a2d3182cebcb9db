//! The command lines and environment of servers and workers. No other module knows their flags.
//!
//! A server writes `kubeconfig` (the administrator's) and `pki/` into its data directory. The first server also writes the join tokens
//! `token/server` and `token/agent`. Joining hosts get their token through `TRICORN_TOKEN_FILE`, never on the command line.
//! `--cluster-init` and `--join` have no effect on a data directory that already holds a member.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use crate::cluster::ClusterConfig;
use crate::network::Network;
use crate::network::layout::{IpFamilies, comma_list};
use crate::state::{HostRecord, Mode, Role};
use crate::system::cgroup;
use crate::system::disk::Disk;

pub(crate) const API_PORT: u16 = 6443;
/// The last number of the virtual IP. Servers start at 11.
const VIP_NUMBER: u8 = 10;
/// The IPv4 and IPv6 ranges of pods and of Services, for a cluster with IPv6. An IPv4 cluster has the server's defaults.
const RANGES: [(&str, &str, &str); 2] =
    [("TRICORN_CLUSTER_CIDR", "10.42.0.0/16", "fd00:42::/56"), ("TRICORN_SERVICE_CIDR", "10.43.0.0/16", "fd00:43::/112")];

/// The initial records of a cluster's hosts.
pub(crate) fn plan(config: &ClusterConfig, dir: &Path, id: &str, network: &Network) -> Vec<HostRecord> {
    // Servers and workers each take the subnets in turn.
    let link = |number: u8| (number - 1) % config.layout.subnets.max(1);
    let addresses = |role: Role, number: u8| match (config.mode, role) {
        (Mode::Loopback, _) => (IpAddr::from([127, 0, 0, number]), None),
        (Mode::Namespaces, Role::Server) => network.addresses(link(number), 10 + number),
        (Mode::Namespaces, Role::Worker) => network.addresses(link(number), 20 + number),
    };
    let servers: Vec<IpAddr> = (1..=config.servers).map(|n| addresses(Role::Server, n).0).collect();
    let mut hosts = Vec::new();
    for (role, letter, count) in [(Role::Server, 's', config.servers), (Role::Worker, 'w', config.workers)] {
        for number in 1..=count {
            let (name, (address, second_address)) = (format!("{letter}{number}"), addresses(role, number));
            let argv = match role {
                Role::Server => server(config, dir, network, &name, address, servers.first().filter(|_| number > 1)),
                Role::Worker => agent(config, dir, &name, &servers),
            };
            let netns = match config.mode {
                Mode::Namespaces => network.netns(&name),
                Mode::Loopback => String::new(),
            };
            let env = environment(config, dir, id, &name, role, (address, second_address), number > 1);
            let disk = config.own_disks.then(|| Disk::at(dir.join(&name)));
            hosts.push(HostRecord { disk, second_address, link: link(number), ..HostRecord::new(&name, role, address, netns, argv, env) });
        }
    }
    hosts
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn api_url(server: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(server, API_PORT))
}

fn server(config: &ClusterConfig, dir: &Path, network: &Network, name: &str, address: IpAddr, first: Option<&IpAddr>) -> Vec<String> {
    let mut argv = vec![text(&config.binary), "server".into(), "--name".into(), name.into()];
    argv.extend(["--data-dir".into(), text(&dir.join(name)), "--advertise-address".into(), address.to_string()]);
    match first {
        None => argv.push("--cluster-init".into()),
        Some(first) => argv.extend(["--join".into(), api_url(*first)]),
    }
    if !config.disabled.is_empty() {
        argv.push(format!("--disable={}", config.disabled.join(",")));
    }
    if config.vip {
        argv.push(format!("--vip={}", vip(network)));
    }
    if config.server_workers {
        argv.extend(["--worker".into(), "--images-dir".into(), text(&images_dir(dir))]);
        // Flags for both, such as --log-format, may be given only once.
        argv.extend(config.agent_args.iter().filter(|flag| !is_repeated(flag, &config.server_args)).cloned());
    }
    argv.extend(config.server_args.iter().cloned());
    argv
}

fn is_repeated(flag: &String, others: &[String]) -> bool {
    flag.starts_with("--") && flag.contains('=') && others.contains(flag)
}

/// The API's virtual IP: a free address of the first subnet.
pub(crate) fn vip(network: &Network) -> IpAddr {
    network.addresses(0, VIP_NUMBER).0
}

fn agent(config: &ClusterConfig, dir: &Path, name: &str, servers: &[IpAddr]) -> Vec<String> {
    let urls: Vec<String> = servers.iter().copied().map(api_url).collect();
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
    addresses: (IpAddr, Option<IpAddr>),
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
        Role::Server if config.mode == Mode::Loopback => set("TRICORN_BIND_ADDRESS", addresses.0.to_string()),
        Role::Server if config.layout.families == IpFamilies::Ipv4 => {}
        // As variables, so that flags in `server_args` override them.
        Role::Server => {
            for (key, ipv4, ipv6) in RANGES {
                set(key, comma_list(config.layout.families.select(ipv4, ipv6)));
            }
        }
        Role::Worker => {}
    }
    if role == Role::Worker || config.server_workers {
        set("TRICORN_NODE_IP", comma_list(addresses));
        set("TRICORN_PRIVATE_REGISTRY", text(&registries_file(dir)));
        set("TRICORN_CGROUP_ROOT", cgroup::host_root(id, name));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::layout::Layout;

    #[test]
    fn hosts_take_subnets_in_turn_and_get_lists_with_the_primary_family_first() {
        let layout = Layout { subnets: 2, families: IpFamilies::Ipv6Ipv4, ..Layout::default() };
        let disabled = vec!["dns".into(), "proxy".into()];
        let config =
            ClusterConfig { servers: 2, workers: 3, mode: Mode::Namespaces, layout, disabled, ..ClusterConfig::new("/d", "/tricorn") };

        let hosts = plan(&config, Path::new("/d"), "id", &Network::new("id", config.subnet, layout));

        let variable = |host: usize, key: &str| hosts[host].env.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str());
        assert_eq!(hosts.iter().map(|host| host.link).collect::<Vec<_>>(), [0, 1, 0, 1, 0]);
        let second_server = hosts[1].argv.join(" ");
        assert!(second_server.ends_with("fd00:30:0:1::12 --join https://[fd00:30::11]:6443 --disable=dns,proxy"), "{second_server}");
        assert_eq!(variable(0, "TRICORN_SERVICE_CIDR"), Some("fd00:43::/112,10.43.0.0/16"));
        assert_eq!(variable(3, "TRICORN_NODE_IP"), Some("fd00:30:0:1::22,172.30.1.22"));
    }
}
