//! Questions that are posted like objects and answered at once: may this be done, whose token is this, who am I.

mod access;
mod identity;

use crate::Answer;
use crate::body;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::respond;
use crate::server::Server;
use crate::stamp;
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::json;
use tricorn_meta::Status;

/// Whether a resource is such a question.
pub(crate) fn is_review(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        (
            "authorization.k8s.io",
            "subjectaccessreviews" | "selfsubjectaccessreviews" | "localsubjectaccessreviews" | "selfsubjectrulesreviews"
        ) | ("authentication.k8s.io", "tokenreviews" | "selfsubjectreviews")
    )
}

pub(crate) async fn serve(server: &Server, context: &Context, endpoint: &Endpoint, request: Request<Body>) -> Answer {
    let info = &context.info;
    if info.verb != "create" {
        return Err(Status::method_not_supported(&info.group, &info.resource, &info.verb));
    }
    let bytes = body::read(request).await?;
    let mut review = body::posted(context, &bytes, (&info.group, &info.version, &endpoint.kind))?;
    if info.group == "authorization.k8s.io" {
        access::check(&endpoint.kind, &info.namespace, &review)?;
    }
    let status = match info.resource.as_str() {
        "subjectaccessreviews" | "localsubjectaccessreviews" => access::subject(server, &review["spec"])?,
        "selfsubjectaccessreviews" => access::decide(server, &context.user, &review["spec"])?,
        "selfsubjectrulesreviews" => access::rules(server, context, &review["spec"])?,
        "tokenreviews" => identity::token(server, &review["spec"]).await?,
        _ => {
            review = json!({"metadata": {"creationTimestamp": stamp::now().rfc3339()}});
            identity::own(context)
        }
    };
    review["status"] = status;
    review["kind"] = endpoint.kind.as_str().into();
    review["apiVersion"] = endpoint.api_version().into();
    if let Some(metadata) = stamp::metadata(&mut review).filter(|_| endpoint.namespaced) {
        metadata.insert("namespace".to_owned(), info.namespace.as_str().into());
    }
    respond::value(context, StatusCode::CREATED, &review)
}
