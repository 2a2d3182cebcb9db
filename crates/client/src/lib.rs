//! How Tricorn's components reach the Kubernetes API: one [`kube::Client`], in process or over mutual TLS with fail-over,
//! shared informers, a work queue, an event recorder, the runner that ties work to leadership, and long streams.
//! It must not depend on the registry, the store or the API server.

mod clock;
pub mod demands;
mod error;
mod events;
mod follow;
mod informer;
mod informers;
pub mod leader;
mod metadata;
mod metrics;
mod objects;
mod panics;
mod queue;
mod remote;
pub mod streams;
pub mod volumes;

pub use clock::Clock;
pub use error::{Context, RequestError, is_gone};
pub use events::{EventKind, Recorder};
pub use follow::{follow, retrying};
pub use informer::{Change, Index, Informer, Key, Subscription};
pub use informers::{Informers, MetadataInformer};
pub use metadata::PartialObjectMetadata;
pub use metrics::register_metrics;
pub use objects::{Deletion, Kind, Objects};
pub use panics::{persist, survive};
pub use queue::{Next, Queue, exponential_backoff};
pub use remote::{ClientIdentity, RemoteConfig, RemoteError, Servers, from_kubeconfig, remote, server_name};

use http::{Request, Response};
use kube::client::Body;
use tower::{BoxError, Service};

/// Makes a client whose requests are handed to `service` inside this process: no socket, no TLS.
///
/// The identity of the caller is whatever the service stamps on its requests.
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
