//! Takes away what earlier releases made, and this one knows nothing of.

use super::{Bootstrap, remove};
use crate::flowcontrol::{self, defaults};
use tricorn_meta::Status;
use tricorn_registry::Version;

/// Takes away objects of flow control that followed the server's and have nothing to follow any more.
pub(super) async fn remove_all(bootstrap: &Bootstrap) -> Result<(), Status> {
    for plural in ["flowschemas", "prioritylevelconfigurations"] {
        let Some(handler) = bootstrap.storage.handler(flowcontrol::GROUP, "v1", plural) else { continue };
        for object in bootstrap
            .storage
            .list_all(&handler.stored, Version::Latest)
            .await?
            .iter()
            .filter(|object| defaults::is_obsolete(object.value()))
        {
            tracing::info!(plural, name = object.name(), "removing an object of an earlier release");
            remove(bootstrap, object).await?;
        }
    }
    Ok(())
}
