//! The eviction manager: reclaims memory, disk space, inodes and process IDs, and evicts pods that exceed their storage limits.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::pod::observed::Waiting;

/// The settings of the eviction manager.
#[derive(Debug, Clone, Default)]
pub struct EvictionConfig {}

/// The texts of the eviction flags, in upstream's syntax. `None` stands for the default.
#[derive(Debug, Clone, Copy, Default)]
pub struct EvictionFlags<'a> {
    /// Such as `memory.available<100Mi,nodefs.available<5%`.
    pub hard: Option<&'a str>,
    /// Thresholds that must hold for a grace period.
    pub soft: Option<&'a str>,
    /// Such as `memory.available=1m30s`.
    pub soft_grace_period: Option<&'a str>,
    /// Such as `nodefs.available=1Gi`.
    pub minimum_reclaim: Option<&'a str>,
    /// The longest grace period of a pod that a soft threshold evicts.
    pub max_pod_grace_period: Option<Duration>,
    /// How long a pressure condition stays after the pressure has ended.
    pub pressure_transition_period: Option<Duration>,
}

impl EvictionConfig {
    /// Parses the flags. An error names the flag.
    pub fn parse(_flags: EvictionFlags<'_>) -> Result<Self, String> {
        Ok(Self {}) // SKELETON
    }

    /// What the hard threshold keeps free of a memory of this size.
    pub fn hard_memory_bytes(&self, _capacity_bytes: i64) -> i64 {
        100 << 20 // SKELETON
    }

    /// What the hard threshold keeps free of a node file system of this size.
    pub fn hard_storage_bytes(&self, capacity_bytes: i64) -> i64 {
        capacity_bytes / 20 // SKELETON
    }
}

/// The node's pressure conditions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pressure {
    /// MemoryPressure.
    pub memory: bool,
    /// DiskPressure.
    pub disk: bool,
    /// PIDPressure.
    pub pid: bool,
}

/// The state that the eviction loop shares.
#[derive(Debug, Default)]
pub struct EvictionManager {}

impl EvictionManager {
    /// The current conditions.
    pub fn pressure(&self) -> Pressure {
        Pressure::default() // SKELETON
    }

    /// Rejects a new pod while the node is under pressure.
    pub fn admit(&self, _pod: &Pod) -> Result<(), Waiting> {
        Ok(()) // SKELETON
    }
}

/// Watches the signals and evicts, until cancelled.
pub async fn run(_context: Arc<Context>, _stop: CancellationToken) {}
