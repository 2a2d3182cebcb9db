//! The eviction signals, and how each is measured.

use std::sync::Arc;

use tricorn_meta::Quantity;

use crate::context::Context;
use crate::stats::host::{self, Filesystem};
use crate::stats::{self, Stats, disk};

/// A pressure condition of the Node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Memory,
    Disk,
    Pid,
}

/// A resource that can run low.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// The host's memory.
    Memory,
    /// The memory that pods may use together: the host's less the reservations.
    AllocatableMemory,
    /// Space on the kubelet's file system.
    NodeFs,
    /// Its inodes.
    NodeFsInodes,
    /// Space on the file system of the runtime's images.
    ImageFs,
    /// Its inodes.
    ImageFsInodes,
    /// Process IDs.
    Pids,
}

impl Signal {
    /// The signals that flags can name.
    pub const CONFIGURABLE: [Self; 6] = [Self::Memory, Self::NodeFs, Self::NodeFsInodes, Self::ImageFs, Self::ImageFsInodes, Self::Pids];

    /// Its name in flags and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::AllocatableMemory => "allocatableMemory.available",
            Self::NodeFs => "nodefs.available",
            Self::NodeFsInodes => "nodefs.inodesFree",
            Self::ImageFs => "imagefs.available",
            Self::ImageFsInodes => "imagefs.inodesFree",
            Self::Pids => "pid.available",
        }
    }

    /// The resource's name in messages and requests.
    pub(super) fn resource(self) -> &'static str {
        match self {
            Self::Memory | Self::AllocatableMemory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub(super) fn condition(self) -> Condition {
        match self {
            Self::Memory | Self::AllocatableMemory => Condition::Memory,
            Self::NodeFs | Self::NodeFsInodes | Self::ImageFs | Self::ImageFsInodes => Condition::Disk,
            Self::Pids => Condition::Pid,
        }
    }

    /// Whether it is in bytes, and not a count.
    pub(super) fn is_bytes(self) -> bool {
        matches!(self, Self::Memory | Self::AllocatableMemory | Self::NodeFs | Self::ImageFs)
    }

    pub(super) fn quantity(self, value: u64) -> Quantity {
        if self.is_bytes() { Quantity::from_bytes(value as i64) } else { Quantity::from_integer(value as i64) }
    }

    /// How much of it a greedy pod can take in a second. This sets how often it is measured.
    pub(super) fn fastest_use_per_second(self) -> u64 {
        if self.is_bytes() { 1 << 30 } else { 20_000 }
    }
}

/// One measurement of a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Observation {
    pub signal: Signal,
    pub available: u64,
    pub capacity: u64,
}

/// Measures the signals of a condition. One that cannot be measured is left out.
pub(super) async fn observe(context: &Arc<Context>, condition: Condition) -> Vec<Observation> {
    let measured = match condition {
        Condition::Memory => stats::blocking(context, memory).await,
        Condition::Pid => vec![(Signal::Pids, host::process_ids().map(|(used, most)| (most.saturating_sub(used), most)))],
        Condition::Disk => {
            let images = disk::runtime_directories(context).await.map(|directories| directories.images.clone());
            let read = |context: &Context| (Filesystem::of(&context.config.root_dir), images.and_then(|images| Filesystem::of(&images)));
            let (node, images) = stats::blocking(context, read).await;
            let bytes = |filesystem: Filesystem| (filesystem.available_bytes, filesystem.capacity_bytes);
            let inodes = |filesystem: Filesystem| (filesystem.inodes_free, filesystem.inodes);
            vec![
                (Signal::NodeFs, node.map(bytes)),
                (Signal::NodeFsInodes, node.map(inodes)),
                (Signal::ImageFs, images.map(bytes)),
                (Signal::ImageFsInodes, images.map(inodes)),
            ]
        }
    };
    let all =
        measured.into_iter().filter_map(|(signal, value)| value.map(|(available, capacity)| Observation { signal, available, capacity }));
    // A file system that does not limit inodes reports none at all.
    all.filter(|observation| observation.capacity > 0).collect()
}

/// What is available, and the capacity.
fn memory(context: &Context) -> Vec<(Signal, Option<(u64, u64)>)> {
    let host = host::memory().and_then(|memory| memory.available_bytes().zip(memory.limit_bytes));
    let resources = &context.config.resources;
    // The cgroup may not have this limit yet: the kernel refuses one that is below the current usage.
    let unreserved =
        (context.machine.memory_bytes - resources.system_reserved.memory_bytes - resources.kube_reserved.memory_bytes).max(0) as u64;
    let pods = Stats::all_pods_cgroup(context).memory().map(|memory| {
        let capacity = memory.limit_bytes.unwrap_or(u64::MAX).min(unreserved);
        (capacity.saturating_sub(memory.working_set_bytes), capacity)
    });
    vec![(Signal::Memory, host), (Signal::AllocatableMemory, pods)]
}
