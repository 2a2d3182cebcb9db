//! Removes the shims, containers, mounts and cgroups of a node that is shut down permanently.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cgroup;
use crate::config::KubeletConfig;
use crate::volumes::mount::unmount_below;

const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Kills this node's containerd, shims and containers, unmounts everything below the node's directory, and removes its cgroups. Files are
/// kept. This blocks, and must be called only after the kubelet has stopped.
pub fn cleanup(config: &KubeletConfig) {
    let socket = config.containerd_socket();
    kill_all(|pid| is_runtime_process(pid, &socket));
    let group = config.cgroup_root();
    kill_all(|pid| in_cgroup(pid, &group));
    if let Err(error) = unmount_below(&config.root_dir) {
        tracing::warn!(path = %config.root_dir.display(), %error, "failed to unmount the node's mounts");
    }
    if let Some((node, _)) = group.rsplit_once('/') {
        cgroup::remove(node);
    }
}

/// Kills a containerd that a previous agent left running, since it holds the locks that a new one needs.
pub fn kill_stale_containerd(config: &KubeletConfig) {
    let socket = config.containerd_socket();
    kill_all(|pid| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        name.trim() == "containerd" && is_runtime_process(pid, &socket)
    });
}

/// Kills every process that `matches`, and polls until none is left, since only a child process can be waited for.
#[allow(clippy::disallowed_methods)]
fn kill_all(matches: impl Fn(i32) -> bool) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let pids: Vec<i32> = processes().into_iter().filter(|pid| matches(*pid)).collect();
        if pids.is_empty() || Instant::now() > deadline {
            return;
        }
        for pid in pids {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn processes() -> Vec<i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(|pid| *pid != std::process::id() as i32).collect()
}

/// A shim names containerd's socket on its command line; containerd names its configuration beside the socket.
fn is_runtime_process(pid: i32, socket: &Path) -> bool {
    let Ok(line) = std::fs::read(format!("/proc/{pid}/cmdline")) else { return false };
    let mut arguments = line.split(|byte| *byte == 0).map(|argument| String::from_utf8_lossy(argument));
    let Some(program) = arguments.next() else { return false };
    let program = program.rsplit('/').next().unwrap_or_default();
    if !program.starts_with("containerd") {
        return false;
    }
    let configuration = socket.with_file_name("config.toml");
    arguments.any(|argument| Path::new(&*argument) == socket || Path::new(&*argument) == configuration)
}

fn in_cgroup(pid: i32, group: &str) -> bool {
    let text = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    text.lines().any(|line| {
        line.splitn(3, ':').nth(2).is_some_and(|path| path.strip_prefix(group).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')))
    })
}
