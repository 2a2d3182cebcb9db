//! Validation of resource names and quantities in containers, pods, quotas and limit ranges.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::Value;
use tricorn_meta::field::truncate_to_bytes;
use tricorn_meta::{FieldError, Quantity, names};

use crate::usage::containers_total;
use crate::validation::{ErrorList, Field};

const CONTAINER_RESOURCES: [&str; 3] = ["cpu", "ephemeral-storage", "memory"];
const COUNT_RESOURCES: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];
const QUOTA_COMPUTE_RESOURCES: [&str; 7] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
    "requests.storage",
];

/// Where a resource name is used, which decides the valid names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResourceScope {
    Container,
    Pod,
    Quota,
    /// No further restriction, as for storage limits.
    Any,
}

fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Whether the resource is in the `kubernetes.io` namespace.
fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether this is an extended resource, which is counted in integers.
pub(crate) fn is_extended(name: &str) -> bool {
    !is_native(name) && !name.starts_with("requests.") && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// Whether the request can be lower than the limit.
pub(crate) fn can_overcommit(name: &str) -> bool {
    is_native(name) && !is_huge_pages(name)
}

pub(crate) fn is_standard_quota_resource(name: &str) -> bool {
    CONTAINER_RESOURCES.contains(&name)
        || COUNT_RESOURCES.contains(&name)
        || QUOTA_COMPUTE_RESOURCES.contains(&name)
        || is_huge_pages(name.strip_prefix("requests.").unwrap_or(name))
}

/// Validates a resource name. Errors are reported at `field`.
pub(crate) fn validate_name(scope: ResourceScope, name: &str, field: &Field<'_>, errors: &mut ErrorList) {
    let mut problem = names::qualified_name(name);
    let short = !name.contains('/');
    if problem.is_empty() && short && !(is_standard_quota_resource(name) || name == "storage") {
        problem.push("must be a standard resource type or fully qualified".to_owned());
    }
    let more = match scope {
        ResourceScope::Container if short => {
            (!CONTAINER_RESOURCES.contains(&name) && !is_huge_pages(name)).then_some("must be a standard resource for containers")
        }
        ResourceScope::Container => (!is_native(name) && !is_extended(name)).then_some("doesn't follow extended resource name standard"),
        ResourceScope::Quota if short => (!is_standard_quota_resource(name)).then_some("must be a standard resource for quota"),
        _ => None,
    };
    let fits = problem.is_empty();
    problem.into_iter().chain(more.map(str::to_owned)).for_each(|problem| field.invalid_with_value(name, problem, errors));
    if fits && scope == ResourceScope::Pod && !matches!(name, "cpu" | "memory") && !is_huge_pages(name) {
        errors.push(FieldError::not_supported(&field.path, name, &["cpu", "hugepages-", "memory"]));
    }
}

/// Validates the quantity of a resource, and returns it if it parses.
pub(crate) fn validate_quantity(name: &str, field: &Field<'_>, errors: &mut ErrorList) -> Option<Quantity> {
    let quantity = field.quantity(errors)?;
    if quantity.is_negative() {
        field.invalid_with_value(quantity.to_string(), "must be greater than or equal to 0", errors);
    }
    if (COUNT_RESOURCES.contains(&name) || is_extended(name)) && quantity.milli_value() % 1000 != 0 {
        field.invalid("must be an integer", errors);
    }
    Some(quantity)
}

pub(super) fn validate_container_resources(field: &Field<'_>, claims: &BTreeSet<&str>, errors: &mut ErrorList) {
    validate_requirements(field, ResourceScope::Container, errors);
    validate_claims(&field.get("claims"), claims, errors);
}

/// Validates a pod's overhead.
pub(crate) fn validate_overhead(field: &Field<'_>, errors: &mut ErrorList) {
    let limits = field.with_path(field.path.child("limits"));
    validate_resource_list(&limits, ResourceScope::Container, errors);
}

fn validate_requirements(field: &Field<'_>, scope: ResourceScope, errors: &mut ErrorList) {
    let (limits_at, requests_at) = (field.get("limits"), field.get("requests"));
    let limits = validate_resource_list(&limits_at, scope, errors);
    for (name, request) in validate_resource_list(&requests_at, scope, errors) {
        match limits.get(name) {
            Some(limit) if request != *limit && !can_overcommit(name) => {
                requests_at.invalid_with_value(request.to_string(), format!("must be equal to {name} limit of {limit}"), errors);
            }
            Some(limit) if request > *limit => {
                requests_at.invalid_with_value(
                    request.to_string(),
                    format!("must be less than or equal to {name} limit of {limit}"),
                    errors,
                );
            }
            None if !can_overcommit(name) => limits_at.required("Limit must be set for non overcommitable resources", errors),
            _ => {}
        }
    }
    let named = |which: fn(&str) -> bool| [&limits_at, &requests_at].iter().any(|l| l.entries().any(|(name, _)| which(name)));
    if named(is_huge_pages) && !named(|name| matches!(name, "cpu" | "memory")) {
        field.forbidden("HugePages require cpu or memory", errors);
    }
}

fn validate_resource_list<'a>(list: &Field<'a>, scope: ResourceScope, errors: &mut ErrorList) -> BTreeMap<&'a str, Quantity> {
    let mut found = BTreeMap::new();
    for (resource, field) in list.entries() {
        validate_name(scope, resource, &field, errors);
        let Some(quantity) = validate_quantity(resource, &field, errors) else { continue };
        let page = resource.strip_prefix("hugepages-").and_then(|size| size.parse::<Quantity>().ok()).map(Quantity::value);
        if is_huge_pages(resource) && page.is_none_or(|size| size <= 0 || quantity.value() % size != 0) {
            field.invalid_with_value(quantity.to_string(), format!("{quantity} is not positive integer multiple of {resource}"), errors);
        }
        found.insert(resource, quantity);
    }
    found
}

/// How many of the pod's claims an unknown-claim error lists. Listing all of them in every error would be quadratic.
const MAX_CLAIMS_LISTED: usize = 32;

/// Validates a container's references to the pod's resource claims.
fn validate_claims(list: &Field<'_>, claims: &BTreeSet<&str>, errors: &mut ErrorList) {
    let (mut seen, mut used) = (HashSet::new(), HashSet::new());
    for item in list.items() {
        let (name, request) = (item.get("name").text(), item.get("request").text());
        if name.is_empty() {
            item.required("", errors);
            continue;
        }
        item.get("request").check_format_if_set(names::dns1123_label, errors);
        let is_used = !used.insert(name);
        if seen.contains(&(name, "")) || (request.is_empty() && is_used) {
            errors.push(FieldError::duplicate(&item.path, name));
        } else if seen.contains(&(name, request)) {
            errors.push(FieldError::duplicate(&item.path, format!("{name}/{request}")));
        }
        seen.insert((name, request));
        if !claims.contains(&name) {
            let mut error = FieldError::not_found(&item.path, name);
            let known: Vec<&str> = claims.iter().map(|name| truncate_to_bytes(name, 63)).take(MAX_CLAIMS_LISTED).collect();
            let rest = if known.is_empty() { " which is empty".to_owned() } else { format!(": {}", known.join(", ")) };
            error.detail = format!("must be one of the names in pod.spec.resourceClaims{rest}");
            errors.push(error);
        }
    }
}

/// Validates pod-level resources, which must cover those of the containers.
pub(super) fn validate_pod_resources(spec: &Field<'_>, claims: &BTreeSet<&str>, errors: &mut ErrorList) {
    let field = spec.get("resources");
    if !field.is_set() {
        return;
    }
    if spec.at("os.name").text() == "windows" {
        return field.forbidden("may not be set for a windows pod", errors);
    }
    if !field.get("claims").is_empty() {
        field.get("claims").forbidden("claims may not be set for Resources at pod-level", errors);
    }
    validate_requirements(&field, ResourceScope::Pod, errors);
    validate_claims(&field.get("claims"), claims, errors);
    let [requests, limits] = ["requests", "limits"].map(|part| containers_total(spec.value, part));
    for (name, pod) in field.get("requests").entries() {
        let (Some(pod_amount), Some(sum)) = (Quantity::from_json(pod.value), requests.get(name)) else { continue };
        if !sum.is_zero() && *sum > pod_amount {
            let message = format!("must be greater than or equal to aggregate container requests of {sum}");
            pod.invalid_with_value(pod_amount.to_string(), message, errors);
        }
    }
    // Huge pages cannot be overcommitted.
    for (name, pod) in field.get("limits").entries().filter(|(name, _)| is_huge_pages(name)) {
        let sum = limits.get(name).copied().unwrap_or(Quantity::ZERO);
        if let Some(limit) = Quantity::from_json(pod.value).filter(|limit| sum > *limit) {
            pod.invalid_with_value(
                limit.to_string(),
                format!("must be greater than or equal to aggregate container limits of {sum}"),
                errors,
            );
        }
    }
    for (i, container) in spec.get("containers").items().enumerate() {
        for (name, limit) in container.at("resources.limits").entries() {
            let pod = field.get("limits").value.get(name).and_then(Quantity::from_json);
            if let (Some(limit), Some(pod)) = (Quantity::from_json(limit.value), pod)
                && limit > pod
            {
                let path = field.path.child("containers").index(i).key(name).child("limits");
                errors.push(FieldError::invalid(&path, limit.to_string(), format!("must be less than or equal to pod limits of {pod}")));
            }
        }
    }
}

/// The quantity of `name` in a resource list.
pub(crate) fn quantity_in(map: &Field<'_>, name: &str) -> Option<Quantity> {
    map.value.get(name).and_then(|v: &Value| Quantity::from_json(v))
}
