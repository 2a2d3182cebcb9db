//! The node lifecycle controller: marks nodes whose heartbeats have stopped as Unknown, and taints nodes by their conditions.
//!
//! The time since a heartbeat is measured on this server's clock, from when it saw the heartbeat, so clock skew does no harm.

mod plan;
mod zones;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;
use tricorn_client::{Change, Clock, EventKind, Index, Informer, Key, Next, Objects, Queue, Recorder, RequestError};

pub(super) use self::plan::is_readiness_eviction_taint;
use self::plan::{condition, desired_taints, is_evicting, outdated_labels, readiness, unknown_conditions};
use self::zones::{Health, Limiter, is_counted, zone};
use super::taints;
use crate::framework::{Builder, Context, ControllerError, parallelize, pods};

const WORKERS: usize = 8;
/// The namespace in which kubelets renew their leases.
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Takes the place of a zone in the index of nodes, for all zones together.
const CLUSTER: &str = "";
/// The value in that index of all nodes that are not ready, whether they are counted or not.
const ALL_NOT_READY: &str = "not-ready";

struct Controller {
    nodes: Index<Node>,
    leases: Informer<Lease>,
    pods_by_node: Index<Pod>,
    grace: Duration,
    period: Duration,
    /// When the last heartbeat of each node was seen.
    heartbeats: Mutex<HashMap<String, Instant>>,
    /// When any node last renewed its lease.
    last_renewal: Mutex<Instant>,
    limiter: Mutex<Limiter>,
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "node_lifecycle_controller").workers(WORKERS);
    let this = Arc::new(Controller {
        nodes: builder.index(index_values),
        leases: builder.reads(),
        pods_by_node: builder.index(pods::by_node),
        grace: context.config.node_monitor_grace,
        period: context.config.node_monitor_period,
        heartbeats: Mutex::default(),
        last_renewal: Mutex::new(context.clock.instant()),
        limiter: Mutex::default(),
        objects: context.objects(),
        recorder: context.recorder.clone(),
        clock: context.clock.clone(),
    });
    let own = this.clone();
    builder.on_change(this.nodes.informer(), move |change, queue| own.node_changed(change, queue));
    let own = this.clone();
    builder.on_change(&this.leases, move |change, _| own.lease_changed(change));
    builder.reconcile(this, Controller::reconcile).await
}

fn index_value(zone: &str, is_ready: bool) -> String {
    format!("{zone}:{is_ready}")
}

fn index_values(node: &Node) -> Vec<String> {
    let is_ready = readiness(node) == "True";
    let counted = is_counted(node).then(|| [index_value(CLUSTER, is_ready), index_value(&zone(node), is_ready)]);
    counted.into_iter().flatten().chain((!is_ready).then(|| ALL_NOT_READY.to_owned())).collect()
}

fn renew_time(lease: &Lease) -> Option<&MicroTime> {
    lease.spec.as_ref()?.renew_time.as_ref()
}

impl Controller {
    fn node_changed(&self, change: &Change<Node>, queue: &Queue<Key>) {
        let node = change.latest();
        let heartbeat = |node: &Node| condition(node, "Ready").and_then(|ready| ready.last_heartbeat_time.clone());
        let is_deleted = matches!(change, Change::Deleted(_));
        if is_deleted {
            self.heartbeats.lock().remove(&node.name_any());
        } else if change.old().is_none_or(|old| heartbeat(old) != heartbeat(node)) {
            self.heartbeats.lock().insert(node.name_any(), self.clock.instant());
        }
        // A new leader sees every node as added, and must not record an event for each.
        let is_recent = |created: &Time| self.clock.now().duration_since(created.0).unsigned_abs() < self.grace;
        if is_deleted || (change.old().is_none() && node.metadata.creation_timestamp.as_ref().is_some_and(is_recent)) {
            let (reason, message) = match change {
                Change::Deleted(_) => ("RemovingNode", format!("Removing Node {} from Controller", node.name_any())),
                _ => ("RegisteredNode", format!("Registered Node {} in Controller", node.name_any())),
            };
            self.recorder.event(node.as_ref(), EventKind::Normal, reason, format!("Node {} event: {message}", node.name_any()));
        }
        queue.add(Key::of(node.as_ref()));
        // Evictions stop when the last ready node is lost, and resume when the first node is ready again.
        let is_transition = is_deleted || change.old().is_some_and(|old| readiness(old) != readiness(node));
        if is_transition && self.nodes.count(&index_value(CLUSTER, true)) <= 1 {
            self.nodes.get(ALL_NOT_READY).iter().for_each(|node| queue.add(Key::of(node.as_ref())));
        }
    }

    fn lease_changed(&self, change: &Change<Lease>) {
        let (Change::Added(lease) | Change::Updated { new: lease, .. }) = change else { return };
        if lease.metadata.namespace.as_deref() == Some(LEASE_NAMESPACE)
            && change.old().is_none_or(|old| renew_time(old) != renew_time(lease))
        {
            let now = self.clock.instant();
            self.heartbeats.lock().entry(lease.name_any()).and_modify(|seen| *seen = now);
            *self.last_renewal.lock() = now;
        }
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(mut node) = self.nodes.informer().get(&key) else { return Ok(Next::Done) };
        let lease = self.leases.get(&Key::new(LEASE_NAMESPACE, &key.name));
        let since_heartbeat = self.heartbeats.lock().get(&key.name).map_or(Duration::ZERO, |seen| self.clock.instant() - *seen);
        let is_grace_expired = since_heartbeat >= self.grace;
        if is_grace_expired && let Some(conditions) = unknown_conditions(&node, self.clock.now()) {
            // A watch that lags must not make healthy nodes look silent.
            let live = self.objects.get::<Lease>(Some(LEASE_NAMESPACE), &key.name).await;
            let live = live.inspect_err(|error| self.reset_heartbeats_on_store_outage(error))?;
            if live.is_some_and(|live| renew_time(&live) != lease.as_deref().and_then(renew_time)) {
                return Ok(Next::After(self.period));
            }
            Arc::make_mut(&mut node).status.get_or_insert_default().conditions = Some(conditions);
            let written = self.objects.update_status(node.as_ref()).await;
            node = Arc::new(written.inspect_err(|error| self.reset_heartbeats_on_store_outage(error))?);
            self.recorder.event(node.as_ref(), EventKind::Normal, "NodeNotReady", format!("Node {key} status is now: NodeNotReady"));
        }
        // A node whose heartbeats have resumed is about to post its status.
        let is_unhealthy = readiness(&node) == "False" || (readiness(&node) != "True" && is_grace_expired);
        let evict = (is_unhealthy || is_evicting(&node)) && self.may_evict(&node);
        let desired = desired_taints(&node, evict, self.clock.now());
        let labels = outdated_labels(&node);
        if desired != taints(&node) || !labels.is_empty() {
            let patch =
                json!({"metadata": {"resourceVersion": node.metadata.resource_version, "labels": labels}, "spec": {"taints": desired}});
            self.objects.merge::<Node>(None, &key.name, patch).await?;
        }
        if readiness(&node) != "True" {
            let mut ready = self.pods_by_node.get(&key.name);
            ready.retain(|pod| pods::is_ready(pod));
            let this = &self;
            parallelize::each(ready, |pod| async move { this.mark_not_ready(&pod).await }).await.into_iter().collect::<Result<(), _>>()?;
        }
        let delay = if is_grace_expired || (is_unhealthy && !evict) { self.period } else { self.grace.saturating_sub(since_heartbeat) };
        Ok(Next::After(delay.max(Duration::from_millis(50))))
    }

    /// While the store rejects writes, for example when it is full, no kubelet can send a heartbeat, so all nodes get a new grace period.
    /// That does not apply while other nodes still renew their leases.
    fn reset_heartbeats_on_store_outage(&self, error: &RequestError) {
        let now = self.clock.instant();
        if error.is_server_error() && now - *self.last_renewal.lock() > self.grace / 2 {
            self.heartbeats.lock().values_mut().for_each(|seen| *seen = now);
        }
    }

    /// Whether a node that is not ready may get or keep its NoExecute taint. Granting a new one uses up the rate limit.
    fn may_evict(&self, node: &Node) -> bool {
        // With no ready node, evicted pods would have nowhere to go, and the fault is likelier to be on this side.
        if self.health(CLUSTER, node).is_fully_disrupted() {
            return false;
        }
        let zone = zone(node);
        let health = self.health(&zone, node);
        is_evicting(node) || self.limiter.lock().allow(zone, health, &node.name_any(), self.clock.instant())
    }

    /// The health of a zone, with this version of `node`. The cache may still show it as ready, if it has only just been marked Unknown.
    fn health(&self, zone: &str, node: &Node) -> Health {
        let cached = self.nodes.informer().get(&Key::of(node)).map(|cached| index_values(&cached)).unwrap_or_default();
        let count = |is_ready: bool| {
            let value = index_value(zone, is_ready);
            self.nodes.count(&value).saturating_sub(usize::from(cached.contains(&value))) + usize::from(index_values(node).contains(&value))
        };
        Health { ready: count(true), not_ready: count(false) }
    }

    /// Marks a pod as not ready, which removes it from its Services. Its unreachable kubelet cannot do that.
    async fn mark_not_ready(&self, pod: &Pod) -> Result<(), RequestError> {
        let condition = json!({"type": "Ready", "status": "False", "lastTransitionTime": Time(self.clock.now())});
        let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"conditions": [condition]}});
        match self.objects.strategic_status::<Pod>(pod.metadata.namespace.as_deref(), pods::name(pod), patch).await {
            Ok(_) => self.recorder.event(pod, EventKind::Warning, "NodeNotReady", "Node is not ready"),
            Err(error) if error.is_gone() || error.is_conflict() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
