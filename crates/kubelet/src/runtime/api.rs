//! containerd's own API, which has what CRI has not: events, blobs and layers.

use std::path::Path;

use tonic::{Request, metadata::MetadataValue, transport::Channel};

use crate::error::{Error, Result};

/// containerd's namespace for everything that CRI sees.
pub const NAMESPACE: &str = "k8s.io";

/// A connection to the containerd behind `socket`.
pub async fn connect(socket: &Path) -> Result<Channel> {
    let connected = containerd_client::connect(socket).await;
    connected.map_err(|error| Error::Invalid(format!("connect to containerd at {}: {error}", socket.display())))
}

/// A request about what CRI sees.
pub fn in_namespace<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("containerd-namespace", MetadataValue::from_static(NAMESPACE));
    request
}
