//! What the kernel says of the servers' processes.

use std::time::{Duration, Instant};

use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// Servers that take less than this share of a core for so long have done with what was asked of them; they are waited for so long.
const AT_REST: f64 = 0.15;
const LOOK: Duration = Duration::from_millis(300);
const PATIENCE: Duration = Duration::from_secs(30);

/// Processor time and memory of a group of processes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    pub cpu: Duration,
    pub rss_bytes: u64,
}

/// Sums up `pids`; `None` when there are none, or one of them cannot be read.
pub(crate) fn usage(pids: &[u32]) -> Option<Usage> {
    if pids.is_empty() {
        return None;
    }
    pids.iter().try_fold(Usage::default(), |sum, pid| {
        let one = usage_of(*pid)?;
        Some(Usage { cpu: sum.cpu + one.cpu, rss_bytes: sum.rss_bytes + one.rss_bytes })
    })
}

/// Waits until they are at rest, and sums them up then: a store goes on working on what it has answered already. With false where
/// patience has run out first.
pub(crate) async fn at_rest(pids: &[u32]) -> Option<(Usage, bool)> {
    let (deadline, mut before) = (Instant::now() + PATIENCE, usage(pids)?);
    loop {
        tokio::time::sleep(LOOK).await;
        let now = usage(pids)?;
        let rests = now.cpu.saturating_sub(before.cpu) < LOOK.mul_f64(AT_REST);
        if rests || Instant::now() >= deadline {
            return Some((now, rests));
        }
        before = now;
    }
}

/// The most memory that a process has had resident, in bytes; `None` when it cannot be read.
pub fn peak_bytes(pid: u32) -> Option<u64> {
    bytes_of(pid, "VmHWM:")
}

fn usage_of(pid: u32) -> Option<Usage> {
    // /proc has the same time in hundredths of a second, and some loads take only a few of those.
    let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into().ok()?)).ok()?;
    Some(Usage { cpu: clock.now().ok()?.into(), rss_bytes: bytes_of(pid, "VmRSS:")? })
}

/// A size in a process's status.
fn bytes_of(pid: u32, label: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kibibytes: u64 = status.lines().find_map(|line| line.strip_prefix(label)?.trim().strip_suffix(" kB")?.parse().ok())?;
    Some(kibibytes << 10)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_time_of_a_single_look_counts() {
        let cpu = || usage(&[std::process::id()]).unwrap().cpu;
        let looks = [cpu(), cpu(), cpu()];
        assert!(looks.is_sorted_by(|before, after| before < after), "{looks:?}");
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
