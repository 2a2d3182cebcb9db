//! Enters pods into the ledger, resizes them, and takes them out.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, ObjectMeta};
use tricorn_client::EventKind::Warning;
use tricorn_client::pod_resources::is_extended;

use super::admission::{self, Decision, Inputs, UNEXPECTED_ERROR};
use super::ledger::{Entry, Ledger};
use super::{Allocation, ResourceManager, wake};
use crate::context::Context;
use crate::pod::observed::Waiting;
use crate::pod::resources::whole;
use crate::pod::spec;
use crate::pod::worker::Termination;
use crate::sources::is_static;

/// How often a waiting pod is checked if nothing wakes it.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A pod that has waited this long gets an event.
const WAIT_EVENT_DELAY: Duration = Duration::from_secs(5);
const NODE_FETCH_TIMEOUT: Duration = Duration::from_secs(10);

impl ResourceManager {
    /// Records a pod that ran before the kubelet started. It is never rejected.
    pub fn restore(&self, pod: &Arc<Pod>) {
        let mut ledger = self.ledger.lock();
        if !ledger.entries.contains_key(spec::uid(pod)) {
            self.insert(&mut ledger, spec::uid(pod), Entry::recovered(pod));
        }
    }

    /// Reserves a new pod's resources, host ports and devices, or says why it does not fit this node.
    ///
    /// It waits while the Node is unknown, a device plugin is restarting, or what the pod needs is held by pods that are ending. It is
    /// cancel-safe, and succeeds for a pod that it has admitted before.
    pub async fn admit(&self, context: &Context, pod: &Arc<Pod>) -> Result<(), Waiting> {
        if self.ledger.lock().entries.contains_key(spec::uid(pod)) {
            return Ok(());
        }
        self.reserve(context, pod).await?;
        let assigned = self.devices.assign(pod).await.and_then(|()| self.devices.check_runtime(pod, &context.runtime));
        assigned.map_err(|cause| {
            self.release(context, spec::uid(pod));
            Waiting { reason: UNEXPECTED_ERROR.into(), message: format!("Allocate failed due to {cause}, which is unexpected") }
        })
    }

    async fn reserve(&self, context: &Context, pod: &Pod) -> Result<(), Waiting> {
        let (mut changes, mut watched) = (self.changed.subscribe(), context.node.subscribe());
        let (mut fetched, mut unreported_since) = (None, Some(Instant::now()));
        loop {
            // The watch may not have delivered the label or the extended resource that the scheduler saw.
            let is_final = fetched.is_some() || is_static(pod);
            let known = fetched.take().or_else(|| watched.borrow_and_update().clone());
            let node = known.or_else(|| is_static(pod).then(|| Arc::new(configured_node(context))));
            match node.map_or(Decision::Wait, |node| self.try_reserve(context, pod, &node)) {
                Decision::Admit => return Ok(()),
                Decision::Wait => {}
                Decision::Reject(why) if is_final => return Err(why),
                Decision::Preempt(victims) if is_final => victims.iter().for_each(|uid| self.preempt(context, uid)),
                Decision::Reject(_) | Decision::Preempt(_) => fetched = fetch_node(context).await,
            }
            if unreported_since.take_if(|since| since.elapsed() >= WAIT_EVENT_DELAY).is_some() {
                let message = "Waiting for other pods to release their resources or host ports, for a device plugin, or for the Node";
                context.recorder.event_about(spec::reference(pod, None), Warning, "WaitingForResources", message);
            }
            if fetched.is_none() {
                tokio::select! {
                    _ = changes.changed() => {}
                    _ = watched.changed() => {}
                    () = tokio::time::sleep(RECHECK_INTERVAL) => {}
                }
            }
        }
    }

    /// Decides, and enters the pod if it is admitted.
    fn try_reserve(&self, context: &Context, pod: &Pod, node: &Node) -> Decision {
        let wanted = Entry::of(pod);
        if wanted.requests.keys().any(|resource| self.devices.is_awaited(resource, Instant::now())) {
            return Decision::Wait;
        }
        let listed = node.status.iter().flat_map(|status| status.allocatable.iter().flatten());
        let extended = listed.filter(|(name, _)| is_extended(name)).map(|(name, amount)| (name.clone(), whole(amount)));
        let allocatable = extended.chain(self.capacity.allocatable.clone()).chain(self.devices.allocatable()).collect();
        let staying = staying_pods(context);
        let mut ledger = self.ledger.lock();
        let decision = admission::decide(pod, &wanted, &Inputs { node, allocatable: &allocatable, ledger: &ledger, staying: &staying });
        if decision == Decision::Admit {
            self.insert(&mut ledger, spec::uid(pod), wanted);
        }
        decision
    }

    /// Stops a pod. Its worker releases its resources, which wakes the critical pod that waits for them.
    fn preempt(&self, context: &Context, uid: &str) {
        let is_new = self.ledger.lock().entries.get_mut(uid).is_some_and(|entry| !std::mem::replace(&mut entry.is_preempted, true));
        let Some(handle) = context.pods.lock().get(uid).cloned().filter(|_| is_new) else { return };
        let (reason, message) = ("Preempting", "Preempted in order to admit critical pod");
        context.recorder.event_about(spec::reference(&handle.pod(), None), Warning, reason, message);
        handle.terminate(Termination { reason: reason.into(), message: message.into(), max_grace_period: None, is_disruption: true });
    }

    /// Allocates a changed spec if it fits. A deferred pod's worker is woken when its resize is allocated.
    pub fn allocate(&self, context: &Context, pod: &Arc<Pod>) -> Allocation {
        let uid = spec::uid(pod);
        let mut ledger = self.ledger.lock();
        if !ledger.request_resize(pod, Instant::now()) {
            return Allocation { pod: pod.clone(), pending: None };
        }
        let mut resized = self.allocate_resizes(&mut ledger);
        let pending = ledger.pending(uid, &self.capacity.allocatable);
        let held = ledger.entries.get(uid).filter(|_| pending.is_some()).map(|entry| Arc::new(entry.apply_to(pod)));
        drop(ledger);
        resized.retain(|other| other != uid);
        wake(context, &resized);
        Allocation { pod: held.unwrap_or_else(|| pod.clone()), pending }
    }

    /// Frees what a pod held, once its containers have stopped for good.
    pub fn release(&self, context: &Context, pod_uid: &str) {
        // First, so that the pod that gets its place in the ledger finds the devices free.
        self.devices.release(pod_uid);
        let mut ledger = self.ledger.lock();
        if ledger.remove(pod_uid) {
            self.checkpoints.remove(pod_uid);
            let resized = self.allocate_resizes(&mut ledger);
            drop(ledger);
            self.changed.send_replace(());
            wake(context, &resized);
        }
    }

    fn insert(&self, ledger: &mut Ledger, uid: &str, entry: Entry) {
        self.checkpoints.save(uid, &entry.pod);
        ledger.entries.insert(uid.to_owned(), entry);
        self.changed.send_replace(());
    }

    fn allocate_resizes(&self, ledger: &mut Ledger) -> Vec<String> {
        let resized = ledger.allocate_resizes(&self.capacity.allocatable);
        for (uid, entry) in resized.iter().filter_map(|uid| ledger.entries.get_key_value(uid)) {
            self.checkpoints.save(uid, &entry.pod);
            self.changed.send_replace(());
        }
        resized
    }
}

fn staying_pods(context: &Context) -> HashMap<String, Arc<Pod>> {
    let pods = context.pods.lock();
    let present = pods.iter().filter(|(_, handle)| !handle.is_removed()).map(|(uid, handle)| (uid.clone(), handle.pod()));
    present.filter(|(_, pod)| pod.metadata.deletion_timestamp.is_none() && !spec::is_terminal(pod)).collect()
}

/// The Node as this kubelet would register it.
fn configured_node(context: &Context) -> Node {
    let (name, labels) = (Some(context.config.node_name.clone()), Some(crate::node::info::labels(&context.config)));
    Node { metadata: ObjectMeta { name, labels, ..Default::default() }, ..Default::default() }
}

async fn fetch_node(context: &Context) -> Option<Arc<Node>> {
    let api = Api::<Node>::all(context.client.clone());
    let node = tokio::time::timeout(NODE_FETCH_TIMEOUT, api.get(&context.config.node_name)).await.ok()?;
    node.inspect_err(|error| tracing::debug!(%error, "failed to get the Node to admit a pod; retrying")).ok().map(Arc::new)
}
