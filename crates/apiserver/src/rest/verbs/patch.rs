//! The `patch` verb: JSON patch, merge patch, strategic merge patch and server-side apply.

use super::respond_with;
use crate::codec::decode::{self, Document};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, Target};
use crate::http::{HandlerResult, request_body};
use crate::object_meta;
use crate::rest::options::{FieldValidation, WriteParameters};
use crate::rest::pipeline::checks::{check_named, check_versioned, complete_from_url};
use crate::rest::pipeline::field_validation::{read, report_field_errors, unknown_field, unmarshal_errors};
use crate::rest::pipeline::{ManagedFields, Write, WritePipeline};
use http::StatusCode;
use serde_json::Value;
use std::sync::Arc;
use tricorn_meta::json::format_like_go;
use tricorn_meta::{FieldError, FieldPath, GroupVersionKind, Status};
use tricorn_patch::{json_patch, merge_patch, strategic_merge};
use tricorn_schema::{SchemaNode, TypeMismatch};

/// The media types that a patch may have.
const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
const APPLY_PATCH: &str = "application/apply-patch+yaml";
const APPLY_CBOR_PATCH: &str = "application/apply-patch+cbor";

/// A parsed patch.
pub(crate) enum Patch {
    Json(Value),
    Merge(Value),
    Strategic(Value),
    Apply(Value),
}

impl Patch {
    /// Parses a body, and returns the patch with its field errors. Only built-in kinds support strategic merge.
    pub(crate) fn parse(
        context: &RequestContext,
        handler: &ResourceHandler,
        parameters: &WriteParameters,
        bytes: &[u8],
    ) -> Result<(Self, Vec<String>), Status> {
        let (document, variant): (_, fn(Value) -> Self) = match request_body::content_type(&context.headers) {
            JSON_PATCH => (decode::from_json(bytes), Self::Json),
            MERGE_PATCH => (decode::from_json(bytes), Self::Merge),
            STRATEGIC_PATCH if handler.is_builtin() => (decode::from_json(bytes), Self::Strategic),
            APPLY_PATCH => (decode::from_yaml(bytes), Self::Apply),
            APPLY_CBOR_PATCH => (decode::from_cbor(bytes), Self::Apply),
            _ => {
                let all = [JSON_PATCH, MERGE_PATCH, STRATEGIC_PATCH, APPLY_PATCH, APPLY_CBOR_PATCH];
                let known: Vec<&str> = all.into_iter().filter(|media| handler.is_builtin() || *media != STRATEGIC_PATCH).collect();
                return Err(Status::unsupported_media_type(&known));
            }
        };
        let unreadable = |err: Status| Status::bad_request(format!("error decoding patch: {}", err.message()));
        let Document { value, duplicates } = document.map_err(unreadable)?;
        context.with_audit(|record| record.set_request_body(&value));
        let mut patch = variant(value);
        // Upstream merges without types, so `2.0` is accepted as an integer.
        if let Self::Strategic(value) = &mut patch {
            tricorn_schema::normalize_custom(value);
        }
        patch.check(context, parameters)?;
        let field_errors = match &patch {
            Self::Json(steps) => {
                unknown_operation_fields(steps).chain(duplicates.field_errors()).map(|message| format!("json patch {message}")).collect()
            }
            Self::Merge(_) | Self::Strategic(_) => duplicates.field_errors().collect(),
            Self::Apply(_) if parameters.field_validation == FieldValidation::Strict && !duplicates.lines.is_empty() => {
                let why = unmarshal_errors(&duplicates.lines);
                return Err(Status::bad_request(format!("error strict decoding patch: error converting YAML to JSON: {why}")));
            }
            Self::Apply(_) => duplicates.lines,
        };
        Ok((patch, field_errors))
    }

    /// Rejects options and content that this type of patch does not allow.
    fn check(&self, context: &RequestContext, parameters: &WriteParameters) -> Result<(), Status> {
        let invalid = |error| Err(Status::invalid("meta.k8s.io", "PatchOptions", "", vec![error]));
        match self {
            Self::Apply(_) if !parameters.named_manager => {
                invalid(FieldError::required(&FieldPath::new("fieldManager"), "is required for apply patch"))
            }
            Self::Apply(applied) => {
                let fields = applied["metadata"].get("managedFields").and_then(Value::as_array);
                if fields.is_some_and(|fields| !fields.is_empty()) {
                    return Err(Status::bad_request("metadata.managedFields must be nil"));
                }
                Ok(())
            }
            _ if parameters.force || context.query.get("force").is_some() => {
                invalid(FieldError::forbidden(&FieldPath::new("force"), "may not be specified for non-apply patch"))
            }
            _ => Ok(()),
        }
    }

    /// The error for a patch whose result cannot be decoded. As upstream, it quotes a strategic patch itself, and the patched object for
    /// the other types.
    pub(crate) fn refused(&self, node: SchemaNode<'_>, mut before: Value, wrong: Option<TypeMismatch>, mut why: String) -> Status {
        let served_form = match self {
            Self::Strategic(patch) => {
                why = wrong.map_or(why, |wrong| wrong.conversion);
                format_like_go(patch)
            }
            _ => match self.change(node, &mut before) {
                Ok(()) => before.to_string(),
                Err(err) => return err,
            },
        };
        Status::invalid("", "", "", vec![FieldError::invalid(&FieldPath::new("patch"), served_form, why)])
    }

    /// Applies the patch to an object with the schema `node`. Server-side apply also needs field ownership and is not handled here.
    pub(crate) fn change(&self, node: SchemaNode<'_>, value: &mut Value) -> Result<(), Status> {
        match self {
            // Go serializes an empty patch as null.
            Self::Json(Value::Null) | Self::Strategic(Value::Null) => Ok(()),
            Self::Json(patch) => json_patch(value, patch),
            Self::Merge(patch) => merge_patch(value, patch),
            Self::Strategic(patch) => strategic_merge(node, value, patch),
            Self::Apply(_) => Err(Status::internal("an apply patch cannot be applied without field ownership")),
        }
    }
}

/// Field errors for unknown keys in the operations of a JSON patch.
fn unknown_operation_fields(steps: &Value) -> impl Iterator<Item = String> {
    const KNOWN: [&str; 4] = ["op", "path", "from", "value"];
    steps.as_array().into_iter().flatten().enumerate().flat_map(|(number, step)| {
        let fields = step.as_object().into_iter().flat_map(|fields| fields.keys());
        fields.filter(|name| !KNOWN.contains(&name.as_str())).map(move |name| unknown_field(&format!("[{number}].{name}")))
    })
}

pub(crate) async fn serve(pipeline: &WritePipeline, context: &RequestContext, handler: &ResourceHandler, bytes: &[u8]) -> HandlerResult {
    let parameters = WriteParameters::parse(context)?;
    let target = Target::new(handler, context);
    let (patch, field_errors) = Patch::parse(context, handler, &parameters, bytes)?;
    match patch {
        Patch::Apply(applied) => {
            report_field_errors(context, &parameters, &handler.kind, &handler.version, field_errors)?;
            serve_apply(pipeline, context, target, applied, &parameters).await
        }
        patch => {
            let (patch, parameters, field_errors) = (&patch, &parameters, &field_errors);
            let make = |old: Arc<Value>| async move {
                let mut new = handler.internal_to_served(&old);
                patch.change(handler.node(), &mut new)?;
                check_named(target, &new)?;
                complete_from_url(target, &mut new)?;
                let wrong = read(context, handler, parameters, &mut new, field_errors).err();
                if let Some(why) = wrong {
                    return Err(patch.refused(handler.node(), handler.internal_to_served(&old), handler.mismatch(&new), why));
                }
                check_versioned(target, &new)?;
                Ok(Some(handler.served_to_internal(new)))
            };
            let object = pipeline.update_object(Write::new(context, target, parameters), make).await?;
            respond_with(context, handler, StatusCode::OK, object).await
        }
    }
}

async fn serve_apply(
    pipeline: &WritePipeline,
    context: &RequestContext,
    target: Target<'_>,
    mut applied: Value,
    parameters: &WriteParameters,
) -> HandlerResult {
    let handler = target.handler;
    let named = check_named(target, &applied);
    let sent = GroupVersionKind::of(&applied);
    if sent != handler.gvk() {
        return Err(Status::bad_request(format!("invalid object type: {sent}")));
    }
    // Nothing is pruned: unknown fields make an apply fail.
    complete_from_url(target, &mut applied)?;
    let applied = &applied;
    let make = |old: Arc<Value>| async move {
        let served_form = handler.internal_to_served(&old);
        let new = pipeline.applied(target, Some(&served_form), applied, parameters).await?;
        Ok(Some(handler.served_to_internal(new)))
    };
    let write = Write { managed_fields: ManagedFields::Recorded, ..Write::new(context, target, parameters) };
    // A webhook's denial may have the reason NotFound too.
    let is_missing = |err: &Status| *err == Status::not_found(&handler.stored.group, &handler.stored.plural, target.name);
    // Two attempts, since another client may create the object between the 404 and our create.
    for _ in 0..2 {
        match pipeline.update_object(write, make).await {
            Err(err) if is_missing(&err) && target.subresource.is_empty() => {}
            updated => return respond_with(context, handler, StatusCode::OK, updated?).await,
        }
        let uid = object_meta::text(applied, "uid");
        if !uid.is_empty() {
            return Err(Status::conflict(
                &handler.group,
                &handler.plural,
                target.name,
                format_args!("uid mismatch: the provided object specified uid {uid}, and no existing object was found"),
            ));
        }
        // An update can take the name from the URL, but a create needs it in the object.
        named.clone()?;
        pipeline.authorization.authorize_create(context).await?;
        let value = handler.served_to_internal(pipeline.applied(target, None, applied, parameters).await?);
        match pipeline.create_object(write, object_meta::unversioned(value)).await {
            Err(err) if err.is_already_exists() => {}
            created => return respond_with(context, handler, StatusCode::CREATED, created?).await,
        }
    }
    Err(Status::conflict(
        &handler.group,
        &handler.plural,
        target.name,
        "the object is being created and deleted concurrently; please try again",
    ))
}

#[cfg(test)]
mod tests {
    use super::APPLY_PATCH;
    use crate::testing::{MockWebhook, TestApi};
    use axum::body::Body;
    use http::{Method, Response};
    use serde_json::{Value, json};

    #[tokio::test]
    async fn a_denial_with_404_does_not_turn_an_apply_into_a_create() {
        let api = TestApi::start().await;
        let webhook = MockWebhook::start(|review: Value| async move {
            let status = json!({"code": 404, "reason": "NotFound", "message": "no such team"});
            let response = json!({"uid": review["request"]["uid"], "allowed": false, "status": status});
            let answer = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
            Response::new(Body::from(answer.to_string()))
        })
        .await;
        let rule = json!({"operations": ["UPDATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
        let teams = json!({
            "name": "teams.example.org", "clientConfig": webhook.client_config(), "rules": [rule],
            "admissionReviewVersions": ["v1"], "sideEffects": "None",
        });
        let configuration = json!({"metadata": {"name": "a"}, "webhooks": [teams]});
        api.create("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", &configuration).await;

        let path = "/api/v1/namespaces/default/configmaps/a?fieldManager=test";
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
        assert_eq!(api.send_json(Method::PATCH, path, "", Some((APPLY_PATCH, &map))).await.0, 201);
        let (code, denial) = api.send_json(Method::PATCH, path, "", Some((APPLY_PATCH, &map))).await;
        assert_eq!(code, 404, "{denial}");
        assert_eq!(denial["message"], "admission webhook \"teams.example.org\" denied the request: no such team");
        api.stop().await;
    }
}
