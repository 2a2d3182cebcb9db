//! The file system of the data directory: its type, free space and latency.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::statfs::{self, FsType};

use super::{Finding, Plan};

/// Enough for the store's log and reserve, or for a first few images.
const LOW_SPACE_BYTES: u64 = 2 << 30;
/// etcd's advice for the 99th percentile of a sync.
const SLOW_SYNC: Duration = Duration::from_millis(10);
const SYNCS: usize = 200;
const SYNC_TIME_LIMIT: Duration = Duration::from_secs(1);
/// About one entry of the Raft log.
const WRITE_BYTES: usize = 2048;
const OTHER_DISK: &str = "choose a directory on a local disk with --data-dir";

pub(super) fn examine(plan: &Plan) -> Vec<Finding> {
    let dir = plan.data_dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    let system = match statfs::statfs(dir) {
        Ok(system) => system,
        Err(error) => return vec![Finding::failed("disk", format!("{}: {error}", dir.display()), OTHER_DISK)],
    };
    let has_containerd = plan.worker.as_ref().is_some_and(|worker| worker.runtime_endpoint.is_none());
    let free_bytes = system.blocks_available().saturating_mul(system.block_size().unsigned_abs());
    let mut findings = vec![judge_file_system(dir, system.filesystem_type(), free_bytes, has_containerd)];
    if plan.server.is_some() {
        findings.push(match time_syncs(dir) {
            Ok(times) => judge_syncs(times),
            Err(error) => {
                let remedy = "run this as root, or choose a writable directory with --data-dir";
                Finding::failed("disk latency", format!("cannot write in {}: {error}", dir.display()), remedy)
            }
        });
    }
    findings
}

fn judge_file_system(dir: &Path, kind: FsType, free_bytes: u64, has_containerd: bool) -> Finding {
    let dir = dir.display();
    let space = format!("{:.1} GiB free in {dir}", free_bytes as f64 / f64::from(1 << 30));
    if has_containerd && [statfs::OVERLAYFS_SUPER_MAGIC, statfs::NFS_SUPER_MAGIC].contains(&kind) {
        Finding::failed("disk", format!("{dir} is on overlayfs or NFS, which cannot hold containers"), OTHER_DISK)
    } else if kind == statfs::TMPFS_MAGIC {
        Finding::warning("disk", format!("{dir} is in memory, and is lost at a reboot"), OTHER_DISK)
    } else if free_bytes < LOW_SPACE_BYTES {
        Finding::warning("disk", space, "free some space: on a full disk servers refuse writes, and workers evict pods")
    } else {
        Finding::ok("disk", space)
    }
}

/// Appends to a file without a name, and times each `fdatasync`.
fn time_syncs(dir: &Path) -> io::Result<Vec<Duration>> {
    let (mut file, started) = (tempfile::tempfile_in(dir)?, Instant::now());
    let mut times = Vec::new();
    while times.is_empty() || (times.len() < SYNCS && started.elapsed() < SYNC_TIME_LIMIT) {
        file.write_all(&[1; WRITE_BYTES])?;
        let before = Instant::now();
        file.sync_data()?;
        times.push(before.elapsed());
    }
    Ok(times)
}

fn judge_syncs(mut times: Vec<Duration>) -> Finding {
    times.sort();
    let [median, tail] = [50, 99].map(|percent| times.get(times.len() * percent / 100).copied().unwrap_or_default());
    let detail = format!("fdatasync takes {median:.1?}, and {tail:.1?} at the 99th percentile");
    if tail <= SLOW_SYNC {
        return Finding::ok("disk latency", detail);
    }
    Finding::warning("disk latency", detail, "every write to the cluster waits for it: put --data-dir on an SSD that is not busy")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Outcome;

    #[test]
    fn the_file_system_must_suit_the_role() {
        let judge = |kind, free, has_containerd| judge_file_system(Path::new("/data"), kind, free, has_containerd).outcome;
        assert_eq!(judge(statfs::OVERLAYFS_SUPER_MAGIC, LOW_SPACE_BYTES, true), Outcome::Failed);
        assert_eq!(judge(statfs::OVERLAYFS_SUPER_MAGIC, LOW_SPACE_BYTES, false), Outcome::Ok);
        assert_eq!(judge(statfs::TMPFS_MAGIC, LOW_SPACE_BYTES, false), Outcome::Warning);
        assert_eq!(judge(statfs::EXT4_SUPER_MAGIC, LOW_SPACE_BYTES - 1, true), Outcome::Warning);
    }

    #[test]
    fn one_slow_sync_in_200_is_tolerated() {
        let with_slow = |slow| judge_syncs([vec![SLOW_SYNC * 2; slow], vec![SLOW_SYNC / 2; SYNCS - slow]].concat()).outcome;
        assert_eq!([1, 2].map(with_slow), [Outcome::Ok, Outcome::Warning]);
    }
}
