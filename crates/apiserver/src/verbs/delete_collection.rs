//! Deleting all objects that a selector selects.

use super::delete::warn_of_orphans;
use super::delete_object;
use crate::Answer;
use crate::body;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::options::{DeleteParameters, ListParameters};
use crate::pipeline::Target;
use crate::respond;
use crate::selectors;
use crate::server::Server;
use futures::StreamExt;
use std::sync::{Arc, OnceLock};
use tricorn_meta::Status;
use tricorn_registry::{ListQuery, Object, Paged};

/// This many objects are deleted at a time.
const PARALLEL: usize = 16;

pub(crate) async fn serve(server: &Server, context: &Context, endpoint: &Arc<Endpoint>, bytes: &[u8]) -> Answer {
    let options = body::delete_options(context, bytes)?;
    let parameters = DeleteParameters::parse(&context.query, &options)?;
    warn_of_orphans(context, endpoint, &parameters);
    let list = ListParameters::parse(&context.query, false)?;
    let query = ListQuery {
        namespace: Some(context.info.namespace.clone()).filter(|namespace| endpoint.namespaced && !namespace.is_empty()),
        version: list.version,
        limit: list.limit,
        continuation: list.continuation,
        predicate: selectors::predicate(context, endpoint)?,
    };
    let listing = match server.registry.list(&endpoint.stored, &query).await? {
        Paged::Page(listing) => listing,
        Paged::Expired { message, .. } => return Err(Status::expired(message)),
    };
    let (parameters, refused) = (&parameters, &OnceLock::new());
    // After a refusal none is begun. Those under way come to their end: some take several writes.
    let wanted = listing.objects.clone().into_iter().take_while(|_| refused.get().is_none());
    let delete = |object: Arc<Object>| async move {
        let target = Target { endpoint, subresource: "", namespace: object.namespace(), name: object.name() };
        if let Some(refusal) = delete_object(server, context, target, parameters).await.err().filter(|refusal| !refusal.is_not_found()) {
            refused.get_or_init(|| refusal);
        }
    };
    futures::stream::iter(wanted).for_each_concurrent(PARALLEL, delete).await;
    if let Some(refusal) = refused.get() {
        return Err(refusal.clone());
    }
    respond::list(context, endpoint, listing)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::World;
    use serde_json::{Value, json};

    #[tokio::test]
    async fn pages_take_what_was_there_when_the_first_was_deleted() {
        let (world, maps) = (World::start().await, "/api/v1/namespaces/default/configmaps");
        let names =
            |list: &Value| list["items"].as_array().unwrap().iter().filter_map(|one| one["metadata"]["name"].as_str()).collect::<String>();
        for name in ["a", "b", "c", "d", "e"] {
            world.create(maps, &json!({"metadata": {"name": name}})).await;
        }
        let mut token = String::new();
        for (deleted, left, new) in [("ab", "cde", "x"), ("cd", "ex", "y"), ("e", "xy", "z")] {
            let (_, page) = world.delete(&format!("{maps}?limit=2&continue={token}")).await;
            assert_eq!([names(&page), names(&world.get(maps, "").await.1)], [deleted, left]);
            token = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
            world.create(maps, &json!({"metadata": {"name": new}})).await;
        }
        assert_eq!(token, "");
        world.stop().await;
    }
}
