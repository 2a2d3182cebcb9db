//! `pods/binding` and the older `bindings`, with which the scheduler assigns a pod to a node.

use crate::codec::{decode, respond};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, Target};
use crate::http::HandlerResult;
use crate::object_meta;
use crate::rest::WritePipeline;
use crate::rest::options::WriteParameters;
use crate::rest::pipeline::checks::{check_namespace, precondition_failed};
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;
use tricorn_meta::{FieldError, FieldPath, Status, names};
use tricorn_registry::{Object, UpdateAction};

/// Binds the pod that the Binding names. `handler` is that of pods or of `bindings`.
pub(crate) async fn serve(pipeline: &WritePipeline, context: &RequestContext, handler: &ResourceHandler, bytes: &[u8]) -> HandlerResult {
    let parameters = WriteParameters::parse(context)?;
    let mut binding = decode::unstored(context, bytes, ("", "v1", "Binding"))?;
    let requested = Target::new(handler, context);
    check_namespace(requested, &binding)?;
    let name = object_meta::text(&binding, "name").to_owned();
    if requested.name.is_empty() {
        // In the older form the Binding is a new object, so its UID is not a precondition on the pod.
        object_meta::metadata(&mut binding).and_then(|metadata| metadata.shift_remove("uid"));
    }
    let requested = Target { name: if requested.name.is_empty() { &name } else { requested.name }, ..requested };
    let binding = &pipeline.admission.admit_unstored(context, requested, &parameters, binding, |binding| check(binding, requested)).await?;
    let (pods, node) = (pipeline.storage.core("pods")?, tricorn_meta::json::text(binding, "target.name"));
    let target = Target { handler: &pods, subresource: "binding", ..requested };
    let change = |old: Arc<Object>| async move { bound(target, &old, binding, node) };
    let options = context.write_options(parameters.dry_run);
    pipeline.storage.registry.guaranteed_update(&pods.stored, target.namespace, target.name, options, change).await?;
    respond::status(context, StatusCode::CREATED, &Status::success(None))
}

fn check(binding: &Value, target: Target<'_>) -> Result<(), Status> {
    if object_meta::text(binding, "name") != target.name {
        return Err(Status::bad_request("name in URL does not match name in Binding object"));
    }
    let kind = binding["target"]["kind"].as_str().unwrap_or_default();
    let node = binding["target"]["name"].as_str().unwrap_or_default();
    let mut errors = Vec::new();
    if !matches!(kind, "" | "Node") {
        errors.push(FieldError::not_supported(&FieldPath::new("target.kind"), kind, &["Node", "<empty>"]));
    }
    if node.is_empty() {
        errors.push(FieldError::required(&FieldPath::new("target.name"), ""));
    } else if errors.is_empty() {
        errors.extend(names::dns1123_subdomain(node).into_iter().map(|why| FieldError::invalid(&FieldPath::new("target.name"), node, why)));
    }
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid("", "Binding", target.name, errors)) }
}

/// The update that assigns the pod. It changes neither the generation nor field ownership.
fn bound(target: Target<'_>, old: &Object, binding: &Value, node: &str) -> Result<UpdateAction, Status> {
    let conflict = |why: String| Status::conflict("", "pods/binding", target.name, why);
    let version = old.revision().to_string();
    for (field, what, there) in [("uid", "UID", old.uid()), ("resourceVersion", "ResourceVersion", version.as_str())] {
        let wanted = object_meta::text(binding, field);
        if !wanted.is_empty() && wanted != there {
            return Err(precondition_failed(target, what, wanted, there));
        }
    }
    let mut new = Arc::unwrap_or_clone(old.parse_uncached());
    if object_meta::is_terminating(&new) {
        return Err(conflict(format!("pod {} is being deleted, cannot be assigned to a host", target.name)));
    }
    let assigned = new["spec"]["nodeName"].as_str().unwrap_or_default();
    if !assigned.is_empty() {
        return Err(conflict(format!("pod {} is already assigned to node {assigned:?}", target.name)));
    }
    if new["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty()) {
        return Err(conflict(format!("pod {} has non-empty .spec.schedulingGates", target.name)));
    }
    new["spec"]["nodeName"] = node.into();
    copy_annotations(&mut new, binding);
    scheduled(&mut new);
    Ok(UpdateAction::Put(new))
}

fn copy_annotations(new: &mut Value, binding: &Value) {
    for part in ["annotations", "labels"] {
        for (key, value) in binding["metadata"][part].as_object().into_iter().flatten() {
            new["metadata"][part][key.as_str()] = value.as_str().unwrap_or_default().into();
        }
    }
}

/// Sets `PodScheduled` to true and clears the nominated node.
fn scheduled(new: &mut Value) {
    object_meta::put_condition(new, json!({"type": "PodScheduled", "status": "True"}));
    if let Some(status) = new["status"].as_object_mut() {
        status.shift_remove("nominatedNodeName");
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::TestApi;
    use serde_json::json;

    #[tokio::test]
    async fn pods_are_bound_by_their_path_and_by_their_name() {
        let api = TestApi::start().await;
        let space = "/api/v1/namespaces/default";
        let zone = json!({"topology.kubernetes.io/zone": "z"});
        api.create("/api/v1/nodes", &json!({"metadata": {"name": "n", "labels": zone}})).await;
        for (name, path) in [("a", "pods/a/binding"), ("b", "bindings")] {
            api.create_pod(name, &json!({"phase": "Pending", "nominatedNodeName": "m"})).await;
            let binding = json!({"metadata": {"name": name}, "target": {"kind": "Node", "name": "n"}});
            let response = api.create(&format!("{space}/{path}"), &binding).await;
            assert_eq!((&response["kind"], &response["status"]), (&json!("Status"), &json!("Success")));
            let (_, pod) = api.get(&format!("{space}/pods/{name}"), "application/json").await;
            assert_eq!((&pod["spec"]["nodeName"], &pod["metadata"]["labels"]), (&json!("n"), &zone), "{path}");
            assert_eq!(pod["status"]["nominatedNodeName"], json!(null), "{path}");
        }
        api.stop().await;
    }

    #[tokio::test]
    async fn a_binding_names_a_node() {
        let api = TestApi::start().await;
        api.create_pod("a", &json!({"phase": "Pending"})).await;
        let kind = "target.kind: Unsupported value: \"x\": supported values: \"Node\", \"<empty>\"";
        let name = "target.name: Required value";
        for (target, why) in [
            (json!({"kind": "x", "name": "n"}), kind.to_owned()),
            (json!({"kind": "Node"}), name.to_owned()),
            (json!({"kind": "x"}), format!("[{kind}, {name}]")),
        ] {
            let binding = json!({"metadata": {"name": "a"}, "target": target});
            let (code, err) = api.post("/api/v1/namespaces/default/pods/a/binding", &binding).await;
            assert_eq!((code, &err["message"]), (422, &json!(format!("Binding \"a\" is invalid: {why}"))));
        }
        api.stop().await;
    }

    #[tokio::test]
    async fn a_binding_checks_name_namespace_uid_and_resource_version() {
        let api = TestApi::start().await;
        api.create("/api/v1/nodes", &json!({"metadata": {"name": "n"}})).await;
        api.create_pod("a", &json!({"phase": "Pending"})).await;
        let name = "name in URL does not match name in Binding object";
        let namespace = "the namespace of the provided object does not match the namespace sent on the request";
        let other_namespace = json!({"name": "a", "namespace": "other"});
        for (path, metadata, why) in [
            ("pods/a/binding", json!({"name": "b"}), name),
            ("pods/a/binding", json!({}), name),
            ("pods/a/binding", other_namespace.clone(), namespace),
            ("bindings", other_namespace, namespace),
        ] {
            let binding = json!({"metadata": metadata, "target": {"kind": "Node", "name": "n"}});
            let (code, err) = api.post(&format!("/api/v1/namespaces/default/{path}"), &binding).await;
            assert_eq!((code, err["message"].as_str()), (400, Some(why)), "{path}");
        }
        let (_, pod) = api.get("/api/v1/namespaces/default/pods/a", "application/json").await;
        for (field, what) in [("uid", "UID"), ("resourceVersion", "ResourceVersion")] {
            let binding = json!({"metadata": {"name": "a", (field): "1"}, "target": {"kind": "Node", "name": "n"}});
            let (code, err) = api.post("/api/v1/namespaces/default/pods/a/binding", &binding).await;
            let why = format!(
                "Operation cannot be fulfilled on pods \"a\": StorageError: invalid object, Code: 4, Key: /registry/pods/default/a, \
                 ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: {what} in precondition: 1, {what} in object meta: {}",
                pod["metadata"][field].as_str().unwrap_or_default()
            );
            assert_eq!((code, err["message"].as_str()), (409, Some(why.as_str())));
        }
        api.stop().await;
    }
}
