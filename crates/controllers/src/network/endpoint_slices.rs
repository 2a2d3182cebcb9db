//! The EndpointSlice controller: writes the EndpointSlices of each Service with a selector.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions};
use kube::ResourceExt;
use tricorn_client::{Informer, Key, Next, RequestError};

use super::backends::{Backend, Backends, inherited_labels, selector};
use super::slices::{Desired, SliceWriter};
use crate::framework::{Builder, Context, ControllerError, pods};

const WORKERS: usize = 8;
const MANAGER: &str = "endpointslice-controller.k8s.io";
const MAX_ENDPOINTS_PER_SLICE: usize = 100;
const ZONE: &str = "topology.kubernetes.io/zone";

struct Controller {
    services: Informer<Service>,
    nodes: Informer<Node>,
    backends: Backends,
    writer: Arc<SliceWriter>,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "endpoint_slice").workers(WORKERS);
    let this = Controller {
        services: builder.watches(),
        nodes: builder.reads(),
        backends: Backends::watch(&mut builder),
        writer: SliceWriter::watch(&mut builder, &context, MANAGER),
    };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        // What happens to the slices of a deleted Service is up to the garbage collector.
        let Some(service) = self.services.get(&key).filter(|service| service.metadata.deletion_timestamp.is_none()) else {
            self.writer.forget(&key);
            return Ok(Next::Done);
        };
        // A Service whose selector was removed loses these slices, which would otherwise go stale next to the mirrored ones.
        let mut desired = Desired::default();
        if selector(&service).is_some() {
            desired = Desired::new(service.as_ref(), MANAGER, inherited_labels(&service), MAX_ENDPOINTS_PER_SLICE);
            for backend in self.backends.of(&service) {
                desired.groups.entry(("IPv4", backend.ports.clone())).or_default().push(self.endpoint(&backend));
            }
            if desired.groups.is_empty() {
                // An empty slice tells clients that there are no endpoints, rather than none yet.
                desired.groups.insert(("IPv4", Arc::default()), Vec::new());
            }
        }
        self.writer.write(&key, desired).await
    }

    fn endpoint(&self, backend: &Backend) -> Endpoint {
        let (pod, node) = (&backend.pod, pods::node(&backend.pod));
        Endpoint {
            addresses: vec![backend.address.clone()],
            conditions: Some(EndpointConditions {
                ready: Some(backend.ready),
                serving: Some(pods::is_ready(pod)),
                terminating: Some(pods::is_deleting(pod)),
            }),
            hostname: backend.hostname.clone(),
            node_name: node.map(str::to_owned),
            target_ref: Some(backend.target_ref()),
            zone: node.and_then(|name| self.nodes.named(name)?.labels().get(ZONE).cloned()),
            ..Endpoint::default()
        }
    }
}
