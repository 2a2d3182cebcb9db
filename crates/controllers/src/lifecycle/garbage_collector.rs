//! The garbage collector: deletes objects whose owners are gone, and implements foreground and orphan deletion.
//!
//! The graph, which watches feed, only selects what to check. Watches lag independently of each other, so every irreversible step
//! is based on a fresh read: an owner is read before its dependent is deleted, and dependents are listed before their owner is released.

mod collect;
mod finalize;
mod graph;
mod monitors;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource as _;
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};
use tricorn_client::{EventKind, Informers, Next, PartialObjectMetadata, Recorder, RequestError};

use self::graph::{Graph, Node, WorkItem};
use self::monitors::Monitors;
pub(super) use self::plan::{FOREGROUND, ORPHAN, has_finalizer};
use super::dynamic::DynamicApi;
use crate::framework::discovery::ServedResource;
use crate::framework::{Builder, Context, ControllerError};

const WORKERS: usize = 20;
/// How soon to requeue when no watch is certain to report the awaited change.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

struct Collector {
    client: kube::Client,
    informers: Informers,
    recorder: Recorder,
    graph: Mutex<Graph>,
    /// The served resources, by group and kind.
    resources: RwLock<HashMap<(String, String), Arc<ServedResource>>>,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::<WorkItem>::new(&context, "garbage_collector").workers(WORKERS);
    let this = Arc::new(Collector::new(&context));
    let monitors = Monitors::start(context.clone(), this.clone(), builder.queue()).await?;
    builder.task(monitors.follow_discovery());
    builder.reconcile(this, Collector::reconcile).await
}

impl Collector {
    fn new(context: &Context) -> Self {
        let recorder = context.recorder.named("garbage-collector-controller");
        Self {
            client: context.client.clone(),
            informers: context.informers.clone(),
            recorder,
            graph: Mutex::default(),
            resources: RwLock::default(),
        }
    }

    async fn reconcile(self: Arc<Self>, work: WorkItem) -> Result<Next, RequestError> {
        match work {
            WorkItem::Collect(uid) => self.collect(&uid).await,
            WorkItem::Finalize(namespace) => self.finalize(&namespace).await,
        }
    }

    fn api<'a>(&self, node: &'a Node) -> DynamicApi<'a> {
        DynamicApi::new(&self.client, &node.resource, node.namespace())
    }

    /// Merges `fields` into the object's metadata. Conflicts unless `read` is still the latest version.
    async fn patch_metadata(&self, node: &Node, read: &ObjectMeta, mut fields: Value) -> Result<(), RequestError> {
        fields["resourceVersion"] = json!(read.resource_version);
        self.api(node).patch(node.name(), "generic-garbage-collector", json!({"metadata": fields})).await
    }

    fn warn(&self, node: &Node, reason: &str, message: String) {
        let object = PartialObjectMetadata { metadata: node.meta().clone() };
        self.recorder.event_about(object.object_ref(&node.resource.resource), EventKind::Warning, reason, message);
    }
}
