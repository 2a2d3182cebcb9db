//! The LimitRanger plugin.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::{Map, Value};
use tricorn_meta::Status;
use tricorn_meta::field::{aggregate, truncate_to_bytes};
use tricorn_schema::usage::{ResourceList, parse_resource_list, pod_total};

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// The limit for a pod's containers times the per-container amounts in its namespace's LimitRanges. The work is this product, and two small
/// objects can have thousands of each.
const MAX_CONTAINER_AMOUNTS: usize = 100_000;

/// Gives containers their namespace's default requests and limits, and enforces the bounds of its LimitRanges on pods and claims.
pub struct LimitRanger;

fn is_pod(request: &AdmissionAttributes<'_>) -> bool {
    request.is("", "pods", "")
}

fn is_claim(request: &AdmissionAttributes<'_>) -> bool {
    request.is("", "persistentvolumeclaims", "")
}

fn items(range: &Value) -> impl Iterator<Item = &Value> {
    range.pointer("/spec/limits").and_then(Value::as_array).into_iter().flatten()
}

fn kind(item: &Value) -> &str {
    item.get("type").and_then(Value::as_str).unwrap_or_default()
}

#[async_trait]
impl Plugin for LimitRanger {
    fn name(&self) -> &'static str {
        "LimitRanger"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.operation == Operation::Create && is_pod(request)
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        match request.operation {
            Operation::Create => is_pod(request) || is_claim(request),
            // A claim that is being deleted must be able to lose its finalizers, even if it violates the current limits.
            Operation::Update => {
                is_claim(request) && request.old_object().pointer("/metadata/deletionTimestamp").is_none()
                    || request.is("", "pods", "resize")
            }
            _ => false,
        }
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let mut notes = Vec::new();
        for range in ranges(request, cluster).await? {
            let Some(pod) = request.object.as_mut() else { return Ok(()) };
            apply_defaults(pod, &range, &mut notes);
        }
        if let (false, Some(pod)) = (notes.is_empty(), request.object.as_mut())
            && let Some(annotations) = tricorn_meta::json::ensure_object(pod, "metadata.annotations")
        {
            annotations.insert(ANNOTATION.into(), format!("LimitRanger plugin set: {}", notes.join("; ")).into());
        }
        Ok(())
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        for range in ranges(request, cluster).await? {
            let mut errors = Vec::new();
            for item in items(&range) {
                match (kind(item), !is_claim(request)) {
                    ("Container", true) => {
                        containers(request.new_object()).for_each(|(_, c)| check(item, &requests(c), &limits(c), &mut errors))
                    }
                    ("Pod", true) => {
                        check(item, &pod_total(request.new_object(), "requests"), &pod_total(request.new_object(), "limits"), &mut errors)
                    }
                    ("PersistentVolumeClaim", false) => check_claim(item, request.new_object(), &mut errors),
                    _ => {}
                }
            }
            if !errors.is_empty() {
                return Err(request.forbidden(aggregate(&errors)));
            }
        }
        Ok(())
    }
}

/// The LimitRanges that apply to a request.
async fn ranges(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<Vec<Arc<Value>>, Status> {
    let ranges = cluster.list("", "limitranges", request.namespace).await?.items;
    let of_containers = ranges.iter().flat_map(|range| items(range)).filter(|item| kind(item) == "Container");
    let each: usize = of_containers.filter_map(Value::as_object).flat_map(Map::values).filter_map(Value::as_object).map(Map::len).sum();
    let count = containers(request.new_object()).count();
    if each * count > MAX_CONTAINER_AMOUNTS {
        let why =
            format!("{count} containers times {each} amounts in the LimitRanges of the namespace are more than {MAX_CONTAINER_AMOUNTS}");
        return Err(request.forbidden(format!("{why}: use fewer of either")));
    }
    Ok(ranges)
}

/// The regular and init containers, each with its type as worded in messages. Ephemeral containers have no resources.
fn containers(pod: &Value) -> impl Iterator<Item = (&'static str, &Value)> {
    [("container", "/spec/containers"), ("init container", "/spec/initContainers")].into_iter().flat_map(move |(container_type, path)| {
        pod.pointer(path).and_then(Value::as_array).into_iter().flatten().map(move |c| (container_type, c))
    })
}

fn requests(container: &Value) -> ResourceList {
    parse_resource_list(container.pointer("/resources/requests"))
}

fn limits(container: &Value) -> ResourceList {
    parse_resource_list(container.pointer("/resources/limits"))
}

/// The default requests and limits of a LimitRange item. Missing ones are derived from its other fields, as in the defaulting of a LimitRange.
fn defaults(item: &Value) -> (Map<String, Value>, Map<String, Value>) {
    let get = |key: &str| item.get(key).and_then(Value::as_object).cloned().unwrap_or_default();
    let fill = |into: &mut Map<String, Value>, from: &Map<String, Value>| {
        for (name, amount) in from {
            into.entry(name.as_str()).or_insert_with(|| amount.clone());
        }
    };
    let mut limits = get("default");
    fill(&mut limits, &get("max"));
    let mut requests = get("defaultRequest");
    fill(&mut requests, &limits);
    fill(&mut requests, &get("min"));
    (requests, limits)
}

fn apply_defaults(pod: &mut Value, range: &Value, notes: &mut Vec<String>) {
    for item in items(range).filter(|i| kind(i) == "Container") {
        let (default_requests, default_limits) = defaults(item);
        for (container_type, list) in [("container", "containers"), ("init container", "initContainers")] {
            let containers = pod.get_mut("spec").and_then(|s| s.get_mut(list)).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                // The name is not validated yet and is repeated in every note, so truncate it.
                let name = truncate_to_bytes(container.get("name").and_then(Value::as_str).unwrap_or_default(), 256).to_owned();
                for (part, singular, defaults) in [("requests", "request", &default_requests), ("limits", "limit", &default_limits)] {
                    let set = fill_in(container, part, defaults);
                    if !set.is_empty() {
                        notes.push(format!("{} {singular} for {container_type} {name}", set.join(", ")));
                    }
                }
            }
        }
    }
}

/// Sets the requests or limits that a container lacks. Returns their names, sorted.
fn fill_in(container: &mut Value, part: &str, defaults: &Map<String, Value>) -> Vec<String> {
    if defaults.is_empty() {
        return Vec::new();
    }
    let Some(own) = tricorn_meta::json::ensure_object(container, &format!("resources.{part}")) else { return Vec::new() };
    let mut set: Vec<String> = defaults.keys().filter(|name| !own.contains_key(*name)).cloned().collect();
    for name in &set {
        own.insert(name.clone(), defaults.get(name).cloned().unwrap_or_default());
    }
    set.sort();
    set
}

fn check(item: &Value, requests: &ResourceList, limits: &ResourceList, errors: &mut Vec<String>) {
    let what = kind(item);
    for (name, min) in parse_resource_list(item.get("min")) {
        match (requests.get(&name), limits.get(&name)) {
            (None, _) => errors.push(format!("minimum {name} usage per {what} is {min}.  No request is specified")),
            (Some(request), _) if *request < min => {
                errors.push(format!("minimum {name} usage per {what} is {min}, but request is {request}"))
            }
            (_, Some(limit)) if *limit < min => errors.push(format!("minimum {name} usage per {what} is {min}, but limit is {limit}")),
            _ => {}
        }
    }
    for (name, max) in parse_resource_list(item.get("max")) {
        match (requests.get(&name), limits.get(&name)) {
            (_, None) => errors.push(format!("maximum {name} usage per {what} is {max}.  No limit is specified")),
            (_, Some(limit)) if *limit > max => errors.push(format!("maximum {name} usage per {what} is {max}, but limit is {limit}")),
            (Some(request), _) if *request > max => {
                errors.push(format!("maximum {name} usage per {what} is {max}, but request is {request}"))
            }
            _ => {}
        }
    }
    for (name, ratio) in parse_resource_list(item.get("maxLimitRequestRatio")) {
        let prefix = format!("{name} max limit to request ratio per {what} is {ratio}");
        match (requests.get(&name).filter(|r| !r.is_zero()), limits.get(&name).filter(|l| !l.is_zero())) {
            (None, _) => errors.push(format!("{prefix}, but no request is specified or request is 0")),
            (_, None) => errors.push(format!("{prefix}, but no limit is specified or limit is 0")),
            (Some(request), Some(limit)) => {
                let actual = limit.milli_value() as f64 / request.milli_value() as f64;
                if actual > ratio.milli_value() as f64 / 1000.0 {
                    errors.push(format!("{prefix}, but provided ratio is {actual:.6}"));
                }
            }
        }
    }
}

fn check_claim(item: &Value, claim: &Value, errors: &mut Vec<String>) {
    let requests = parse_resource_list(claim.pointer("/spec/resources/requests"));
    for (name, min) in parse_resource_list(item.get("min")) {
        match requests.get(&name) {
            None => errors.push(format!("minimum {name} usage per PersistentVolumeClaim is {min}.  No request is specified")),
            Some(request) if *request < min => {
                errors.push(format!("minimum {name} usage per PersistentVolumeClaim is {min}, but request is {request}"))
            }
            Some(_) => {}
        }
    }
    for (name, max) in parse_resource_list(item.get("max")) {
        match requests.get(&name) {
            None => errors.push(format!("maximum {name} usage per PersistentVolumeClaim is {max}.  No request is specified")),
            Some(request) if *request > max => {
                errors.push(format!("maximum {name} usage per PersistentVolumeClaim is {max}, but request is {request}"))
            }
            Some(_) => {}
        }
    }
}
