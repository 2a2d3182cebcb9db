//! How Tricorn's components reach the Kubernetes API: a [`kube::Client`] that is in-process or uses mutual TLS with failover, shared
//! informers, a work queue, an event recorder, a leader-only runner, and helpers for upgraded connections.
//! It must not depend on the registry, the store or the API server.

mod clock;
mod decode;
pub mod device_taints;
mod error;
mod events;
mod informer;
mod informers;
pub mod leader;
pub mod load_balancers;
mod metadata;
mod metrics;
mod objects;
mod panics;
pub mod pod_resources;
mod queue;
mod reflector;
mod remote;
mod request_metrics;
pub mod resource_claims;
pub mod scheduling;
pub mod streams;
pub mod volumes;

pub use clock::Clock;
pub use error::{Context, RequestError, is_gone, is_unavailable};
pub use events::{EventKind, Recorder};
pub use informer::{Change, Index, Informer, Key, Subscription};
pub use informers::{Informers, MetadataInformer};
pub use metadata::PartialObjectMetadata;
pub use metrics::register_metrics;
pub use objects::{Deletion, Kind, Objects};
pub use panics::{catch_panic, restart_on_panic};
pub use queue::{Next, Queue};
pub use reflector::{reflect, retry_watch};
pub use remote::{ClientIdentity, RemoteConfig, RemoteError, Servers, from_kubeconfig, remote, server_name};
pub use request_metrics::RequestMetrics;

use http::{Request, Response};
use kube::client::Body;
use tower::{BoxError, Service};

/// Returns a client that passes its requests to `service` in this process, without a socket or TLS.
///
/// The service sets the caller's identity on each request.
pub fn in_process<S, B>(service: S, default_namespace: &str) -> kube::Client
where
    S: Service<Request<Body>, Response = Response<B>> + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Into<BoxError>,
    B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    kube::Client::new(service, default_namespace)
}
