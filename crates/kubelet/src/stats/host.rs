//! What the host uses, from `/proc` and its file systems.

use std::path::Path;

use k8s_openapi::jiff::Timestamp;
use procfs_core::net::{DeviceStatus, InterfaceDeviceStatus};
use procfs_core::prelude::*;
use procfs_core::{ExplicitSystemInfo, KernelStats, LoadAverage, Meminfo, VmStat};

use super::cgroup::Memory;

/// `USER_HZ`, the unit of CPU times in `/proc` and in cgroup v1.
pub(super) const TICKS_PER_SECOND: u64 = 100;

/// The CPU time that the host has used in nanoseconds, and when it booted.
pub fn cpu_and_boot_time() -> Option<(u64, Timestamp)> {
    let system = ExplicitSystemInfo { boot_time_secs: 0, ticks_per_second: TICKS_PER_SECOND, page_size: 4096, is_little_endian: true };
    let KernelStats { total, btime, .. } = KernelStats::from_file("/proc/stat", &system).ok()?;
    let ticks = total.user + total.nice + total.system + total.irq.unwrap_or_default() + total.softirq.unwrap_or_default();
    Some((ticks * (1_000_000_000 / TICKS_PER_SECOND), Timestamp::from_second(btime as i64).ok()?))
}

/// The host's memory, without page faults. The working set is all but the kernel's estimate of what is available, which unlike the root
/// cgroup's figure counts the kernel's own memory.
pub fn memory() -> Option<Memory> {
    let info = Meminfo::from_file("/proc/meminfo").ok()?;
    let working_set_bytes = info.mem_total.saturating_sub(info.mem_available.unwrap_or(info.mem_free));
    Some(Memory {
        usage_bytes: info.mem_total.saturating_sub(info.mem_free).max(working_set_bytes),
        working_set_bytes,
        rss_bytes: info.anon_pages.unwrap_or_default(),
        cache_bytes: info.cached + info.buffers,
        swap_bytes: info.swap_total.saturating_sub(info.swap_free),
        limit_bytes: Some(info.mem_total),
        ..Default::default()
    })
}

/// The host's free swap space.
pub fn free_swap_bytes() -> Option<u64> {
    Meminfo::from_file("/proc/meminfo").ok().map(|info| info.swap_free)
}

/// All page faults, and the major ones.
pub fn page_faults() -> (u64, u64) {
    let counters = VmStat::from_file("/proc/vmstat").map(|stat| stat.0).unwrap_or_default();
    ["pgfault", "pgmajfault"].map(|name| counters.get(name).map_or(0, |count| *count as u64)).into()
}

/// The process IDs in use, and the most that there can be.
pub fn process_ids() -> Option<(u64, u64)> {
    let limit = |name| std::fs::read_to_string(Path::new("/proc/sys/kernel").join(name)).ok()?.trim().parse::<u64>().ok();
    let most = ["pid_max", "threads-max"].into_iter().filter_map(limit).min()?;
    Some((LoadAverage::from_file("/proc/loadavg").ok()?.max.into(), most))
}

/// The interfaces in a process's network namespace, or in the node's, by name. Loopback and the host's ends of the pods' links are left out.
pub fn interfaces(process: Option<u32>) -> Vec<DeviceStatus> {
    let process = process.map_or("thread-self".to_owned(), |id| id.to_string());
    let all = InterfaceDeviceStatus::from_file(format!("/proc/{process}/net/dev")).map(|all| all.0).unwrap_or_default();
    let mut interfaces: Vec<_> = all.into_values().filter(|device| device.name != "lo" && !device.name.starts_with("veth")).collect();
    interfaces.sort_by(|left, right| left.name.cmp(&right.name));
    interfaces
}

/// The size and the free part of a file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Filesystem {
    /// Its size.
    pub capacity_bytes: u64,
    /// What users other than root can still write.
    pub available_bytes: u64,
    /// What is written.
    pub used_bytes: u64,
    /// All inodes. It is zero if they are not limited, as on btrfs.
    pub inodes: u64,
    /// The free ones.
    pub inodes_free: u64,
}

impl Filesystem {
    /// The file system that holds `path`.
    pub fn of(path: &Path) -> Option<Self> {
        let stat = nix::sys::statvfs::statvfs(path).ok()?;
        Some(Self {
            capacity_bytes: stat.blocks() * stat.fragment_size(),
            available_bytes: stat.blocks_available() * stat.fragment_size(),
            used_bytes: stat.blocks().saturating_sub(stat.blocks_free()) * stat.fragment_size(),
            inodes: stat.files(),
            inodes_free: stat.files_free(),
        })
    }
}
