//! The node IPAM controller: allocates a pod CIDR of each IP family to every node.

mod allocator;

use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tricorn_client::{Change, EventKind, Informer, Key, Next, Objects, Queue, Recorder, RequestError};

use self::allocator::Allocator;
use crate::framework::{Builder, Context, ControllerError};

/// How often a node tries again while the cluster CIDR is exhausted.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

struct Controller {
    nodes: Informer<Node>,
    /// One for each family, the primary first.
    allocators: Mutex<Vec<Allocator>>,
    objects: Objects,
    recorder: Recorder,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let allocators: Result<Vec<Allocator>, String> = context.config.cluster_ranges.iter().copied().map(Allocator::new).collect();
    let allocators = allocators.map_err(ControllerError::Config)?;
    let mut builder = Builder::new(&context, "cidrallocator_node");
    let this = Arc::new(Controller {
        nodes: builder.reads(),
        allocators: Mutex::new(allocators),
        objects: context.objects(),
        recorder: context.recorder.named("cidrAllocator"),
    });
    // The handler sees every existing node before the first reconcile, so no CIDR in use is given out.
    let own = this.clone();
    builder.on_change(&this.nodes, move |change, queue| own.node_changed(change, queue));
    builder.reconcile(this, Controller::reconcile).await
}

fn pod_cidr(node: &Node) -> Option<&str> {
    node.spec.as_ref()?.pod_cidr.as_deref().filter(|cidr| !cidr.is_empty())
}

impl Controller {
    fn node_changed(&self, change: &Change<Node>, queue: &Queue<Key>) {
        let node = change.latest();
        let uid = node.uid().unwrap_or_default();
        let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten()));
        let cidrs: Vec<IpNet> = cidrs.filter_map(|cidr| cidr.parse().ok()).collect();
        if matches!(change, Change::Deleted(_)) {
            self.allocators.lock().iter_mut().for_each(|allocator| allocator.release(&uid));
        } else if !cidrs.is_empty() {
            self.allocators.lock().iter_mut().for_each(|allocator| allocator.occupy(&uid, &cidrs));
        } else {
            queue.add(Key::of(node.as_ref()));
        }
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let (node, cidrs) = {
            // Locked before the node is read: otherwise the handler could release it first, and the block would leak.
            let mut allocators = self.allocators.lock();
            let node = self.nodes.get(&key).filter(|node| pod_cidr(node).is_none() && node.metadata.deletion_timestamp.is_none());
            let Some(node) = node else { return Ok(Next::Done) };
            let uid = node.uid().unwrap_or_default();
            // A node gets all its CIDRs or none, since they cannot be changed once they are set.
            let cidrs: Option<Vec<String>> = allocators.iter_mut().map(|allocator| Some(allocator.allocate(&uid)?.to_string())).collect();
            (node, cidrs)
        };
        let Some(cidrs) = cidrs else {
            self.recorder.event(
                node.as_ref(),
                EventKind::Normal,
                "CIDRNotAvailable",
                format!("Node {key} status is now: CIDRNotAvailable"),
            );
            return Ok(Next::After(RETRY_INTERVAL));
        };
        let patch = json!({"metadata": {"uid": node.metadata.uid}, "spec": {"podCIDR": cidrs.first(), "podCIDRs": cidrs}});
        match self.objects.merge::<Node>(None, &key.name, patch).await {
            Err(error) if !error.is_gone() => Err(error),
            _ => Ok(Next::Done),
        }
    }
}
