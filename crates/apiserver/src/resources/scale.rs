//! The `scale` subresource of built-in and custom resources.

use crate::blocking;
use crate::codec::decode::{Document, cannot_be_handled};
use crate::codec::{decode, respond};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, ScalePaths, Target};
use crate::http::{HandlerResult, request_body};
use crate::object_meta;
use crate::rest::options::WriteParameters;
use crate::rest::pipeline::checks::{check_named, check_namespace};
use crate::rest::pipeline::field_validation::{apply_field_validation, report_field_errors, unknown_field};
use crate::rest::pipeline::{ManagedFields, Write};
use crate::rest::verbs::Patch;
use crate::rest::{Admission, WritePipeline, complete_unstored};
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::{Map, Value, json};
use std::sync::Arc;
use tricorn_meta::{GroupVersionKind, Status};
use tricorn_patch::{FieldSet, WriteContext, apply, from_scale, to_scale, track_update};
use tricorn_schema::{SchemaNode, definition_name, definitions, find_type_mismatch, kinds, prune};

pub(crate) async fn serve(
    pipeline: &WritePipeline,
    context: &RequestContext,
    handler: &Arc<ResourceHandler>,
    request: Request<Body>,
) -> HandlerResult {
    let paths = handler.scale_paths().ok_or_else(Status::path_not_found)?;
    let target = Target::new(handler, context);
    match context.info.verb.as_str() {
        "get" => {
            let object = pipeline.storage.registry.read(&handler.stored, target.namespace, target.name).await?;
            respond::unstored(context, handler, StatusCode::OK, &scale(&paths, &*handler.stored_to_internal(&object).await?))
        }
        "update" | "patch" => {
            let bytes = request_body::read(request).await?;
            blocking::poll_if_large(bytes.len(), write(pipeline, context, target, &paths, &bytes)).await
        }
        verb => Err(Status::method_not_supported(&handler.group, &format!("{}/scale", handler.plural), verb)),
    }
}

/// The body of a write to a Scale.
enum ScaleUpdate {
    Whole(Document),
    /// With the field errors of the patch document.
    Patch(Patch, Vec<String>),
}

async fn write(pipeline: &WritePipeline, context: &RequestContext, target: Target<'_>, paths: &ScalePaths, bytes: &[u8]) -> HandlerResult {
    let parameters = WriteParameters::parse(context)?;
    let sent = if context.info.verb == "update" {
        ScaleUpdate::Whole(decode::document(context, bytes)?)
    } else {
        let (patch, mut field_errors) = Patch::parse(context, target.handler, &parameters, bytes)?;
        if matches!(patch, Patch::Apply(_)) {
            report_field_errors(context, &parameters, "Scale", "v1", std::mem::take(&mut field_errors))?;
        }
        ScaleUpdate::Patch(patch, field_errors)
    };
    let (parameters, sent) = (&parameters, &sent);
    let make = |old: Arc<Value>| async move {
        let mut new = Value::clone(&old);
        let mut before = scale(paths, &new);
        let path = |api_version: &str| target.handler.replicas_path(api_version);
        let managed = old["metadata"].get("managedFields");
        before["metadata"]["managedFields"] = to_scale(managed, path)?.into();
        let after = updated_scale(context, target, parameters, &before, sent)?;
        let mut request = Admission::write_request(context, target, parameters, Some(Arc::new(before)), after);
        complete_unstored(&mut request);
        pipeline.admission.mutate(context, target.handler, &mut request).await?;
        let after = request.object.unwrap_or_default();
        apply_to(target, paths, &mut new, &after)?;
        let managed = from_scale(managed, after["metadata"].get("managedFields"), path, &target.handler.api_version())?;
        if let Some(metadata) = object_meta::metadata(&mut new) {
            for field in ["resourceVersion", "uid"] {
                object_meta::put_field(metadata, field, after["metadata"].get(field).cloned());
            }
            object_meta::put_field(metadata, "managedFields", (!managed.is_empty()).then(|| managed.into()));
        }
        Ok(Some(new))
    };
    // Except for admission, scaling is an ordinary update of the object's spec.
    let plain = Target { subresource: "", ..target };
    let scale_of = |object: &Value| scale(paths, object);
    let write = Write { managed_fields: ManagedFields::Recorded, to_scale: Some(&scale_of), ..Write::new(context, plain, parameters) };
    let object = pipeline.update_object(write, make).await?;
    respond::unstored(context, target.handler, StatusCode::OK, &scale(paths, &*target.handler.stored_to_internal(&object).await?))
}

/// The Scale after the update or patch, with its `managedFields`.
fn updated_scale(
    context: &RequestContext,
    target: Target<'_>,
    parameters: &WriteParameters,
    before: &Value,
    sent: &ScaleUpdate,
) -> Result<Value, Status> {
    let node = scale_node()?;
    let nothing_reset = FieldSet::default();
    let time = object_meta::now().rfc3339();
    let writer = WriteContext {
        manager: &parameters.field_manager,
        api_version: "autoscaling/v1",
        time: &time,
        subresource: target.subresource,
        builtin: true,
        reset: &nothing_reset,
    };
    let mut after = match sent {
        ScaleUpdate::Whole(Document { value, duplicates }) => {
            let mut after = value.clone();
            check_target(target, &after)?;
            let read = read(context, parameters, node, &mut after, &duplicates.lines, duplicates.field_errors());
            read.map_err(|why| cannot_be_handled("Scale", "v1", &why))?;
            after
        }
        ScaleUpdate::Patch(Patch::Apply(applied), _) => {
            check_kind_and_location(target, applied)?;
            return apply(node, Some(before), applied, &writer, parameters.force);
        }
        ScaleUpdate::Patch(patch, field_errors) => {
            let mut after = before.clone();
            patch.change(node, &mut after)?;
            check_target(target, &after)?;
            if let Err(why) = read(context, parameters, node, &mut after, &[], field_errors.iter().cloned()) {
                return Err(patch.refused(node, before.clone(), find_type_mismatch(node, &after), why));
            }
            after
        }
    };
    track_update(node, Some(before), &mut after, &writer);
    Ok(after)
}

fn scale_node() -> Result<SchemaNode<'static>, Status> {
    definitions().node(&definition_name("autoscaling", "v1", "Scale")).ok_or_else(|| Status::internal("the Scale schema is missing"))
}

/// Checks that a complete document is the Scale of the object in the URL.
fn check_target(target: Target<'_>, scale: &Value) -> Result<(), Status> {
    check_named(target, scale)?;
    check_kind_and_location(target, scale)
}

/// Like [`check_target`], but the name may be missing.
fn check_kind_and_location(target: Target<'_>, scale: &Value) -> Result<(), Status> {
    let sent = GroupVersionKind::of(scale);
    if !sent.kind.is_empty() && (sent.kind != "Scale" || sent.api_version() != "autoscaling/v1") {
        return Err(Status::bad_request(format!("{} of {:?} is no Scale of \"autoscaling/v1\"", sent.kind, sent.api_version())));
    }
    let name = object_meta::text(scale, "name");
    if !name.is_empty() && name != target.name {
        let message = format!("the name of the object ({name}) does not match the name on the URL ({})", target.name);
        return Err(Status::bad_request(message));
    }
    check_namespace(target, scale)
}

/// Prunes and type-checks a Scale, and reports its field errors along with `lines` and `field_errors`. An error is the bare reason.
fn read(
    context: &RequestContext,
    parameters: &WriteParameters,
    node: SchemaNode<'_>,
    scale: &mut Value,
    lines: &[String],
    field_errors: impl Iterator<Item = String>,
) -> Result<(), String> {
    let unknown = prune(node, scale);
    if let Some(wrong) = find_type_mismatch(node, scale) {
        return Err(wrong.reason);
    }
    apply_field_validation(context, parameters, lines, field_errors.chain(unknown.iter().map(|path| unknown_field(path))).collect())
}

fn apply_to(target: Target<'_>, paths: &ScalePaths, new: &mut Value, after: &Value) -> Result<(), Status> {
    let replicas = after["spec"]["replicas"].as_i64().unwrap_or(0);
    // For a custom resource, the object's own validation checks the replicas.
    let errors = if target.handler.is_builtin() { kinds::validate_scale(after) } else { Vec::new() };
    if !errors.is_empty() {
        return Err(Status::invalid("autoscaling", "Scale", target.name, errors));
    }
    set(new, &paths.spec_replicas, replicas.into());
    Ok(())
}

/// Sets the value at a path of plain fields.
fn set(value: &mut Value, path: &[String], to: Value) {
    let mut at = value;
    for field in path {
        if !at.is_object() {
            *at = Value::Object(Map::new());
        }
        at = &mut at[field.as_str()];
    }
    *at = to;
}

fn get<'a>(value: &'a Value, path: &[String]) -> Option<&'a Value> {
    path.iter().try_fold(value, |at, field| at.get(field.as_str()))
}

fn scale(paths: &ScalePaths, object: &Value) -> Value {
    let mut metadata = Map::new();
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object["metadata"].get(field) {
            metadata.insert(field.to_owned(), value.clone());
        }
    }
    let number = |path: &[String]| get(object, path).and_then(Value::as_i64).unwrap_or(0);
    let mut scale = json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata,
        "spec": {"replicas": number(&paths.spec_replicas)},
        "status": {"replicas": number(&paths.status_replicas)},
    });
    let selector = paths.selector.as_ref().and_then(|path| get(object, path)).map(selector_text).unwrap_or_default();
    if !selector.is_empty() {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

/// Formats a selector, which may be a LabelSelector, a map of labels or already a string.
fn selector_text(selector: &Value) -> String {
    if let Some(text) = selector.as_str() {
        return text.to_owned();
    }
    let labels = selector.get("matchLabels").or((selector.get("matchExpressions").is_none()).then_some(selector));
    let mut parts: Vec<String> = labels
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    parts.sort();
    for expression in selector["matchExpressions"].as_array().into_iter().flatten() {
        let key = expression["key"].as_str().unwrap_or_default();
        let values: Vec<_> = expression["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let values = values.join(",");
        parts.push(match expression["operator"].as_str() {
            Some("In") => format!("{key} in ({values})"),
            Some("NotIn") => format!("{key} notin ({values})"),
            Some("DoesNotExist") => format!("!{key}"),
            _ => key.to_owned(),
        });
    }
    parts.join(",")
}

#[cfg(test)]
mod tests {
    use crate::testing::TestApi;
    use serde_json::json;

    const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

    #[tokio::test(flavor = "multi_thread")]
    async fn a_scale_gets_field_validation_like_any_object() {
        let api = TestApi::start().await;
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
        api.create(DEPLOYMENTS, &json!({"metadata": {"name": "d"}, "spec": spec})).await;
        let one = format!("{DEPLOYMENTS}/d/scale?fieldValidation=Strict");
        let strange = json!({"metadata": {"name": "d"}, "spec": {"replicas": 1, "strange": 1}});
        let wrong = json!({"metadata": {"name": "d"}, "spec": {"replicas": "many"}});
        let unknown_error = "strict decoding error: unknown field \"spec.strange\"";
        let type_error = "json: cannot unmarshal string into Go struct field ScaleSpec.spec.replicas of type int32";
        for (document, words) in [(&strange, unknown_error), (&wrong, type_error)] {
            for ((code, err), expected) in [(api.patch(&one, document).await, 422), (api.put(&one, document).await, 400)] {
                assert!(code == expected && err["message"].as_str().is_some_and(|text| text.ends_with(words)), "{code} {err}");
            }
        }
        api.stop().await;
    }
}
