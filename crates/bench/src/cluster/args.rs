//! The arguments of `tricorn bench cluster`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum};

use super::control_plane::UPSTREAM_PROGRAMS;

/// A load on a control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ClusterLoad {
    /// Create pods, until they are ready
    Pods,
    /// The same, with pods that must not share a node
    AntiAffinity,
    /// The same, with pods that are spread over zones
    ZoneSpread,
    /// Create Deployments with Services, until all endpoints are ready
    Deployments,
    /// Replace all pods of those Deployments
    RollingUpdate,
    /// Run Jobs to completion
    Jobs,
    /// Create a DaemonSet, until it is ready on every node
    DaemonSet,
    /// Create StatefulSets whose claims bind to existing volumes
    StatefulSets,
    /// Create pods that each preempt another
    Preemption,
    /// Create and change custom objects with server-side apply
    CustomResources,
    /// Delete a namespace with Deployments and Services in it
    NamespaceDeletion,
    /// Create, update, list and watch ConfigMaps of 1 KiB
    ConfigMaps,
    /// Create --pods pods through Deployments, check them, and delete them (not run by default)
    Capacity,
}

impl ClusterLoad {
    /// The name on the command line and in reports.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

fn positive() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=10_000_000)
}

/// Arguments of `tricorn bench cluster`.
#[derive(Clone, Debug, Parser)]
pub struct ClusterArgs {
    /// Measure this cluster instead of starting one. It needs an administrator's rights
    #[arg(long, value_name = "FILE", conflicts_with_all = ["servers", "binary", "upstream", "failover"])]
    pub kubeconfig: Option<PathBuf>,
    /// Process IDs of that cluster's control plane, to report its CPU time and memory
    #[arg(long, value_delimiter = ',', requires = "kubeconfig")]
    pub pids: Vec<u32>,
    /// Number of Tricorn servers to start on loopback, and of etcd members and kube-apiservers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub servers: u8,
    /// The Tricorn binary to measure [default: this one]
    #[arg(long, value_name = "PATH")]
    pub binary: Option<PathBuf>,
    /// Directory with the kube-apiserver, kube-scheduler and kube-controller-manager to compare with
    #[arg(long, value_name = "DIR")]
    pub upstream: Option<PathBuf>,
    /// The etcd for those programs
    #[arg(long, value_name = "PATH", default_value = "etcd")]
    pub etcd: PathBuf,
    /// Loads to run; they run in the order of the possible values [default: all but capacity]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub loads: Vec<ClusterLoad>,
    /// Number of simulated nodes
    #[arg(long, default_value_t = 1_000, value_parser = positive())]
    pub nodes: usize,
    /// Number of pods in the loads pods and capacity
    #[arg(long, default_value_t = 3_000, value_parser = positive())]
    pub pods: usize,
    /// Number of pods with anti-affinity; at most one for each node is created
    #[arg(long, default_value_t = 800, value_parser = positive())]
    pub anti_affinity_pods: usize,
    /// Number of pods that are spread over zones
    #[arg(long, default_value_t = 1_000, value_parser = positive())]
    pub spread_pods: usize,
    /// Number of Deployments. The namespace that is deleted has a tenth as many
    #[arg(long, default_value_t = 100, value_parser = positive())]
    pub deployments: usize,
    /// Pods of each Deployment, Job and StatefulSet
    #[arg(long, default_value_t = 20, value_parser = positive())]
    pub replicas: usize,
    /// Number of Jobs
    #[arg(long, default_value_t = 20, value_parser = positive())]
    pub jobs: usize,
    /// Number of StatefulSets
    #[arg(long, default_value_t = 10, value_parser = positive())]
    pub stateful_sets: usize,
    /// Number of pods that preempt another; at most one for each node is created
    #[arg(long, default_value_t = 100, value_parser = positive())]
    pub preemptions: usize,
    /// Number of ConfigMaps, and of custom objects
    #[arg(long, default_value_t = 2_000, value_parser = positive())]
    pub objects: usize,
    /// Number of watches of the ConfigMaps, of which a quarter is then updated
    #[arg(long, default_value_t = 200, value_parser = positive())]
    pub watchers: usize,
    /// Concurrent clients, each with one request in flight
    #[arg(long, default_value_t = 32, value_parser = positive())]
    pub clients: usize,
    /// In the load capacity, also kill Tricorn's leader and measure until the controllers act again
    #[arg(long)]
    pub failover: bool,
    /// Fail when a load makes no progress for this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 180, value_parser = clap::value_parser!(u64).range(1..))]
    pub stall_timeout: u64,
}

impl Default for ClusterArgs {
    fn default() -> Self {
        Self::parse_from(["cluster"])
    }
}

impl ClusterArgs {
    /// Whether a load is chosen.
    pub(super) fn runs(&self, load: ClusterLoad) -> bool {
        if self.loads.is_empty() { load != ClusterLoad::Capacity } else { self.loads.contains(&load) }
    }

    /// Rejects arguments that would fail only after minutes.
    pub(super) fn check(&self) -> Result<()> {
        ensure!(!self.failover || self.runs(ClusterLoad::Capacity), "--failover is part of the load capacity: add --loads capacity");
        ensure!(!self.failover || self.servers >= 3, "--failover needs at least three --servers");
        for program in self.upstream.iter().flat_map(|dir| UPSTREAM_PROGRAMS.map(|name| dir.join(name))) {
            ensure!(program.is_file(), "--upstream: {} does not exist; `deploy/upstream` prints a folder that has it", program.display());
        }
        Ok(())
    }
}
