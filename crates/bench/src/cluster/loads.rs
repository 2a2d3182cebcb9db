//! The loads, in their order. The objects of each stay, so that the later ones run on a fuller cluster.

mod capacity;
mod objects;
mod scheduling;
mod workloads;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::Value;

use super::ClusterLoad;
use super::nodes::SimulatedNodes;
use super::resource::{NAMESPACES, NODES, PERSISTENT_VOLUMES, PRIORITY_CLASSES};
use super::session::{MARKER_GROUP, Session};
use crate::process::usage;

/// How long the CPU time of the idle control plane is sampled.
const BACKGROUND_SAMPLE: Duration = Duration::from_secs(2);
/// Sampling ends when the share of a core is below this, or is no longer below [`FALLING_FACTOR`] times the one before.
const NEGLIGIBLE_CPU_SHARE: f64 = 0.1;
const FALLING_FACTOR: f64 = 0.8;

/// Starts the nodes and runs the chosen loads.
pub(super) async fn run(session: &mut Session<'_>) -> Result<()> {
    session.create_scope(MARKER_GROUP).await?;
    start_nodes(session).await.context("start the simulated nodes")?;
    let args = session.args;
    for load in ClusterLoad::value_variants().iter().copied().filter(|load| args.runs(*load)) {
        Box::pin(run_one(session, load)).await.with_context(|| format!("run the load {}", load.name()))?;
    }
    Ok(())
}

async fn run_one(session: &mut Session<'_>, load: ClusterLoad) -> Result<()> {
    let name = &load.name();
    match load {
        ClusterLoad::Pods => scheduling::plain(session, name).await,
        ClusterLoad::AntiAffinity => scheduling::anti_affinity(session, name).await,
        ClusterLoad::ZoneSpread => scheduling::zone_spread(session, name).await,
        ClusterLoad::Deployments => workloads::deployments(session, name).await,
        ClusterLoad::RollingUpdate => workloads::rolling_update(session, name).await,
        ClusterLoad::Jobs => workloads::jobs(session, name).await,
        ClusterLoad::DaemonSet => workloads::daemon_set(session, name).await,
        ClusterLoad::StatefulSets => workloads::stateful_sets(session, name).await,
        ClusterLoad::Preemption => scheduling::preemption(session, name).await,
        ClusterLoad::CustomResources => objects::custom_resources(session, name).await,
        ClusterLoad::NamespaceDeletion => workloads::namespace_deletion(session, name).await,
        ClusterLoad::ConfigMaps => objects::config_maps(session, name).await,
        ClusterLoad::Capacity => capacity::run(session, name).await,
    }
}

/// Registers the nodes, waits until they take pods, and measures what their heartbeats cost.
async fn start_nodes(session: &mut Session<'_>) -> Result<()> {
    session.wait_until_idle().await;
    let (baseline, run) = session.begin("nodes").await?;
    let tracker = session.tracker.clone();
    let (client, config) = (session.client.clone(), session.config.clone());
    let nodes = SimulatedNodes::start_observed(client, config, Box::new(move |event| tracker.lock().observe(&event, Instant::now())));
    session.nodes = Some(nodes.await?);
    let (count, selection) = (session.config.count, NODES.selection("", &session.config.selector()));
    let has_only_our_taint = |node: &Value| usize::from(node["spec"]["taints"].as_array().is_some_and(|taints| taints.len() == 1));
    session.wait_for("nodes ready", count, async || session.sum(NODES, &selection, has_only_our_taint).await).await?;
    // The cost of heartbeats is not known yet, so this row cannot wait until only they are left.
    let measured = run.with_background(f64::INFINITY).end_counted(count).await;
    session.record(baseline, measured).await?;
    session.background_cpu_share = background_cpu_share(&session.control_plane.pids()).await.unwrap_or(0.0);
    Ok(())
}

/// The share of a core that `pids` use, once it has stopped falling.
async fn background_cpu_share(pids: &[u32]) -> Option<f64> {
    let mut lowest = f64::INFINITY;
    loop {
        let (before, start) = (usage(pids)?.cpu, Instant::now());
        tokio::time::sleep(BACKGROUND_SAMPLE).await;
        let share = usage(pids)?.cpu.saturating_sub(before).div_duration_f64(start.elapsed());
        if share < NEGLIGIBLE_CPU_SHARE || share > lowest * FALLING_FACTOR {
            return Some(share.min(lowest));
        }
        lowest = share;
    }
}

/// Deletes all that the run has created. The nodes go last, since their kubelets finish the deletion of pods.
pub(super) async fn clean_up(session: &mut Session<'_>) -> Result<()> {
    let selector = session.config.selector();
    let namespaces = NAMESPACES.selection("", &selector);
    for namespace in session.client.list_metadata(&namespaces).await?.iter().filter(|namespace| namespace.deletion_timestamp.is_none()) {
        session.client.delete(NAMESPACES.object("", &namespace.name)).await?;
    }
    // Taken out of the session, so that an earlier error of theirs does not end the waits.
    let nodes = session.nodes.take();
    let remaining = async || anyhow::Ok(session.client.list_metadata(&namespaces).await?.len() + session.tracker.lock().existing());
    let total = remaining().await?;
    let emptied = session.wait_for("namespaces and pods gone", total, async || Ok(total.saturating_sub(remaining().await?))).await;
    drop(nodes);
    session.config.delete_nodes(&session.client).await?;
    for resource in [PERSISTENT_VOLUMES, PRIORITY_CLASSES] {
        session.client.delete(resource.selection("", &selector)).await?;
    }
    objects::delete_definition(session).await?;
    emptied?;
    session.wait_until_gone("volumes", &PERSISTENT_VOLUMES.selection("", &selector)).await
}
