//! What hangs below an object: its status, its scale, its logs, and actions on it.

mod binding;
mod eviction;
mod kubelet;
mod proxy;
mod scale;
mod spdy;
mod token;
mod tunnel;
mod websocket;

use crate::Answer;
use crate::body;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::pipeline::Target;
use crate::respond;
use crate::server::Server;
use crate::stamp;
use crate::verbs;
use axum::body::Body;
use http::Request;
use serde_json::{Value, json};
use std::sync::Arc;
use tricorn_admission::Operation;
use tricorn_meta::Status;
use tricorn_meta::json::list;

/// Serves a subresource.
pub(crate) async fn serve(server: &Arc<Server>, context: &Context, endpoint: &Arc<Endpoint>, request: Request<Body>) -> Answer {
    let info = &context.info;
    let Some(below) = endpoint.resource.subresource(&info.subresource) else {
        // Of custom kinds the path is known, whatever follows the object's name.
        return Err(match endpoint.is_builtin() {
            true => Status::path_not_found(),
            false => Status::not_found(&endpoint.group, &endpoint.plural, &info.name),
        });
    };
    // A proxy passes on methods that are no verbs. The old paths of watches are for reading, whatever the method is, and lead to none.
    if (info.subresource != "proxy" || info.verb == "watch") && !below.verbs.contains(&info.verb) {
        return Err(match endpoint.is_builtin() {
            true => Status::method_not_allowed(),
            false => Status::method_not_supported(&endpoint.group, &endpoint.plural, &info.verb),
        });
    }
    if matches!(info.subresource.as_str(), "scale" | "binding" | "eviction" | "token") {
        respond::check_acceptable(context, endpoint)?;
    }
    match (endpoint.plural.as_str(), info.subresource.as_str(), info.verb.as_str()) {
        (_, "scale", _) => scale::serve(server, context, endpoint, request).await,
        ("pods", "binding", "create") => binding::serve(server, context, endpoint, &body::read(request).await?).await,
        ("pods", "eviction", "create") => eviction::serve(server, context, endpoint, &body::read(request).await?).await,
        ("serviceaccounts", "token", "create") => token::serve(server, context, endpoint, &body::read(request).await?).await,
        ("pods", "log", "get") => kubelet::log(server, context, endpoint, request).await,
        ("pods", "exec" | "attach" | "portforward", "get" | "create") => kubelet::stream(server, context, endpoint, request).await,
        ("nodes" | "pods" | "services", "proxy", _) => proxy::serve(server, context, endpoint, request).await,
        (_, "status" | "finalize" | "approval" | "ephemeralcontainers" | "resize", "get" | "update" | "patch") => {
            verbs::serve(server, context, endpoint, request).await
        }
        (_, subresource, verb) => Err(Status::method_not_supported(&endpoint.group, &format!("{}/{subresource}", endpoint.plural), verb)),
    }
}

/// What admission makes of a document that is posted below an object, and stored nowhere.
async fn admitted(server: &Server, context: &Context, target: Target<'_>, document: Value, dry_run: bool) -> Result<Value, Status> {
    let mut request = server.admission_request(context, target, Operation::Create, dry_run);
    request.object = Some(document);
    let objects = server.admission_objects();
    server.admission.mutate(&mut request, &objects).await?;
    server.admission.validate(&mut request, &objects).await?;
    Ok(request.object.unwrap_or_default())
}

/// Serves `bindings`, which does what pods/binding does.
pub(crate) async fn bind(server: &Server, context: &Context, request: Request<Body>) -> Answer {
    let pods = server.any_version("", "pods").ok_or_else(|| Status::internal("pods are not served"))?;
    binding::serve(server, context, &pods, &body::read(request).await?).await
}

/// What an update through a subresource of a pod's spec may change: everything else is as it was. `None`: the kind's own rules say.
pub(crate) fn confined(subresource: &str, new: &Value, old: &Value) -> Option<Value> {
    let (had, wanted) = (&old["spec"], &new["spec"]);
    let parts = match subresource {
        "ephemeralcontainers" => {
            vec![("ephemeralContainers", Some(wanted.get("ephemeralContainers").cloned().unwrap_or_else(|| json!([]))))]
        }
        "resize" => {
            let containers = |part| (part, resized(had, wanted, part));
            vec![("resources", wanted.get("resources").cloned()), containers("containers"), containers("initContainers")]
        }
        _ => return None,
    };
    let mut result = old.clone();
    if let Some(spec) = result["spec"].as_object_mut() {
        parts.into_iter().for_each(|(name, part)| stamp::put_field(spec, name, part));
    }
    if let Some(managed) = new["metadata"].get("managedFields") {
        result["metadata"]["managedFields"] = managed.clone();
    }
    Some(result)
}

/// The containers that a pod has, with the resources and resize policies of those that are wanted. Where these are others, or in another order, they are
/// taken as they are: the rules for a resize refuse them.
fn resized(old: &Value, new: &Value, part: &str) -> Option<Value> {
    let (has, wanted) = (list(old, part), list(new, part));
    if has.len() != wanted.len() || has.iter().zip(wanted).any(|(one, other)| one["name"] != other["name"]) {
        return new.get(part).cloned();
    }
    let containers = has.iter().zip(wanted).map(|(one, other)| {
        let mut container = one.clone();
        if let Some(fields) = container.as_object_mut() {
            for field in ["resources", "resizePolicy"] {
                stamp::put_field(fields, field, other.get(field).cloned());
            }
        }
        container
    });
    (!has.is_empty()).then(|| containers.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[test]
    fn a_resize_takes_over_resources_and_resize_policies() {
        let pod = |spec: Value| json!({"metadata": {"name": "p"}, "spec": spec});
        let containers = json!([{"name": "a", "image": "i", "resources": {}}, {"name": "b"}]);
        let old = pod(json!({"nodeName": "n", "resources": {"limits": {"cpu": "1"}}, "containers": containers}));
        // What is wanted, and what is made of it.
        for (wanted, expected) in [
            (
                json!({"resources": {"claims": []}, "containers": [{"name": "a", "image": "j", "resources": {"limits": {}}}, {"name": "b", "resizePolicy": []}]}),
                json!({"nodeName": "n", "resources": {"claims": []}, "containers": [{"name": "a", "image": "i", "resources": {"limits": {}}}, {"name": "b", "resizePolicy": []}]}),
            ),
            (
                json!({"containers": [{"name": "b"}, {"name": "a"}], "initContainers": [{"name": "c"}]}),
                json!({"nodeName": "n", "containers": [{"name": "b"}, {"name": "a"}], "initContainers": [{"name": "c"}]}),
            ),
            (json!({}), json!({"nodeName": "n"})),
        ] {
            assert_eq!(confined("resize", &pod(wanted), &old), Some(pod(expected)));
        }
    }

    #[tokio::test]
    async fn who_may_only_read_runs_no_commands() {
        let world = World::start().await;
        world.create_pod("a", &json!({})).await;
        // The pod has no node to go to.
        for (verbs, code) in [(vec!["get"], 403), (vec!["get", "create"], 400)] {
            let below = ["pods/exec", "pods/attach", "pods/portforward"];
            world.allow_eve(&json!([{"apiGroups": [""], "resources": below, "verbs": verbs}]));
            for resource in below {
                let path = resource.replace("pods", "/api/v1/namespaces/default/pods/a");
                assert_eq!(world.eve(Request::get(&path), Body::empty()).await.status().as_u16(), code, "{path} by who may {verbs:?}");
            }
        }
        world.stop().await;
    }

    #[tokio::test]
    async fn what_a_pod_asks_for_as_a_whole_can_be_resized() {
        let world = World::start().await;
        let space = "/api/v1/namespaces/default";
        world.create(&format!("{space}/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await;
        let resources = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2", "memory": "1Gi"}});
        let spec = json!({"resources": resources, "containers": [{"name": "c", "image": "i"}]});
        world.create(&format!("{space}/pods"), &json!({"metadata": {"name": "a"}, "spec": spec})).await;
        let path = format!("{space}/pods/a/resize");
        let (code, pod) = world.patch(&path, &json!({"spec": {"hostname": "h", "resources": {"limits": {"cpu": "4"}}}})).await;
        assert_eq!((code, &pod["spec"]["hostname"], &pod["metadata"]["generation"]), (200, &Value::Null, &json!(2)), "{pod}");
        assert_eq!(pod["spec"]["resources"], json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "4", "memory": "1Gi"}}));
        let (code, refusal) = world.patch(&path, &json!({"spec": {"resources": null}})).await;
        assert_eq!(code, 422, "{refusal}");
        world.stop().await;
    }
}
