//! The `deletecollection` verb.

use super::delete::{delete_object, warn_of_orphans};
use super::list;
use crate::codec::{decode, respond};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, Target};
use crate::http::HandlerResult;
use crate::rest::options::DeleteParameters;
use crate::rest::pipeline::WritePipeline;
use futures::StreamExt;
use std::sync::{Arc, OnceLock};
use tricorn_meta::Status;
use tricorn_registry::{ListOutcome, Object};

/// This many objects are deleted at a time.
const MAX_CONCURRENT_DELETES: usize = 16;

pub(crate) async fn serve(
    pipeline: &WritePipeline,
    context: &RequestContext,
    handler: &Arc<ResourceHandler>,
    bytes: &[u8],
) -> HandlerResult {
    let options = decode::delete_options(context, bytes)?;
    let parameters = DeleteParameters::parse(&context.query, &options)?;
    warn_of_orphans(context, handler, &parameters);
    let listing = match list::page(&pipeline.storage.registry, context, handler).await? {
        ListOutcome::Page(listing) => listing,
        ListOutcome::Expired { message, .. } => return Err(Status::expired(message)),
    };
    let (parameters, first_error) = (&parameters, &OnceLock::new());
    // After an error, start no new deletions but finish the running ones, some of which take several writes.
    let wanted = listing.objects.clone().into_iter().take_while(|_| first_error.get().is_none());
    let delete = |object: Arc<Object>| async move {
        let target = Target { handler, subresource: "", namespace: object.namespace(), name: object.name() };
        if let Some(err) = delete_object(pipeline, context, target, parameters).await.err().filter(|err| !err.is_not_found()) {
            first_error.get_or_init(|| err);
        }
    };
    futures::stream::iter(wanted).for_each_concurrent(MAX_CONCURRENT_DELETES, delete).await;
    if let Some(err) = first_error.get() {
        return Err(err.clone());
    }
    respond::list(context, handler, listing)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::TestApi;
    use serde_json::{Value, json};

    #[tokio::test]
    async fn paginated_deletion_uses_the_first_pages_snapshot() {
        let (api, maps) = (TestApi::start().await, "/api/v1/namespaces/default/configmaps");
        let names =
            |list: &Value| list["items"].as_array().unwrap().iter().filter_map(|one| one["metadata"]["name"].as_str()).collect::<String>();
        for name in ["a", "b", "c", "d", "e"] {
            api.create(maps, &json!({"metadata": {"name": name}})).await;
        }
        let mut token = String::new();
        for (deleted, left, new) in [("ab", "cde", "x"), ("cd", "ex", "y"), ("e", "xy", "z")] {
            let (_, page) = api.delete(&format!("{maps}?limit=2&continue={token}")).await;
            assert_eq!([names(&page), names(&api.get(maps, "").await.1)], [deleted, left]);
            token = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
            api.create(maps, &json!({"metadata": {"name": new}})).await;
        }
        assert_eq!(token, "");
        api.stop().await;
    }
}
