//! Removes a cluster's processes, namespaces and cgroups. They are found by the cluster ID in their names, so this works after any crash.

use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::error::Result;
use crate::hosts::host;
use crate::network::{Network, netns_lock};
use crate::state::StateFile;
use crate::system::cgroup;
use crate::system::command::run;
use crate::system::process;

const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Removes what the cluster of `file` has on the machine: processes, namespaces (with their links, mounts and rules) and cgroups. Its data
/// stays. Idempotent.
pub async fn clean(file: &StateFile) -> Result<()> {
    if let Some(state) = file.own_state() {
        for record in &state.hosts {
            host::power_off(record).await?;
        }
    }
    let id = file.id();
    let names = namespaces(&id);
    for name in &names {
        let processes = process::in_netns(&Network::netns_path(name));
        for process in &processes {
            process.signal(Signal::SIGKILL);
        }
        for process in &processes {
            process.wait_for_exit(&format!("kill the processes in {name}"), EXIT_TIMEOUT).await?;
        }
    }
    if !names.is_empty() {
        let _lock = netns_lock()?;
        for name in &names {
            run("remove a network namespace", &["ip", "netns", "delete", name]).await?;
        }
        unmount_run_netns();
    }
    cgroup::remove(&cgroup::cluster_root(&id));
    Ok(())
}

fn namespaces(id: &str) -> Vec<String> {
    let prefix = format!("tricorn-{id}-");
    let Ok(dir) = std::fs::read_dir("/run/netns") else { return Vec::new() };
    dir.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).filter(|n| n.starts_with(&prefix)).collect()
}

/// `ip netns` makes /run/netns a mount point. This unmounts it once it holds no namespace.
fn unmount_run_netns() {
    let dir = PathBuf::from("/run/netns");
    if std::fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_none()) {
        let _ = nix::mount::umount(&dir);
        let _ = std::fs::remove_dir(&dir);
    }
}
