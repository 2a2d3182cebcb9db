//! Checks the machine's prerequisites before anything is created for a cluster.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use super::images::busybox_path;
use crate::cluster::ClusterConfig;
use crate::error::{Error, Result};
use crate::network::layout::Layout;
use crate::state::Mode;
use crate::system::command::is_installed;

const HOST_TOOLS: [(&str, &str, &str); 5] = [
    ("ip", "hosts are network namespaces", "iproute2"),
    ("nsenter", "it starts programs inside hosts", "util-linux"),
    ("unshare", "it creates the hosts' PID and mount namespaces", "util-linux"),
    ("ebtables-restore", "it cuts links between hosts", "iptables"),
    ("hostname", "it sets the hosts' names", "hostname"),
];

const WORKER_TOOLS: [(&str, &str, &str); 3] = [
    ("containerd", "each worker runs its own containerd", "containerd"),
    ("runc", "containerd starts containers with it", "runc"),
    ("iptables-restore", "Services are iptables rules", "iptables"),
];

/// Whether this process is root.
pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Checks for root, programs and free ports.
pub fn preflight(config: &ClusterConfig) -> Result<()> {
    match config.mode {
        Mode::Namespaces => {
            if !is_root() {
                return Err(Error::NotRoot { what: "starting a cluster with workers".to_owned() });
            }
            if config.vip && config.layout.subnets > 1 {
                return Err(Error::Unsupported("--vip needs all servers on one link: remove --subnets".to_owned()));
            }
            require_tools(&HOST_TOOLS)?;
            if config.has_nodes() {
                require_tools(&WORKER_TOOLS)?;
                busybox_path()?;
            }
            if config.api_port != 0 {
                require_free_port(Ipv4Addr::LOCALHOST, config.api_port, "--api-port")?;
            }
        }
        Mode::Loopback => {
            if config.has_nodes() {
                return Err(Error::NotRoot { what: "starting workers".to_owned() });
            }
            if config.layout != Layout::default() || config.vip {
                let problem =
                    "--subnets, --ip-families, --mtu, --filter-icmp and --vip need hosts in network namespaces: run `tricorn up` as root";
                return Err(Error::Unsupported(problem.to_owned()));
            }
            require_tools(&[("setpriv", "it stops the servers when their supervisor exits", "util-linux")])?;
            for server in 1..=config.servers {
                for port in [6443, 2379, 2380] {
                    require_free_port(Ipv4Addr::new(127, 0, 0, server), port, "--servers")?;
                }
            }
        }
    }
    Ok(())
}

fn require_tools(list: &[(&str, &str, &str)]) -> Result<()> {
    for (tool, purpose, package) in list {
        if !is_installed(tool) {
            return Err(Error::MissingTool { tool: (*tool).to_owned(), purpose: (*purpose).to_owned(), package: (*package).to_owned() });
        }
    }
    Ok(())
}

fn require_free_port(ip: Ipv4Addr, port: u16, flag: &str) -> Result<()> {
    let address = SocketAddr::from((ip, port));
    // std sets `SO_REUSEADDR`, so connections in `TIME_WAIT` do not count as in use.
    TcpListener::bind(address).map(drop).map_err(|_| Error::PortTaken { address: address.to_string(), flag: flag.to_owned() })
}
