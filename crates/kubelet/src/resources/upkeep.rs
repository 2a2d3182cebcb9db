//! The resource manager's background work on cgroups.

use std::collections::HashSet;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tricorn_client::EventKind::Warning;

use super::ResourceManager;
use super::pod_cgroups::{CLASSES, POD_PREFIX};
use crate::cgroup::{self, Limits};
use crate::context::Context;
use crate::error::Result;
use crate::pod::resources::BURSTABLE;

const RETRY_DELAY: Duration = Duration::from_secs(60);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The top of the default `--cgroup-root`. Unlike a parent that the administrator has chosen, it holds nothing but pods.
const DEFAULT_TOP_GROUP: &str = "/tricorn";

/// Limits all pods together. Cgroup v1 refuses a memory limit below the current usage, so this is repeated until evictions have freed enough.
pub(super) async fn enforce_allocatable(context: &Context) {
    while let Err(error) = limit_all_pods(&context.resources).await {
        tracing::warn!(%error, "failed to limit the pods to the node's allocatable resources; retrying");
        let node = context.node.borrow().clone();
        if let Some(node) = node {
            context.recorder.event(
                &*node,
                Warning,
                "FailedNodeAllocatableEnforcement",
                format!("Failed to update Node Allocatable Limits: {error}"),
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn limit_all_pods(manager: &ResourceManager) -> Result<()> {
    let limits = &manager.capacity.limits;
    // A weight counts only among siblings, and the host's own processes are siblings of the top group.
    if manager.root.strip_prefix(DEFAULT_TOP_GROUP).is_some_and(|rest| rest.starts_with('/')) {
        manager.cgroups.ensure(DEFAULT_TOP_GROUP, Limits { cpu_shares: limits.cpu_shares, ..Limits::default() }).await?;
    }
    manager.cgroups.ensure(&manager.root, limits.clone()).await
}

/// Keeps the weight of the Burstable class at the sum of its pods' CPU requests.
pub(super) async fn update_burstable_weight(manager: &ResourceManager) {
    let (mut changes, mut written) = (manager.changed.subscribe(), None);
    loop {
        let cpu_shares = Some(cgroup::shares(manager.ledger.lock().burstable_milli_cpu()));
        if cpu_shares != written
            && let Err(error) = manager.cgroups.ensure(&manager.class_group(BURSTABLE), Limits { cpu_shares, ..Limits::default() }).await
        {
            tracing::warn!(%error, "failed to set the CPU weight of the Burstable pods; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        written = cpu_shares;
        let _ = changes.changed().await;
    }
}

/// Frees the cgroups, resources and devices of pods that have no worker.
pub(super) async fn sweep_orphans(context: &Context, stop: &CancellationToken) {
    context.sources.synced().await;
    let mut warned = false;
    loop {
        match sweep(context, stop).await {
            Ok(()) => warned = false,
            Err(_) if std::mem::replace(&mut warned, true) => {}
            Err(error) => tracing::warn!(%error, "failed to remove the cgroup of an orphaned pod; retrying"),
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

pub(super) async fn sweep(context: &Context, stop: &CancellationToken) -> Result<()> {
    let manager = &context.resources;
    // Everything is listed before the workers are, because a pod has its worker first.
    let mut holders: Vec<String> = manager.ledger.lock().entries.keys().cloned().collect();
    holders.extend(manager.devices.holders());
    let mut groups = Vec::new();
    for parent in CLASSES.map(|class| manager.class_group(class)) {
        let children = manager.cgroups.children(&parent).await?;
        groups.extend(children.iter().filter_map(|name| Some((name.strip_prefix(POD_PREFIX)?.to_owned(), format!("{parent}/{name}")))));
    }
    let escape = |uid: &String| manager.cgroups.driver.escape(uid);
    let known: HashSet<String> = context.pods.lock().keys().map(escape).collect();
    // A kubelet that stops drops its workers, and their pods keep running.
    if stop.is_cancelled() {
        return Ok(());
    }
    holders.iter().filter(|uid| !known.contains(&escape(uid))).for_each(|uid| manager.release(context, uid));
    manager.forget_unused_plugins(context);
    let orphans = groups.iter().filter(|(uid, _)| !known.contains(uid));
    futures::future::join_all(orphans.map(|(_, group)| manager.cgroups.destroy(group))).await.into_iter().collect()
}

impl ResourceManager {
    /// Forgets the resource of a plugin that is gone, once no pod requests it and the Node no longer offers it.
    fn forget_unused_plugins(&self, context: &Context) {
        let Some(node) = context.node.borrow().clone() else { return };
        let capacity = node.status.as_ref().and_then(|status| status.capacity.as_ref());
        for resource in self.devices.abandoned(std::time::Instant::now()) {
            let is_offered = crate::pod::resources::of(capacity, &resource).is_some_and(|amount| amount.0 != "0");
            let is_requested = self.ledger.lock().entries.values().any(|entry| entry.requests.contains_key(&resource));
            if !is_offered && !is_requested {
                self.devices.forget(&resource);
            }
        }
    }
}
