//! The measured processes: their CPU time and memory, and pausing them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// Servers are idle when they use less than this share of a core during one [`SAMPLE_INTERVAL`].
const IDLE_CPU_SHARE: f64 = 0.15;
/// Background work varies, and grows with the data: up to this many times its measured share still counts as idle.
const BACKGROUND_MARGIN: f64 = 1.5;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The CPU time and memory of a group of processes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub cpu: Duration,
    pub rss_bytes: u64,
}

/// The total usage of `pids`. `None` if there are none, or one cannot be read.
pub(crate) fn usage(pids: &[u32]) -> Option<Usage> {
    if pids.is_empty() {
        return None;
    }
    pids.iter().try_fold(Usage::default(), |sum, pid| {
        let one = usage_of(*pid)?;
        Some(Usage { cpu: sum.cpu + one.cpu, rss_bytes: sum.rss_bytes + one.rss_bytes })
    })
}

/// Waits until the processes are idle, because a store keeps working after its last response. Returns their usage, and false if the wait
/// timed out.
pub(crate) async fn wait_until_idle(pids: &[u32]) -> Option<(Usage, bool)> {
    wait_until_idle_above(pids, 0.0).await
}

/// Like [`wait_until_idle`], for processes whose steady background work takes this share of a core.
pub(crate) async fn wait_until_idle_above(pids: &[u32], background_cpu_share: f64) -> Option<(Usage, bool)> {
    let (deadline, mut before) = (Instant::now() + IDLE_TIMEOUT, usage(pids)?);
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let now = usage(pids)?;
        let share = now.cpu.saturating_sub(before.cpu).div_duration_f64(SAMPLE_INTERVAL);
        let is_idle = share < IDLE_CPU_SHARE + background_cpu_share * BACKGROUND_MARGIN;
        if is_idle || Instant::now() >= deadline {
            return Some((now, is_idle));
        }
        before = now;
    }
}

/// A process's peak resident memory in bytes, or `None` if it cannot be read.
pub fn peak_rss_bytes(pid: u32) -> Option<u64> {
    bytes_of(pid, "VmHWM:")
}

/// The CPU time of the children that a process has waited for, in steps of 10 ms.
pub(crate) fn reaped_children_cpu(pid: u32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // `cutime` and `cstime` are fields 16 and 17. The name in field 2 may hold any character.
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().skip(13).take(2).map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>()?;
    Some(Duration::from_millis(ticks * 10))
}

fn usage_of(pid: u32) -> Option<Usage> {
    // `/proc` has this time only in hundredths of a second, which is too coarse for short workloads.
    let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into().ok()?)).ok()?;
    Some(Usage { cpu: clock.now().ok()?.into(), rss_bytes: bytes_of(pid, "VmRSS:")? })
}

/// A size field of `/proc/PID/status`.
fn bytes_of(pid: u32, label: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kibibytes: u64 = status.lines().find_map(|line| line.strip_prefix(label)?.trim().strip_suffix(" kB")?.parse().ok())?;
    Some(kibibytes << 10)
}

/// Keeps a process stopped until this is dropped.
pub(crate) struct Stopped(Pid);

impl Stopped {
    pub fn new(pid: u32) -> Result<Self> {
        let pid = Pid::from_raw(pid.try_into()?);
        kill(pid, Signal::SIGSTOP).with_context(|| format!("stop process {pid}"))?;
        Ok(Self(pid))
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cpu_time_advances_between_consecutive_samples() {
        let cpu = || usage(&[std::process::id()]).unwrap().cpu;
        let samples = [cpu(), cpu(), cpu()];
        assert!(samples.is_sorted_by(|before, after| before < after), "{samples:?}");
    }

    #[test]
    fn the_cpu_time_of_a_child_counts_once_it_was_waited_for() {
        let before = reaped_children_cpu(std::process::id()).unwrap();
        std::process::Command::new("sh").args(["-c", "i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done"]).status().unwrap();
        assert!(reaped_children_cpu(std::process::id()).unwrap() > before);
    }

    #[test]
    fn this_process_can_be_read_and_a_missing_one_cannot() {
        let own = usage(&[std::process::id()]).unwrap();
        assert!(own.rss_bytes > 100_000, "{own:?}");
        let twice = usage(&[std::process::id(), std::process::id()]).unwrap();
        assert!(twice.rss_bytes >= own.rss_bytes * 3 / 2);
        assert!(usage(&[std::process::id(), u32::MAX]).is_none());
        assert!(usage(&[]).is_none());
    }
}
