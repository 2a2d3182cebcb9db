//! What the node has of each resource, and what is left for pods after reservations.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tricorn_meta::Quantity as Parsed;

use super::Amounts;
use crate::cgroup::{self, Limits, UNLIMITED};
use crate::config::KubeletConfig;
use crate::context::Machine;
use crate::error::{Error, Result};

pub(super) const HUGE_PAGES_DIRECTORY: &str = "/sys/kernel/mm/hugepages";

/// What is set aside for processes outside pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserved {
    /// CPU in millicores.
    pub milli_cpu: i64,
    /// Memory.
    pub memory_bytes: i64,
    /// Ephemeral storage.
    pub storage_bytes: i64,
    /// Process IDs.
    pub pids: i64,
}

impl std::str::FromStr for Reserved {
    type Err = String;

    /// Parses `cpu=100m,memory=256Mi,ephemeral-storage=1Gi,pid=1000`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut reserved = Self::default();
        for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let (name, amount) = item.split_once('=').ok_or_else(|| format!("{item:?} is not of the form RESOURCE=AMOUNT"))?;
            let amount = amount.trim().parse::<Parsed>().ok().filter(|amount| !amount.is_negative());
            let amount = amount.ok_or_else(|| format!("{item:?} needs an amount of zero or more, such as 100m or 256Mi"))?;
            match name.trim() {
                "cpu" => reserved.milli_cpu = amount.milli_value(),
                "memory" => reserved.memory_bytes = amount.value(),
                "ephemeral-storage" => reserved.storage_bytes = amount.value(),
                "pid" => reserved.pids = amount.value(),
                other => return Err(format!("cannot reserve {other:?}: use cpu, memory, ephemeral-storage or pid")),
            }
        }
        Ok(reserved)
    }
}

/// The host's pool of huge pages of one size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HugePages {
    pub(super) page_bytes: i64,
    pub(super) total_bytes: i64,
}

impl HugePages {
    /// Reads the pools from sysfs.
    pub(super) fn detect(directory: &Path) -> Vec<Self> {
        let read = |entry: fs::DirEntry| {
            let kibibytes: i64 = entry.file_name().to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
            let pages = read_number(&entry.path().join("nr_hugepages"))?;
            Some(Self { page_bytes: kibibytes << 10, total_bytes: pages * (kibibytes << 10) })
        };
        fs::read_dir(directory).into_iter().flatten().flatten().filter_map(read).collect()
    }

    /// The name of the resource, such as `hugepages-2Mi`.
    pub(super) fn resource(self) -> String {
        format!("hugepages-{}", Parsed::from_bytes(self.page_bytes))
    }

    /// The page size as cgroups and CRI name it, such as `2MB`.
    pub(super) fn kernel_name(self) -> String {
        let (shift, unit) = [(30, "GB"), (20, "MB")].into_iter().find(|(shift, _)| self.page_bytes >> shift > 0).unwrap_or((10, "KB"));
        format!("{}{unit}", self.page_bytes >> shift)
    }
}

/// The node's own resources, without devices and other extended resources.
#[derive(Debug)]
pub(super) struct Capacity {
    pub(super) total: Amounts,
    pub(super) allocatable: Amounts,
    /// The pools whose use can be limited.
    pub(super) huge_pages: Vec<HugePages>,
    /// The limits of the cgroup of all pods. They include the eviction threshold, so that eviction comes before the OOM killer.
    pub(super) limits: Limits,
}

impl Capacity {
    /// Without the hugetlb controller the node offers no huge pages, since it could not limit them.
    pub(super) fn new(config: &KubeletConfig, machine: Machine, pools: Vec<HugePages>, has_hugetlb: bool) -> Result<Self> {
        let unreserved = |name: &str, total: i64, part: fn(&Reserved) -> i64| {
            let reserved = part(&config.resources.system_reserved).saturating_add(part(&config.resources.kube_reserved));
            if reserved > 0 && reserved >= total {
                let (reserved, total) = (quantity(name, reserved).0, quantity(name, total).0);
                let cause = format!("--system-reserved and --kube-reserved set aside {reserved} of {name}, and the node has {total}");
                return Err(Error::Invalid(format!("{cause}: reserve less")));
            }
            Ok(total - reserved)
        };
        let cpu = unreserved("cpu", machine.milli_cpu, |reserved| reserved.milli_cpu)?;
        let memory = unreserved("memory", machine.memory_bytes, |reserved| reserved.memory_bytes)?;
        let storage = unreserved("ephemeral-storage", machine.storage_bytes, |reserved| reserved.storage_bytes)?;
        let max_pids = max_pids();
        let pids = unreserved("pid", max_pids, |reserved| reserved.pids)?;

        let amounts = |cpu: i64, memory: i64, storage: i64| -> Amounts {
            let own = [("cpu", cpu), ("memory", memory), ("ephemeral-storage", storage), ("pods", config.max_pods.into())];
            let huge_pages = pools.iter().map(|pool| (pool.resource(), if has_hugetlb { pool.total_bytes } else { 0 }));
            own.into_iter().map(|(name, amount)| (name.to_owned(), amount.max(0))).chain(huge_pages).collect()
        };
        let in_pools: i64 = pools.iter().map(|pool| pool.total_bytes).sum();
        let total = amounts(machine.milli_cpu, machine.memory_bytes, machine.storage_bytes);
        let allocatable = amounts(
            cpu,
            (memory - in_pools).saturating_sub(config.eviction.hard_memory_bytes(machine.memory_bytes)),
            storage.saturating_sub(config.eviction.hard_storage_bytes(machine.storage_bytes)),
        );
        let huge_pages = if has_hugetlb { pools } else { Vec::new() };
        let limits = Limits {
            cpu_shares: Some(cgroup::shares(cpu)),
            cpu_quota: None,
            memory_bytes: Some(if memory > 0 { memory } else { UNLIMITED }),
            pids: Some(if pids < max_pids { pids } else { UNLIMITED }),
            huge_pages: huge_pages.iter().map(|pool| (pool.kernel_name(), pool.total_bytes)).collect(),
        };
        Ok(Self { total, allocatable, huge_pages, limits })
    }
}

/// The most processes and threads that the kernel allows.
pub(super) fn max_pids() -> i64 {
    /// PID_MAX_LIMIT on 64-bit machines.
    const KERNEL_MAXIMUM: i64 = 1 << 22;
    let settings = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    settings.into_iter().filter_map(|path| read_number(Path::new(path))).fold(KERNEL_MAXIMUM, i64::min)
}

fn read_number(path: &Path) -> Option<i64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn quantity(name: &str, amount: i64) -> Quantity {
    let is_bytes = matches!(name, "memory" | "ephemeral-storage") || name.starts_with("hugepages-");
    let parsed = match name {
        "cpu" => Parsed::from_milli(amount),
        _ if is_bytes => Parsed::from_bytes(amount),
        _ => Parsed::from_integer(amount),
    };
    Quantity(parsed.to_string())
}

/// Amounts as the API shows them.
pub(super) fn quantities(amounts: impl IntoIterator<Item = (String, i64)>) -> BTreeMap<String, Quantity> {
    amounts.into_iter().map(|(name, amount)| (name.clone(), quantity(&name, amount))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: Machine = Machine { milli_cpu: 4000, memory_bytes: 8 << 30, storage_bytes: 100 << 30 };

    #[test]
    fn reservations_are_parsed_and_mistakes_are_named() {
        let reserved = "cpu=100m, memory=1Ki,ephemeral-storage=2k,pid=7".parse();
        assert_eq!(reserved, Ok(Reserved { milli_cpu: 100, memory_bytes: 1024, storage_bytes: 2000, pids: 7 }));
        for text in ["cpu", "cpu=-1", "memory=much", "gpu=1"] {
            assert!(text.parse::<Reserved>().unwrap_err().contains(&text[..3]), "{text}");
        }
    }

    #[test]
    fn reservations_thresholds_and_huge_pages_are_not_allocatable() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("hugepages-2048kB")).unwrap();
        fs::write(root.path().join("hugepages-2048kB/nr_hugepages"), "512\n").unwrap();
        let mut config = crate::testing::config(root.path());
        config.resources.system_reserved = "cpu=250m,memory=1Gi".parse().unwrap();
        config.resources.kube_reserved = "cpu=250m,pid=100".parse().unwrap();
        let capacity = Capacity::new(&config, MACHINE, HugePages::detect(root.path()), true).unwrap();

        assert_eq!(capacity.allocatable["memory"], (6 << 30) - config.eviction.hard_memory_bytes(8 << 30));
        let shown = quantities(capacity.allocatable);
        assert_eq!(["cpu", "hugepages-2Mi", "pods"].map(|name| shown[name].0.as_str()), ["3500m", "1Gi", "110"]);
        let limits = capacity.limits;
        assert_eq!((limits.cpu_shares, limits.memory_bytes, limits.pids), (Some(3584), Some(7 << 30), Some(max_pids() - 100)));
        assert_eq!(limits.huge_pages, [("2MB".to_owned(), 1 << 30)]);
        assert_eq!(Capacity::new(&config, MACHINE, HugePages::detect(root.path()), false).unwrap().total["hugepages-2Mi"], 0);

        config.resources.kube_reserved.memory_bytes = 7 << 30;
        assert!(Capacity::new(&config, MACHINE, Vec::new(), true).unwrap_err().to_string().contains("8Gi of memory"));
    }
}
