//! The resource manager: what the node offers, what its pods hold, and the cgroups that enforce both.

mod admission;
mod capacity;
mod checkpoint;
pub(crate) mod claims;
mod devices;
mod fit;
mod ledger;
mod limits;
mod pod_cgroups;
mod preemption;
mod reservation;
#[cfg(test)]
mod tests;
mod upkeep;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

pub use capacity::Reserved;
use capacity::{Capacity, HUGE_PAGES_DIRECTORY, HugePages};
use checkpoint::Checkpoints;
use claims::Claims;
use devices::Devices;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use ledger::{Entry, Ledger};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use crate::cgroup::{Cgroups, Driver};
use crate::config::KubeletConfig;
use crate::context::{Context, Machine};
use crate::error::Result;
use crate::pod::observed::Waiting;
use crate::pod::resources::containers;

/// Amounts by resource name: millicores for CPU, and otherwise bytes or a count.
type Amounts = BTreeMap<String, i64>;

/// The settings of the resource manager.
#[derive(Debug, Clone, Default)]
pub struct ResourceConfig {
    /// For the operating system.
    pub system_reserved: Reserved,
    /// For the agent, the container runtime and a server.
    pub kube_reserved: Reserved,
    /// The most processes and threads of one pod.
    pub pod_max_pids: Option<u32>,
    /// The cgroup driver, if it is not to be detected.
    pub cgroup_driver: Option<Driver>,
}

/// The resources that a pod holds.
#[derive(Debug, Clone)]
pub(crate) struct Allocation {
    /// The pod, with the allocated requests and limits in its spec.
    pub pod: Arc<Pod>,
    /// Why a resize is not allocated: `Deferred` or `Infeasible`.
    pub pending: Option<Waiting>,
}

/// Admits pods by their requests, and keeps their cgroups.
#[derive(Debug)]
pub(crate) struct ResourceManager {
    capacity: Capacity,
    ledger: Mutex<Ledger>,
    /// The ledger's entries, so that they count from the start, before the pods are known.
    checkpoints: Checkpoints,
    /// Sent when the ledger or the devices have changed.
    changed: watch::Sender<()>,
    devices: Devices,
    /// The ResourceClaims of the pods.
    pub claims: Arc<Claims>,
    cgroups: Cgroups,
    /// The group of all pods.
    root: String,
    pod_max_pids: Option<i64>,
    /// What the memory controller offers, known once the root exists.
    memory_controls: OnceLock<pod_cgroups::MemoryControls>,
}

impl ResourceManager {
    /// A manager that has read its checkpoints, and has not changed the host yet.
    pub fn new(config: &KubeletConfig, machine: Machine, driver: Driver) -> Result<Self> {
        let cgroups = Cgroups::new(driver);
        let pools = HugePages::detect(Path::new(HUGE_PAGES_DIRECTORY));
        let checkpoints = Checkpoints(config.checkpoints_dir().join("allocations"));
        let mut ledger = Ledger::default();
        ledger.entries.extend(checkpoints.load().into_iter().map(|(uid, pod)| (uid, Entry::of(&pod))));
        Ok(Self {
            capacity: Capacity::new(config, machine, pools, cgroups.hierarchy.has_controller("hugetlb"))?,
            ledger: Mutex::new(ledger),
            checkpoints,
            changed: watch::Sender::default(),
            devices: Devices::new(config, Instant::now()),
            claims: Claims::new(config),
            cgroups,
            root: config.cgroup_root(),
            pod_max_pids: config.resources.pod_max_pids.filter(|pids| *pids > 0).map(|pids| capacity::max_pids().min(pids.into())),
            memory_controls: OnceLock::new(),
        })
    }

    /// The node's capacity, with huge pages and devices.
    pub fn capacity(&self) -> BTreeMap<String, Quantity> {
        capacity::quantities(self.capacity.total.clone().into_iter().chain(self.devices.capacity(Instant::now())))
    }

    /// The capacity less reservations, hard eviction thresholds and unhealthy devices.
    pub fn allocatable(&self) -> BTreeMap<String, Quantity> {
        capacity::quantities(self.capacity.allocatable.clone().into_iter().chain(self.devices.allocatable()))
    }

    /// Adds the devices, mounts, variables and annotations that device plugins gave the container.
    pub async fn add_devices(&self, pod: &Pod, container: &Container, config: &mut cri::ContainerConfig) -> Result<(), String> {
        // After a reboot, the pod is not admitted again and has no devices.
        self.devices.assign(pod).await?;
        self.devices.prepare(pod, &container.name, config).await
    }

    /// Sets `allocatedResourcesStatus`, the health of the container's devices.
    pub fn add_device_health(&self, pod: &Pod, status: &mut ContainerStatus) {
        let mut health = self.devices.health(pod, &status.name);
        if let Some(container) = containers(pod).find(|container| container.name == status.name) {
            health.extend(self.claims.health(pod, container));
        }
        status.allocated_resources_status = Some(health).filter(|health| !health.is_empty());
    }
}

/// Updates the QoS cgroups, cleans up after orphaned pods and serves device plugins, until cancelled.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    let work = async {
        tokio::join!(
            upkeep::enforce_allocatable(&context),
            upkeep::update_burstable_weight(&context.resources),
            upkeep::sweep_orphans(&context, &stop),
            devices::serve(&context),
            claims::run(&context, &stop),
        )
    };
    stop.run_until_cancelled(work).await;
}

/// Makes the workers of these pods sync.
fn wake(context: &Context, uids: &[String]) {
    let pods = context.pods.lock();
    uids.iter().filter_map(|uid| pods.get(uid)).for_each(|handle| handle.wake());
}
