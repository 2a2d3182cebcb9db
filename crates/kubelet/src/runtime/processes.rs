//! Finds this node's containerd and shims by their command lines, which name its configuration and its socket. Those of any other
//! containerd on the host never match.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use tokio::time::Instant;

use super::POLL_INTERVAL;
use super::api::NAMESPACE;
use crate::config::KubeletConfig;

const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The process that holds the containers of one sandbox. It outlives containerd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shim {
    pub pid: i32,
    /// The sandbox or container that it was started for.
    pub id: String,
    /// Its working directory, which is in containerd's state directory.
    pub bundle: PathBuf,
}

/// This node's shims.
pub fn shims(config: &KubeletConfig) -> Vec<Shim> {
    let socket = config.containerd_socket();
    let shim = |pid| {
        let id = shim_id(&arguments(pid), &socket)?.to_owned();
        Some(Shim { pid, id, bundle: std::fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default() })
    };
    pids().filter_map(shim).collect()
}

/// The processes that have children.
pub fn parents() -> HashSet<i32> {
    pids().filter_map(|pid| Stat::from_file(format!("/proc/{pid}/stat")).ok()).map(|stat| stat.ppid).collect()
}

/// Kills a containerd that a previous agent left running, since it holds the locks that a new one needs.
pub async fn kill_stale_containerd(config: &KubeletConfig) {
    let file = super::containerd::configuration_file(config);
    let is_ours = |pid: &i32| matches!(&arguments(*pid)[..], [_, flag, value] if flag == "--config" && Path::new(value) == file);
    let deadline = Instant::now() + KILL_TIMEOUT;
    for pid in pids().filter(is_ours).collect::<Vec<_>>() {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        // Only a child can be waited for.
        while is_ours(&pid) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn shim_id<'a>(arguments: &'a [String], socket: &Path) -> Option<&'a str> {
    let value = |flag: &str| arguments.iter().skip_while(|argument| *argument != flag).nth(1).map(String::as_str);
    let is_shim = arguments.first()?.rsplit('/').next()?.starts_with("containerd-shim");
    // containerd runs the same program briefly to start a shim, and to clean up after one.
    let is_command = matches!(arguments.last()?.as_str(), "start" | "delete");
    value("-id")
        .filter(|_| is_shim && !is_command && value("-namespace") == Some(NAMESPACE) && value("-address").map(Path::new) == Some(socket))
}

fn pids() -> impl Iterator<Item = i32> {
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Empty for a process that has ended.
fn arguments(pid: i32) -> Vec<String> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).split_terminator('\0').map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shims_of_this_nodes_containerd_match() {
        for (line, expected) in [
            ("/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -id a -address /w1/c.sock", Some("a")),
            ("containerd-shim-kata-v2 -namespace k8s.io -address /w1/c.sock -publish-binary /bin/containerd -id b", Some("b")),
            ("/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -id a -address /w2/c.sock", None),
            ("/usr/bin/containerd-shim-runc-v2 -namespace default -id a -address /w1/c.sock", None),
            ("/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -address /w1/c.sock -id a start", None),
            ("grep -namespace k8s.io -id a -address /w1/c.sock", None),
            ("", None),
        ] {
            let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            assert_eq!(shim_id(&arguments, Path::new("/w1/c.sock")), expected, "{line}");
        }
    }
}
