//! The plugins that compare the resize of a bound pod with its Node.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::json::{get, list, text};
use tricorn_meta::{Quantity, Status, StatusCause};
use tricorn_schema::usage::{ResourceList, parse_resource_list, pod_total};

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

/// Refuses a kind of resize that the pod's kubelet does not declare in `status.declaredFeatures`.
pub struct NodeDeclaredFeatureValidator;

/// Refuses a resize that could never fit the pod's Node.
pub struct PodResizeValidator;

/// Resources change only through this subresource.
fn is_resize(request: &AdmissionAttributes<'_>) -> bool {
    request.operation == Operation::Update && request.is("", "pods", "resize")
}

/// The pod's Node; `None` if the pod has none, or the request changes nothing.
async fn node(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<Option<Arc<Value>>, Status> {
    let name = text(request.new_object(), "spec.nodeName");
    if name.is_empty() || request.old_object()["spec"] == request.new_object()["spec"] {
        return Ok(None);
    }
    cluster.get("", "nodes", "", name).await?.map(Some).ok_or_else(|| request.forbidden(format!("node {name:?} not found")))
}

fn required_features(old: &Value, new: &Value) -> Vec<&'static str> {
    let amounts = |of: &Value| ["resources.requests", "resources.limits"].map(|path| parse_resource_list(get(of, path)));
    let mut init_containers = list(old, "spec.initContainers").iter().zip(list(new, "spec.initContainers"));
    let resizes_init = init_containers.any(|(old, new)| text(old, "restartPolicy") != "Always" && amounts(old) != amounts(new));
    let resizes_pod = amounts(&old["spec"]) != amounts(&new["spec"]);
    let features = [(resizes_pod, "InPlacePodLevelResourcesVerticalScaling"), (resizes_init, "InPlacePodVerticalScalingInitContainers")];
    features.into_iter().filter_map(|(is_required, name)| is_required.then_some(name)).collect()
}

#[async_trait]
impl Plugin for NodeDeclaredFeatureValidator {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatureValidator"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        is_resize(request)
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let mut missing = required_features(request.old_object(), request.new_object());
        if missing.is_empty() {
            return Ok(());
        }
        let Some(node) = node(request, cluster).await? else { return Ok(()) };
        missing.retain(|feature| !list(&node, "status.declaredFeatures").iter().any(|declared| declared == feature));
        if missing.is_empty() {
            return Ok(());
        }
        let (features, name) = (missing.join(", "), text(&node, "metadata.name"));
        Err(request.forbidden(format!("pod update requires features {features} which are not available on node {name:?}")))
    }
}

/// Clients such as the Vertical Pod Autoscaler tell the rejections apart by their cause.
fn forbidden_with_cause(request: &AdmissionAttributes<'_>, cause: &str, why: String) -> Status {
    let status = request.forbidden(why);
    let mut details = status.details().cloned().unwrap_or_default();
    details.causes.push(StatusCause { reason: cause.into(), message: String::new(), field: String::new() });
    Status::custom(status.code(), status.reason(), status.message(), Some(details))
}

#[async_trait]
impl Plugin for PodResizeValidator {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        is_resize(request)
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let Some(node) = node(request, cluster).await? else { return Ok(()) };
        if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"].as_str().filter(|os| *os != "linux") {
            let why = format!("pod resize is only supported on linux nodes, node {:?} is {os:?}", text(&node, "metadata.name"));
            return Err(forbidden_with_cause(request, "UnsupportedPlatform", why));
        }
        let lists = [pod_total(request.new_object(), "requests"), parse_resource_list(get(&node, "status.allocatable"))];
        let exceeded = |name: &str, unit: fn(Quantity) -> i64| {
            let [requested, allocatable] = lists.each_ref().map(|list: &ResourceList| list.get(name).copied().map_or(0, unit));
            (requested > allocatable).then(|| format!("{name}, requested: {requested}, allocatable: {allocatable}"))
        };
        let exceeded: Vec<_> =
            [exceeded("cpu", Quantity::milli_value), exceeded("memory", Quantity::value)].into_iter().flatten().collect();
        if exceeded.is_empty() {
            return Ok(());
        }
        let why = format!("node didn't have enough allocatable resources: {}", exceeded.join("; "));
        Err(forbidden_with_cause(request, "NodeCapacity", why))
    }
}
