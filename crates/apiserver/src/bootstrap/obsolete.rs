//! Takes away what earlier releases made, and this one knows nothing of.

use super::{flow, remove};
use crate::server::Server;
use tricorn_meta::Status;
use tricorn_registry::Version;

/// Takes away objects of flow control that followed the server's and have nothing to follow any more.
pub(super) async fn remove_all(server: &Server) -> Result<(), Status> {
    for plural in ["flowschemas", "prioritylevelconfigurations"] {
        let Some(endpoint) = server.endpoint(crate::flow::GROUP, "v1", plural) else { continue };
        for object in server.all(&endpoint.stored, Version::Latest).await?.iter().filter(|object| flow::is_obsolete(object.value())) {
            tracing::info!(plural, name = object.name(), "removing an object of an earlier release");
            remove(server, object).await?;
        }
    }
    Ok(())
}
