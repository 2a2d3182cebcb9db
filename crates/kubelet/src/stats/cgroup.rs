//! Reads what a cgroup uses, on cgroup v1 and v2. A value is `None` if its file is missing: the cgroup is gone, or lacks the controller.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use procfs_core::PressureRecord;

const MOUNT: &str = "/sys/fs/cgroup";
/// cgroup v1 shows the absence of a limit as a number near `i64::MAX`.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// Where the cgroups are mounted.
#[derive(Debug, Clone)]
pub struct Hierarchy {
    mount: Arc<Path>,
    is_v2: bool,
}

impl Default for Hierarchy {
    fn default() -> Self {
        Self::at(Path::new(MOUNT))
    }
}

impl Hierarchy {
    pub(super) fn at(mount: &Path) -> Self {
        Self { mount: mount.into(), is_v2: mount.join("cgroup.controllers").exists() }
    }

    /// The cgroup at this path below the mount point.
    pub fn cgroup(&self, path: &str) -> Cgroup {
        Cgroup { hierarchy: self.clone(), path: format!("/{}", path.trim_matches('/')) }
    }

    /// The cgroup of this process.
    pub fn own(&self) -> Option<Cgroup> {
        let table = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        let marker = if self.is_v2 { "0::" } else { ":memory:" };
        table.lines().find_map(|line| line.split_once(marker)).map(|(_, path)| self.cgroup(path))
    }
}

/// The memory of a cgroup or of the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Memory {
    /// All that is charged, with the page cache.
    pub usage_bytes: u64,
    /// The usage less the cache that is reclaimed first.
    pub working_set_bytes: u64,
    /// Anonymous memory.
    pub rss_bytes: u64,
    /// The page cache.
    pub cache_bytes: u64,
    /// What is swapped out.
    pub swap_bytes: u64,
    /// The limit, if there is one.
    pub limit_bytes: Option<u64>,
    /// All page faults.
    pub page_faults: u64,
    /// The page faults that read from disk.
    pub major_page_faults: u64,
}

impl Memory {
    /// The limit less the working set.
    pub fn available_bytes(&self) -> Option<u64> {
        self.limit_bytes.map(|limit| limit.saturating_sub(self.working_set_bytes))
    }
}

/// How a cgroup's CPU time was spent and limited.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct CpuDetails {
    /// Time in user mode.
    pub user_seconds: f64,
    /// Time in the kernel.
    pub system_seconds: f64,
    /// CFS periods in which a limit applied.
    pub periods: u64,
    /// Those in which the limit was reached.
    pub throttled_periods: u64,
    /// Time spent waiting for the next period.
    pub throttled_seconds: f64,
    /// The CFS period.
    pub period_microseconds: Option<u64>,
    /// The CFS quota, if there is a limit.
    pub quota_microseconds: Option<u64>,
}

/// A cgroup's traffic to one block device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskIo {
    /// Read operations.
    pub reads: u64,
    /// Write operations.
    pub writes: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

/// One cgroup.
#[derive(Debug, Clone)]
pub struct Cgroup {
    hierarchy: Hierarchy,
    path: String,
}

impl Cgroup {
    /// Its path below the mount point, with a leading slash.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// `controller` names the hierarchy on cgroup v1.
    fn directory(&self, controller: &str) -> PathBuf {
        self.hierarchy.mount.join(if self.hierarchy.is_v2 { "" } else { controller }).join(&self.path[1..])
    }

    fn read(&self, controller: &str, file: &str) -> Option<String> {
        std::fs::read_to_string(self.directory(controller).join(file)).ok()
    }

    fn number(&self, controller: &str, file: &str) -> Option<u64> {
        self.read(controller, file)?.trim().parse().ok()
    }

    /// The cgroups directly below this one.
    pub fn children(&self) -> Vec<Cgroup> {
        let entries = std::fs::read_dir(self.directory("memory")).into_iter().flatten().flatten();
        let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        directories.map(|entry| self.hierarchy.cgroup(&format!("{}/{}", self.path, entry.file_name().display()))).collect()
    }

    /// Whether this is the cgroup of a container or sandbox: `ID`, `cri-containerd-ID.scope` or `crio-ID`, but not that of CRI-O's monitor.
    pub fn is_of(&self, id: &str) -> bool {
        self.path.rsplit('/').next().is_some_and(|name| name.contains(id) && !name.contains("conmon"))
    }

    /// The CPU time that it has used.
    pub fn cpu_nanoseconds(&self) -> Option<u64> {
        if self.hierarchy.is_v2 {
            Some(field(&self.read("cpu", "cpu.stat")?, "usage_usec")? * 1000)
        } else {
            self.number("cpuacct", "cpuacct.usage")
        }
    }

    /// How that time was spent and limited.
    pub fn cpu_details(&self) -> CpuDetails {
        let stat = self.read("cpu", "cpu.stat").unwrap_or_default();
        let value = |name| field(&stat, name).unwrap_or_default();
        let counts = CpuDetails { periods: value("nr_periods"), throttled_periods: value("nr_throttled"), ..Default::default() };
        if self.hierarchy.is_v2 {
            let limit = self.read("cpu", "cpu.max").unwrap_or_default();
            let part = |index| limit.split_whitespace().nth(index)?.parse().ok();
            let [user_seconds, system_seconds, throttled_seconds] =
                ["user_usec", "system_usec", "throttled_usec"].map(|name| value(name) as f64 / 1e6);
            return CpuDetails {
                user_seconds,
                system_seconds,
                throttled_seconds,
                quota_microseconds: part(0),
                period_microseconds: part(1),
                ..counts
            };
        }
        let ticks = self.read("cpuacct", "cpuacct.stat").unwrap_or_default();
        let seconds = |name| field(&ticks, name).unwrap_or_default() as f64 / super::host::TICKS_PER_SECOND as f64;
        CpuDetails {
            user_seconds: seconds("user"),
            system_seconds: seconds("system"),
            throttled_seconds: value("throttled_time") as f64 / 1e9,
            quota_microseconds: self.number("cpu", "cpu.cfs_quota_us"),
            period_microseconds: self.number("cpu", "cpu.cfs_period_us"),
            ..counts
        }
    }

    /// Its memory, with that of its descendants.
    pub fn memory(&self) -> Option<Memory> {
        let (usage, limit, names) = if self.hierarchy.is_v2 {
            ("memory.current", "memory.max", ["inactive_file", "anon", "file", "pgfault", "pgmajfault"])
        } else {
            let names = ["total_inactive_file", "total_rss", "total_cache", "total_pgfault", "total_pgmajfault"];
            ("memory.usage_in_bytes", "memory.limit_in_bytes", names)
        };
        let (usage_bytes, stat) = (self.number("memory", usage)?, self.read("memory", "memory.stat")?);
        let [inactive, rss_bytes, cache_bytes, page_faults, major_page_faults] = names.map(|name| field(&stat, name).unwrap_or_default());
        let swap = if self.hierarchy.is_v2 { self.number("memory", "memory.swap.current") } else { field(&stat, "total_swap") };
        Some(Memory {
            usage_bytes,
            working_set_bytes: usage_bytes.saturating_sub(inactive),
            rss_bytes,
            cache_bytes,
            swap_bytes: swap.unwrap_or_default(),
            limit_bytes: self.number("memory", limit).filter(|limit| *limit < UNLIMITED_BYTES),
            page_faults,
            major_page_faults,
        })
    }

    /// How many of its processes the kernel has killed for lack of memory.
    pub fn oom_kills(&self) -> Option<u64> {
        field(&self.read("memory", if self.hierarchy.is_v2 { "memory.events" } else { "memory.oom_control" })?, "oom_kill")
    }

    /// The stall times `some` and `full` for `cpu`, `memory` or `io`. On cgroup v1 they exist only if v2 is mounted beside it.
    pub fn pressure(&self, resource: &str) -> Option<(PressureRecord, PressureRecord)> {
        let text = match self.path.as_str() {
            "/" => std::fs::read_to_string(Path::new("/proc/pressure").join(resource)).ok()?,
            _ => self.read("unified", &format!("{resource}.pressure"))?,
        };
        procfs_core::get_pressure(text.as_bytes()).ok()
    }

    /// Its traffic by block device, as `MAJOR:MINOR`.
    pub fn disk_io(&self) -> BTreeMap<String, DiskIo> {
        let mut devices = BTreeMap::<String, DiskIo>::new();
        if self.hierarchy.is_v2 {
            for (device, rest) in self.read("io", "io.stat").unwrap_or_default().lines().filter_map(|line| line.split_once(' ')) {
                let value = |key| rest.split(' ').find_map(|pair| pair.strip_prefix(key)?.parse().ok()).unwrap_or_default();
                let [reads, writes, read_bytes, written_bytes] = ["rios=", "wios=", "rbytes=", "wbytes="].map(value);
                devices.insert(device.to_owned(), DiskIo { reads, writes, read_bytes, written_bytes });
            }
            return devices;
        }
        let operations = self.read("blkio", "blkio.throttle.io_serviced_recursive").unwrap_or_default();
        let bytes = self.read("blkio", "blkio.throttle.io_service_bytes_recursive").unwrap_or_default();
        for (device, _) in operations.lines().filter_map(|line| line.split_once(" Read ")) {
            let value = |text, direction| field(text, &format!("{device} {direction}")).unwrap_or_default();
            let (reads, writes) = (value(&operations, "Read"), value(&operations, "Write"));
            devices.insert(
                device.to_owned(),
                DiskIo { reads, writes, read_bytes: value(&bytes, "Read"), written_bytes: value(&bytes, "Write") },
            );
        }
        devices
    }

    /// The process IDs that it holds: one for each thread.
    pub fn threads(&self) -> Option<u64> {
        self.number("pids", "pids.current")
    }

    /// Its processes, with those of its descendants.
    pub fn processes(&self) -> Vec<u32> {
        let (mut found, mut unvisited) = (Vec::new(), vec![self.clone()]);
        while let Some(cgroup) = unvisited.pop() {
            found.extend(cgroup.read("memory", "cgroup.procs").unwrap_or_default().lines().filter_map(|line| line.parse::<u32>().ok()));
            unvisited.extend(cgroup.children());
        }
        found
    }
}

/// The value in the line `NAME VALUE`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::testing::hierarchy;

    #[test]
    fn both_versions_give_the_same_values() {
        let v1 = [
            ("cpuacct/a/cpuacct.usage", "3000000000\n"),
            ("cpuacct/a/cpuacct.stat", "user 200\nsystem 100\n"),
            ("cpu/a/cpu.stat", "nr_periods 9\nnr_throttled 4\nthrottled_time 500000000\n"),
            ("cpu/a/cpu.cfs_quota_us", "-1\n"),
            ("cpu/a/cpu.cfs_period_us", "100000\n"),
            ("memory/a/memory.usage_in_bytes", "1000\n"),
            ("memory/a/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/a/memory.stat", "rss 1\ntotal_cache 400\ntotal_rss_huge 2\ntotal_rss 500\ntotal_swap 7\ntotal_inactive_file 300\n"),
            ("blkio/a/blkio.throttle.io_serviced_recursive", "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n"),
            ("blkio/a/blkio.throttle.io_service_bytes_recursive", "8:0 Read 10\n8:0 Write 20\nTotal 30\n"),
        ];
        let v2 = [
            ("cgroup.controllers", ""),
            (
                "a/cpu.stat",
                "usage_usec 3000000\nuser_usec 2000000\nsystem_usec 1000000\nnr_periods 9\nnr_throttled 4\nthrottled_usec 500000\n",
            ),
            ("a/cpu.max", "max 100000\n"),
            ("a/memory.current", "1000\n"),
            ("a/memory.max", "max\n"),
            ("a/memory.swap.current", "7\n"),
            ("a/memory.stat", "anon_thp 2\nanon 500\nfile 400\ninactive_file 300\n"),
            ("a/io.stat", "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n"),
        ];
        for files in [&v1[..], &v2] {
            let mount = tempfile::tempdir().unwrap();
            let hierarchy = hierarchy(mount.path(), files);
            let cgroup = hierarchy.cgroup("a");
            let memory =
                Memory { usage_bytes: 1000, working_set_bytes: 700, rss_bytes: 500, cache_bytes: 400, swap_bytes: 7, ..Default::default() };
            assert_eq!((cgroup.cpu_nanoseconds(), cgroup.memory()), (Some(3_000_000_000), Some(memory)));
            let details = CpuDetails {
                user_seconds: 2.0,
                system_seconds: 1.0,
                periods: 9,
                throttled_periods: 4,
                throttled_seconds: 0.5,
                period_microseconds: Some(100_000),
                quota_microseconds: None,
            };
            assert_eq!(cgroup.cpu_details(), details);
            assert_eq!(cgroup.disk_io(), [("8:0".into(), DiskIo { reads: 1, writes: 2, read_bytes: 10, written_bytes: 20 })].into());
            assert_eq!(hierarchy.cgroup("gone").memory(), None);
        }
    }

    #[test]
    fn a_container_is_found_under_the_names_of_each_runtime_and_driver() {
        let is_of = |name| Hierarchy::default().cgroup(name).is_of("abc");
        assert!(["pod/abc", "pod/cri-containerd-abc.scope", "pod/crio-abc", "pod/crio-abc.scope"].into_iter().all(is_of));
        assert!(!["pod/crio-conmon-abc.scope", "abc/other"].into_iter().any(is_of));
    }
}
