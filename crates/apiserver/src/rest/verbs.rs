//! The generic verbs, one module each.

mod create;
mod delete;
mod delete_collection;
mod delete_unreadable;
mod get;
mod list;
mod patch;
mod update;
mod watch;

pub(crate) use delete::{delete_object, delete_with_definition};
pub(crate) use patch::Patch;
pub(crate) use watch::Watches;

use super::pipeline::WritePipeline;
use crate::blocking;
use crate::codec::respond;
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::http::{HandlerResult, request_body};
use axum::body::Body;
use futures::future::BoxFuture;
use http::{Request, StatusCode};
use std::sync::Arc;
use tricorn_meta::{Status, field, names};
use tricorn_registry::Object;

/// Rejects a request whose verb, `Accept` header or name the resource does not support. Call it before [`serve`].
pub(crate) fn check_request(context: &RequestContext, handler: &ResourceHandler) -> Result<(), Status> {
    let verb = context.info.verb.as_str();
    if !handler.has_verb(verb) {
        // A watch has the same method as a list, so the error names the verb.
        return Err(match handler.is_builtin() && verb != "watch" {
            true => Status::method_not_allowed(),
            false => Status::method_not_supported(&handler.group, &handler.plural, verb),
        });
    }
    if verb != "watch" {
        respond::check_acceptable(context, handler)?;
    }
    let wrong = names::path_segment(&context.info.name);
    if !wrong.is_empty() {
        let name = field::quote(&context.info.name);
        return Err(Status::bad_request(format!("Name parameter invalid: {name}: {}", wrong.join(";"))));
    }
    Ok(())
}

/// Responds with a stored object in the version that the request named.
async fn respond_with(context: &RequestContext, handler: &ResourceHandler, code: StatusCode, object: Arc<Object>) -> HandlerResult {
    respond::object(context, handler, code, &*handler.converted(object).await?)
}

/// Serves a verb on a stored resource, or on a subresource that updates the same object, such as `status`.
pub(crate) async fn serve(
    pipeline: &WritePipeline,
    watches: &Watches,
    context: &RequestContext,
    handler: &Arc<ResourceHandler>,
    request: Request<Body>,
) -> HandlerResult {
    let verb = context.info.verb.as_str();
    match verb {
        "get" => get::serve(&pipeline.storage.registry, context, handler).await,
        "list" => list::serve(&pipeline.storage.registry, context, handler).await,
        "watch" => watch::serve(watches, context, handler, request).await,
        // Boxed, to keep the future small for reads.
        _ => {
            let bytes = request_body::read(request).await?;
            let writing: BoxFuture<'_, HandlerResult> = match verb {
                "create" => Box::pin(create::serve(pipeline, context, handler, &bytes)),
                "update" => Box::pin(update::serve(pipeline, context, handler, &bytes)),
                "patch" => Box::pin(patch::serve(pipeline, context, handler, &bytes)),
                "delete" => Box::pin(delete::serve(pipeline, context, handler, &bytes)),
                "deletecollection" => Box::pin(delete_collection::serve(pipeline, context, handler, &bytes)),
                other => return Err(Status::method_not_supported(&handler.group, &handler.plural, other)),
            };
            blocking::poll_if_large(bytes.len(), writing).await
        }
    }
}
