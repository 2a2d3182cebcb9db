//! One file a verb.

mod create;
mod delete;
mod delete_collection;
mod get;
mod list;
mod patch;
mod update;
mod watch;

pub(crate) use delete::delete_object;
pub(crate) use patch::Patch;
pub(crate) use watch::end_watches_when_cut_off;

use crate::Answer;
use crate::body;
use crate::components;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::heavy;
use crate::respond;
use crate::server::Server;
use crate::subresources;
use axum::body::Body;
use futures::future::BoxFuture;
use http::Request;
use std::sync::Arc;
use tricorn_meta::{Status, field, names};

/// Serves a verb on a resource itself, or on its status.
pub(crate) async fn serve(server: &Server, context: &Context, endpoint: &Arc<Endpoint>, request: Request<Body>) -> Answer {
    let verb = context.info.verb.as_str();
    if !endpoint.has_verb(verb) {
        // What cannot be watched can still be listed, by the same method.
        return Err(match endpoint.is_builtin() && verb != "watch" {
            true => Status::method_not_allowed(),
            false => Status::method_not_supported(&endpoint.group, &endpoint.plural, verb),
        });
    }
    if verb != "watch" {
        respond::check_acceptable(context, endpoint)?;
    }
    let wrong = names::path_segment(&context.info.name);
    if !wrong.is_empty() {
        let name = field::quote(&context.info.name);
        return Err(Status::bad_request(format!("Name parameter invalid: {name}: {}", wrong.join(";"))));
    }
    match (endpoint.group.as_str(), endpoint.plural.as_str()) {
        // What is stored nowhere.
        ("", "bindings") => return Box::pin(subresources::bind(server, context, request)).await,
        ("", "componentstatuses") => return components::serve(server, context, endpoint),
        _ => {}
    }
    match verb {
        "get" => get::serve(server, context, endpoint).await,
        "list" => list::serve(server, context, endpoint).await,
        "watch" => watch::serve(server, context, endpoint, request).await,
        // Boxed, or every read would carry the room that they need.
        _ => {
            let bytes = body::read(request).await?;
            let writing: BoxFuture<'_, Answer> = match verb {
                "create" => Box::pin(create::serve(server, context, endpoint, &bytes)),
                "update" => Box::pin(update::serve(server, context, endpoint, &bytes)),
                "patch" => Box::pin(patch::serve(server, context, endpoint, &bytes)),
                "delete" => Box::pin(delete::serve(server, context, endpoint, &bytes)),
                "deletecollection" => Box::pin(delete_collection::serve(server, context, endpoint, &bytes)),
                other => return Err(Status::method_not_supported(&endpoint.group, &endpoint.plural, other)),
            };
            heavy::on(bytes.len(), writing).await
        }
    }
}
