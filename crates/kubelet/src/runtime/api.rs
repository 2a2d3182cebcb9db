//! containerd's native API, for what CRI lacks: events, blobs and snapshots.

use std::path::Path;

use tonic::{Request, metadata::MetadataValue, transport::Channel};

use crate::error::{Error, Result};

/// The containerd namespace that CRI uses.
pub const NAMESPACE: &str = "k8s.io";

/// A connection to the containerd behind `socket`.
pub async fn connect(socket: &Path) -> Result<Channel> {
    let connected = containerd_client::connect(socket).await;
    connected.map_err(|error| Error::Invalid(format!("connect to containerd at {}: {error}", socket.display())))
}

/// A request in CRI's namespace.
pub fn in_namespace<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("containerd-namespace", MetadataValue::from_static(NAMESPACE));
    request
}
