//! Deletes default flow control objects that this release does not have. Data imported from another Kubernetes version can contain them.

use super::{Bootstrap, remove};
use crate::flowcontrol::{self, defaults};
use tricorn_meta::Status;
use tricorn_registry::Freshness;

/// Deletes the flow control objects that are marked as auto-updated but are not among the defaults.
pub(super) async fn remove_all(bootstrap: &Bootstrap) -> Result<(), Status> {
    for plural in ["flowschemas", "prioritylevelconfigurations"] {
        let Some(handler) = bootstrap.storage.handler(flowcontrol::GROUP, "v1", plural) else { continue };
        for object in bootstrap
            .storage
            .list_all(&handler.stored, Freshness::Latest)
            .await?
            .iter()
            .filter(|object| defaults::is_obsolete(object.value()))
        {
            tracing::info!(plural, name = object.name(), "deleting an obsolete flow control object");
            remove(bootstrap, object).await?;
        }
    }
    Ok(())
}
