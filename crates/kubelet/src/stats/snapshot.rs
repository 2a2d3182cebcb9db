//! The CPU and memory of the node, its pods and their containers at one moment.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use procfs_core::net::DeviceStatus;

use super::cgroup::{Cgroup, Memory};
use super::{Stats, host};
use crate::context::Context;
use crate::pod::observed::{Observed, State};
use crate::pod::spec;

/// The time between two samples, if there are no earlier ones to compute CPU rates from.
const FIRST_RATE_WINDOW: Duration = Duration::from_millis(250);

/// What one cgroup uses.
#[derive(Debug, Clone)]
pub struct Usage {
    /// The cgroup, from which further details can be read.
    pub cgroup: Cgroup,
    /// When it was measured.
    pub time: Timestamp,
    /// When its workload started.
    pub started: Timestamp,
    /// The CPU time since then.
    pub cpu_nanoseconds: u64,
    /// The recent CPU use in billionths of a core.
    pub nano_cores: u64,
    /// Its memory.
    pub memory: Memory,
}

/// A running container.
#[derive(Debug, Clone)]
pub struct ContainerStats {
    /// Its name in the pod.
    pub name: String,
    /// The runtime's ID.
    pub id: String,
    /// Its image's name.
    pub image: String,
    /// What it uses.
    pub usage: Usage,
}

/// A pod that has a cgroup.
#[derive(Debug, Clone)]
pub struct PodStats {
    /// The pod.
    pub pod: Arc<Pod>,
    /// Its sandboxes and containers.
    pub observed: Arc<Observed>,
    /// What it uses, with its sandbox and its memory-backed volumes.
    pub usage: Usage,
    /// Its running containers.
    pub containers: Vec<ContainerStats>,
    /// The cgroups that hold its processes, the sandbox's first.
    members: Vec<Cgroup>,
}

impl PodStats {
    /// The interfaces of the pod's network namespace.
    pub fn interfaces(&self) -> Vec<DeviceStatus> {
        // A process outside of the node's PID namespace is listed as 0.
        let process = self.members.iter().find_map(|cgroup| cgroup.processes().into_iter().find(|id| *id != 0));
        process.map(|id| host::interfaces(Some(id))).unwrap_or_default()
    }
}

/// The node and its pods.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The whole host.
    pub node: Option<Usage>,
    /// The parent cgroup of the pods.
    pub all_pods: Option<Usage>,
    /// The cgroup of the agent.
    pub agent: Option<Usage>,
    /// The pods by namespace and name.
    pub pods: Vec<PodStats>,
}

/// Measures now. With `needs_rates`, the first call after a pause takes a moment, since a rate needs two samples.
pub async fn snapshot(context: &Arc<Context>, needs_rates: bool) -> Snapshot {
    let has_no_samples = {
        let mut rates = context.stats.cpu_rates.lock();
        rates.prune(Instant::now());
        rates.is_empty()
    };
    if needs_rates && has_no_samples {
        super::blocking(context, read).await;
        tokio::time::sleep(FIRST_RATE_WINDOW).await;
    }
    super::blocking(context, read).await
}

fn read(context: &Context) -> Snapshot {
    let stats = &context.stats;
    let node = stats.host_usage();
    let booted = node.as_ref().map_or(Timestamp::UNIX_EPOCH, |node| node.started);
    let mut workers = super::active_workers(context);
    // A pod that is being replaced by one of the same name would have the same series.
    workers.retain(|worker| !worker.is_removed());
    let mut pods: Vec<_> = workers.iter().filter_map(|worker| pod_stats(context, worker.pod(), worker.observed())).collect();
    pods.sort_by(|left, right| full_name(left).cmp(&full_name(right)));
    Snapshot {
        node,
        all_pods: stats.usage(Stats::all_pods_cgroup(context), booted),
        agent: stats.cgroups.own().filter(|own| own.path() != "/").and_then(|own| stats.usage(own, booted)),
        pods,
    }
}

fn full_name(stats: &PodStats) -> (&str, &str) {
    (spec::namespace(&stats.pod), spec::name(&stats.pod))
}

/// Measures one pod. This blocks.
pub fn pod_stats(context: &Context, pod: Arc<Pod>, observed: Arc<Observed>) -> Option<PodStats> {
    let (stats, sandbox) = (&context.stats, observed.sandbox()?);
    let cgroup = stats.cgroups.cgroup(&context.resources.pod_cgroup_path(&pod));
    let children = cgroup.children();
    let cgroup_of = |id: &str| children.iter().find(|child| child.is_of(id)).cloned();
    let mut containers = Vec::<ContainerStats>::new();
    for instance in &observed.containers {
        if let State::Running { started } = instance.state
            && containers.iter().all(|newer| newer.name != instance.name)
            && let Some(usage) = cgroup_of(&instance.id).and_then(|cgroup| stats.usage(cgroup, started))
        {
            containers.push(ContainerStats { name: instance.name.clone(), id: instance.id.clone(), image: instance.image.clone(), usage });
        }
    }
    let members = cgroup_of(&sandbox.id).into_iter().chain(containers.iter().map(|container| container.usage.cgroup.clone())).collect();
    let usage = stats.usage(cgroup, sandbox.created)?;
    Some(PodStats { pod, observed, usage, containers, members })
}

impl Stats {
    /// The parent cgroup of the pods.
    pub fn all_pods_cgroup(context: &Context) -> Cgroup {
        context.stats.cgroups.cgroup(&context.resources.node_cgroup_path())
    }

    fn usage(&self, cgroup: Cgroup, started: Timestamp) -> Option<Usage> {
        let (memory, cpu_nanoseconds) = (cgroup.memory()?, cgroup.cpu_nanoseconds()?);
        Some(self.with_rate(cgroup, started, cpu_nanoseconds, memory))
    }

    fn host_usage(&self) -> Option<Usage> {
        let (page_faults, major_page_faults) = host::page_faults();
        let (memory, (cpu_nanoseconds, booted)) = (host::memory()?, host::cpu_and_boot_time()?);
        Some(self.with_rate(self.cgroups.cgroup("/"), booted, cpu_nanoseconds, Memory { page_faults, major_page_faults, ..memory }))
    }

    fn with_rate(&self, cgroup: Cgroup, started: Timestamp, cpu_nanoseconds: u64, memory: Memory) -> Usage {
        let time = Timestamp::now();
        let age = time.duration_since(started).try_into().unwrap_or_default();
        let nano_cores = self.cpu_rates.lock().update(cgroup.path(), cpu_nanoseconds, age, Instant::now());
        Usage { cgroup, time, started, cpu_nanoseconds, nano_cores, memory }
    }
}
