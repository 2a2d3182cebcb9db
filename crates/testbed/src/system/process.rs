//! Processes, identified by PID and start time so that a reused PID is never mistaken for the original process.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// The identity of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// Its PID in the machine's PID namespace.
    pub pid: i32,
    /// Its start time in clock ticks since boot.
    pub started: u64,
}

struct Stat {
    state: char,
    parent: i32,
    started: u64,
}

fn stat(pid: i32) -> Option<Stat> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name is in parentheses and may contain anything, so the other fields start after the last parenthesis.
    let (_, rest) = text.rsplit_once(") ")?;
    let mut fields = rest.split(' ');
    let state = fields.next()?.chars().next()?;
    let parent = fields.next()?.parse().ok()?;
    let started = fields.nth(17)?.parse().ok()?;
    Some(Stat { state, parent, started })
}

impl ProcessId {
    /// The process that currently has `pid`.
    pub fn of(pid: i32) -> Option<Self> {
        stat(pid).map(|s| Self { pid, started: s.started })
    }

    /// Whether it still runs (a zombie does not).
    pub fn alive(&self) -> bool {
        !self.is_gone_or_in("ZX")
    }

    /// `states` are those of proc_pid_stat(5).
    fn is_gone_or_in(&self, states: &str) -> bool {
        stat(self.pid).is_none_or(|s| s.started != self.started || states.contains(s.state))
    }

    /// Sends `signal`, unless the process has exited.
    pub fn signal(&self, signal: Signal) {
        if self.alive() {
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }

    /// Waits until the process has exited.
    pub async fn wait_for_exit(&self, what: &str, timeout: Duration) -> Result<()> {
        self.wait_for_state("ZX", what, timeout).await
    }

    /// Waits until the process has exited or is stopped by SIGSTOP, after which none of its threads returns from the kernel.
    pub async fn wait_until_stopped(&self, what: &str, timeout: Duration) -> Result<()> {
        self.wait_for_state("TZX", what, timeout).await
    }

    async fn wait_for_state(&self, states: &str, what: &str, timeout: Duration) -> Result<()> {
        let started = Instant::now();
        while !self.is_gone_or_in(states) {
            if started.elapsed() > timeout {
                let hint_text = format!("process {} is still running", self.pid);
                return Err(Error::Timeout { what: what.to_owned(), after: timeout, hint_text });
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Resident memory in bytes.
    pub fn resident_bytes(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let line = status.lines().find(|l| l.starts_with("VmRSS:"))?;
        let kib: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
        Some(kib * 1024)
    }
}

/// The PIDs of all processes.
pub(crate) fn all() -> Vec<i32> {
    let Ok(dir) = std::fs::read_dir("/proc") else { return Vec::new() };
    dir.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()
}

/// The first child of `parent`.
pub(crate) fn child_of(parent: i32) -> Option<ProcessId> {
    if let Ok(text) = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")) {
        return text.split_whitespace().next()?.parse().ok().and_then(ProcessId::of);
    }
    all().into_iter().find(|pid| stat(*pid).is_some_and(|s| s.parent == parent)).and_then(ProcessId::of)
}

/// The parent of `child`.
pub(crate) fn parent_of(child: ProcessId) -> Option<ProcessId> {
    stat(child.pid).and_then(|s| ProcessId::of(s.parent))
}

fn same_file(link: &str, wanted: (u64, u64)) -> bool {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata(link).is_ok_and(|m| (m.dev(), m.ino()) == wanted)
}

/// The processes whose network namespace is the one mounted at `path`.
pub(crate) fn in_netns(path: &Path) -> Vec<ProcessId> {
    use std::os::unix::fs::MetadataExt;
    let Ok(meta) = std::fs::metadata(path) else { return Vec::new() };
    let wanted = (meta.dev(), meta.ino());
    all()
        .into_iter()
        .filter(|pid| same_file(&format!("/proc/{pid}/ns/net"), wanted))
        .filter_map(ProcessId::of)
        .filter(ProcessId::alive)
        .collect()
}

/// `root` and its descendants. For a host's init that is the whole host, because orphans are reparented to it.
pub(crate) fn tree(root: ProcessId) -> Vec<ProcessId> {
    let mut remaining: Vec<(i32, Stat)> = all().into_iter().filter_map(|pid| Some((pid, stat(pid)?))).collect();
    let mut found = vec![root];
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        next += 1;
        remaining.retain(|(pid, s)| {
            let is_child = s.parent == parent.pid;
            if is_child {
                found.push(ProcessId { pid: *pid, started: s.started });
            }
            !is_child
        });
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn a_reused_pid_is_not_the_same_process() {
        let me = ProcessId::of(std::process::id() as i32).unwrap();
        assert!(me.alive());
        assert!(me.resident_bytes().unwrap() > 0);
        assert!(!ProcessId { started: me.started + 1, ..me }.alive());
    }

    fn outer(child: &tokio::process::Child) -> i32 {
        child.id().unwrap() as i32
    }

    #[tokio::test]
    async fn a_child_is_found_and_its_exit_is_seen() {
        let mut child = tokio::process::Command::new("sleep").arg("30").kill_on_drop(true).spawn().unwrap();
        let id = ProcessId::of(outer(&child)).unwrap();
        assert!(child_of(outer(&child)).is_none());
        let me = ProcessId::of(std::process::id() as i32).unwrap();
        assert!(tree(me).contains(&id));
        id.signal(Signal::SIGKILL);
        child.wait().await.unwrap();
        id.wait_for_exit("sleep to end", Duration::from_secs(5)).await.unwrap();
    }
}
