//! The authentication and authorization reviews. They are created like objects, evaluated at once and never stored.

mod access;
mod identity;

use crate::auth::Authenticator;
use crate::codec::{decode, respond};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, Target};
use crate::http::{HandlerResult, request_body};
use crate::object_meta;
use crate::rest::WritePipeline;
use crate::rest::options::WriteParameters;
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::{Value, json};
use tricorn_meta::Status;

/// Whether the resource is a review.
pub(crate) fn is_review(group: &str, resource: &str) -> bool {
    matches!(
        (group, resource),
        (
            "authorization.k8s.io",
            "subjectaccessreviews" | "selfsubjectaccessreviews" | "localsubjectaccessreviews" | "selfsubjectrulesreviews"
        ) | ("authentication.k8s.io", "tokenreviews" | "selfsubjectreviews")
    )
}

pub(super) async fn serve(
    authenticator: &Authenticator,
    pipeline: &WritePipeline,
    context: &RequestContext,
    handler: &ResourceHandler,
    request: Request<Body>,
) -> HandlerResult {
    let info = &context.info;
    if info.verb != "create" {
        return Err(Status::method_not_supported(&info.group, &info.resource, &info.verb));
    }
    let bytes = request_body::read(request).await?;
    let (parameters, authorization) = (WriteParameters::parse(context)?, &pipeline.authorization);
    let review = decode::unstored(context, &bytes, (&info.group, &info.version, &handler.kind))?;
    let check = |review: &mut Value| match info.group.as_str() {
        "authorization.k8s.io" => access::check(&handler.kind, &info.namespace, review),
        _ => Ok(()),
    };
    let mut review = pipeline.admission.admit_unstored(context, Target::new(handler, context), &parameters, review, check).await?;
    let status = match info.resource.as_str() {
        "subjectaccessreviews" | "localsubjectaccessreviews" => access::subject(authorization, &review["spec"]).await?,
        "selfsubjectaccessreviews" => access::decide(authorization, &context.user, &review["spec"]).await?,
        "selfsubjectrulesreviews" => access::rules(authorization, context, &review["spec"])?,
        "tokenreviews" => identity::token(authenticator, &review["spec"]).await?,
        _ => {
            review = json!({"metadata": {"creationTimestamp": object_meta::now().rfc3339()}});
            identity::own(context)
        }
    };
    review["status"] = status;
    review["kind"] = handler.kind.as_str().into();
    review["apiVersion"] = handler.api_version().into();
    if let Some(metadata) = object_meta::metadata(&mut review).filter(|_| handler.namespaced) {
        metadata.insert("namespace".to_owned(), info.namespace.as_str().into());
    }
    respond::value(context, StatusCode::CREATED, &review)
}
