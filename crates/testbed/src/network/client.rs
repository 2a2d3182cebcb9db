//! A machine on the first subnet that is not part of the cluster. It is only a network namespace, so it is always on.

use std::path::{Path, PathBuf};

use tokio::process::Command;

use super::layout::list;
use super::{GATEWAY, Network};
use crate::error::{Error, Result};

/// The name by which [`exec_command`](crate::exec_command) and the hosts' resolver know the machine outside the cluster.
pub const CLIENT: &str = "client";
/// The last number of its addresses.
pub(crate) const NUMBER: u8 = 100;

/// Runs a command with the resolv.conf `$1`, and with the kubeconfig `$2` unless the caller has set one.
const EXEC_SCRIPT: &str = r#"[ ! -e /etc/resolv.conf ] || mount --bind "$1" /etc/resolv.conf || exit
export KUBECONFIG="${KUBECONFIG:-$2}"
shift 2
exec "$@""#;

fn resolv_conf(dir: &Path) -> PathBuf {
    dir.join("client-resolv.conf")
}

/// The kubeconfig of commands on the client. Unlike the machine, the client can reach a virtual IP.
pub(crate) fn kubeconfig(dir: &Path) -> PathBuf {
    dir.join("client-kubeconfig")
}

/// Connects the client to the network of the cluster whose data directory is `dir`.
pub(crate) async fn create(network: &Network, dir: &Path) -> Result<()> {
    let (path, (resolver, _)) = (resolv_conf(dir), network.addresses(0, GATEWAY));
    std::fs::write(&path, format!("nameserver {resolver}\n")).map_err(|e| Error::io(format!("write {}", path.display()), e))?;
    network.attach(CLIENT, 0, &list(network.addresses(0, NUMBER))).await
}

/// A command that runs `argv` on the client.
pub(crate) fn command(network: &Network, dir: &Path, argv: &[String]) -> Result<Command> {
    let netns = Network::netns_path(&network.netns(CLIENT));
    if !netns.exists() {
        let next = format!("start the cluster first: tricorn up --data-dir {}", dir.display());
        return Err(Error::WrongState { host: CLIENT.to_owned(), state: "off".to_owned(), next });
    }
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", netns.display())).args(["unshare", "--mount", "--", "/bin/sh", "-c", EXEC_SCRIPT, CLIENT]);
    command.arg(resolv_conf(dir)).arg(kubeconfig(dir)).args(argv);
    Ok(command)
}
