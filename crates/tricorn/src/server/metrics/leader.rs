//! The metrics of the controllers and the scheduler. There is one set for the process, so that counters outlive a term of leadership.

use std::sync::{LazyLock, Mutex, PoisonError};

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use prometheus_client::registry::Registry;
use tricorn_client::load_balancers::is_ready;
use tricorn_client::{Informer, RequestMetrics};

use super::cluster::register_gauges;

/// The requests of the controllers and the scheduler.
pub static REQUESTS: LazyLock<RequestMetrics> = LazyLock::new(RequestMetrics::default);
/// What runs here and the controllers' cache of Nodes, while this server leads.
static LEADING: Mutex<Option<(Active, Informer<Node>)>> = Mutex::new(None);

/// Which of the components that upstream's can replace run on this server.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Active {
    /// The controllers of kube-controller-manager.
    pub controllers: bool,
    /// The scheduler.
    pub scheduler: bool,
}

/// Reports this server as the leader until it is dropped.
pub struct Leading(());

impl Leading {
    /// `nodes` is where the readiness of nodes is read meanwhile.
    pub fn new(active: Active, nodes: Informer<Node>) -> Self {
        *LEADING.lock().unwrap_or_else(PoisonError::into_inner) = Some((active, nodes));
        Self(())
    }
}

impl Drop for Leading {
    fn drop(&mut self) {
        *LEADING.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

pub(super) fn register(all: &mut Registry) {
    tricorn_scheduler::register_metrics(all);
    REQUESTS.register(all);
    let (active, nodes) = LEADING.lock().unwrap_or_else(PoisonError::into_inner).clone().unzip();
    let active = active.unwrap_or_default();
    let status = [("kube-controller-manager", active.controllers), ("kube-scheduler", active.scheduler)];
    let status = status.map(|(name, runs)| ([("name", name.to_owned())], i64::from(runs)));
    register_gauges(all, "leader_election_master_status", "1 if the component runs on this server", status);
    let nodes = nodes.map(|nodes| nodes.all()).unwrap_or_default();
    let ready = nodes.iter().map(|node| ([("node", node.name_any())], i64::from(is_ready(node))));
    register_gauges(all, "tricorn_node_ready", "1 if the node is Ready; reported by the leader", ready);
}
