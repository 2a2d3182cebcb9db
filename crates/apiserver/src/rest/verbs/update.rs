//! The `update` verb, for an object or a subresource such as its status.

use super::respond_with;
use crate::codec::decode::{self, Document};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, Target};
use crate::http::HandlerResult;
use crate::object_meta;
use crate::rest::options::WriteParameters;
use crate::rest::pipeline::attempts::CopyPerAttempt;
use crate::rest::pipeline::checks::{check_named, check_versioned, complete_from_url, precondition_failed};
use crate::rest::pipeline::field_validation::prune;
use crate::rest::pipeline::{Write, WritePipeline};
use http::StatusCode;
use std::future::ready;
use tricorn_meta::Status;

pub(crate) async fn serve(pipeline: &WritePipeline, context: &RequestContext, handler: &ResourceHandler, bytes: &[u8]) -> HandlerResult {
    let parameters = WriteParameters::parse(context)?;
    let Document { mut value, duplicates } = decode::document(context, bytes)?;
    let target = Target::new(handler, context);
    check_named(target, &value)?;
    complete_from_url(target, &mut value)?;
    prune(context, handler, &parameters, &mut value, &duplicates)?;
    let copies = CopyPerAttempt::new(handler.served_to_internal(value))?;
    let make = |_| ready(copies.take().and_then(|value| check_versioned(target, &value).map(|()| Some(value))));
    let write = Write::new(context, target, &parameters);
    match pipeline.update_object(write, make).await {
        Ok(object) => respond_with(context, handler, StatusCode::OK, object).await,
        Err(err) if err == Status::not_found(&handler.stored.group, &handler.stored.plural, target.name) => {
            let value = copies.take()?;
            let uid = object_meta::text(&value, "uid");
            if !uid.is_empty() {
                // A missing object fails the UID precondition too.
                return Err(precondition_failed(target, "UID", uid, ""));
            }
            // A few resources allow create on update.
            if !handler.allows_create_on_update() || !target.subresource.is_empty() {
                return Err(err);
            }
            pipeline.authorization.authorize_create(context).await?;
            match pipeline.create_object(write, object_meta::unversioned(value)).await {
                // Another request created it meanwhile.
                Err(err) if err.is_already_exists() => {
                    respond_with(context, handler, StatusCode::OK, pipeline.update_object(write, make).await?).await
                }
                created => respond_with(context, handler, StatusCode::CREATED, created?).await,
            }
        }
        Err(err) => Err(err),
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::TestApi;
    use serde_json::json;

    #[tokio::test]
    async fn of_concurrent_puts_one_creates_and_the_others_update() {
        let api = TestApi::start().await;
        let object = json!({"metadata": {"name": "a"}});
        let puts = (0..4).map(|_| api.put("/api/v1/namespaces/default/endpoints/a", &object));
        let mut codes: Vec<u16> = futures::future::join_all(puts).await.into_iter().map(|(code, _)| code).collect();
        codes.sort_unstable();
        assert_eq!(codes, [200, 200, 200, 201]);
        api.stop().await;
    }
}
