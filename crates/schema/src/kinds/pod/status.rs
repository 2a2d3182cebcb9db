//! Validation of a pod's status.

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::names;

use super::annotations;
use crate::validation::addresses::{ip, validate_one_per_family};
use crate::validation::{ErrorList, Field};

/// Validates a status update.
pub(in crate::kinds) fn validate_status(new: &Field<'_>, old: &Field<'_>, errors: &mut ErrorList) {
    annotations::validate_immutable(&new.at("metadata.annotations"), &old.at("metadata.annotations"), errors);
    let (new_status, old_status) = (new.get("status"), old.get("status"));
    validate_observed_generation(&new_status, errors);
    for condition in new_status.get("conditions").items() {
        validate_observed_generation(&condition, errors);
        condition.get("type").with_path(condition.path.child("Type")).check_format(names::qualified_name, errors);
    }
    let nominated = new_status.get("nominatedNodeName");
    if !nominated.is_empty() && nominated.text() != old_status.get("nominatedNodeName").text() {
        nominated.check_format(names::dns1123_subdomain, errors);
        if !old.at("spec.nodeName").is_empty() {
            nominated.forbidden("may not be set on pods that are already bound to a node", errors);
        }
    }
    if !old_status.get("qosClass").is_empty() {
        new_status.get("qosClass").check_immutable(&old_status.get("qosClass"), errors);
    }
    let spec = old.get("spec");
    for (statuses, containers) in [("containerStatuses", "containers"), ("initContainerStatuses", "initContainers")] {
        if !has_restart_all_rule(&spec) {
            validate_transitions(
                &new_status.get(statuses),
                &old_status.get(statuses),
                |name, code| should_restart(&spec, containers, name, code),
                errors,
            );
        }
    }
    validate_transitions(
        &new_status.get("ephemeralContainerStatuses"),
        &old_status.get("ephemeralContainerStatuses"),
        |_, _| false,
        errors,
    );
    validate_claims(&new_status.get("resourceClaimStatuses"), &new.at("spec.resourceClaims"), errors);
    validate_extended_claim(&new_status.get("extendedResourceClaimStatus"), &new.get("spec"), errors);
    validate_addresses(&new_status, errors);
    for status in
        ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"].iter().flat_map(|list| new_status.get(list).items())
    {
        validate_user(&status.at("user.linux"), errors);
    }
    ["containerStatuses", "initContainerStatuses"]
        .iter()
        .flat_map(|list| new_status.get(list).items())
        .for_each(|status| validate_devices(&status, errors));
    for devices in new_status.get("ephemeralContainerStatuses").items().map(|status| status.get("allocatedResourcesStatus")) {
        if !devices.is_empty() {
            devices.forbidden("must not be specified in container status", errors);
        }
    }
}

/// Validates the user and group ids of a container.
fn validate_user(user: &Field<'_>, errors: &mut ErrorList) {
    user.get("uid").check_range(0, u32::MAX.into(), errors);
    for id in std::iter::once(user.get("gid")).chain(user.get("supplementalGroups").items()) {
        id.check_range(0, i32::MAX.into(), errors);
    }
}

/// Validates the health of a container's allocated devices.
fn validate_devices(status: &Field<'_>, errors: &mut ErrorList) {
    for allocated in status.get("allocatedResourcesStatus").items() {
        let mut seen = HashSet::new();
        for resource in allocated.get("resources").items() {
            resource.get("health").check_one_of(&["Healthy", "Unhealthy", "Unknown"], errors);
            resource.get("resourceID").check_unique(&mut seen, errors);
        }
    }
}

fn validate_observed_generation(field: &Field<'_>, errors: &mut ErrorList) {
    let generation = field.get("observedGeneration");
    if generation.int().is_some_and(|n| n < 0) {
        generation.invalid("must be a non-negative integer", errors);
    }
}

/// A terminated container must stay terminated, unless `may_return` allows a restart for its name and exit code.
fn validate_transitions(current: &Field<'_>, previous: &Field<'_>, may_return: impl Fn(&str, i64) -> bool, errors: &mut ErrorList) {
    for (i, old) in previous.items().enumerate() {
        let (name, ended) = (old.get("name").text(), old.at("state.terminated"));
        let is_back = |new: Field<'_>| new.get("name").text() == name && !new.at("state.terminated").is_set();
        if ended.is_set() && current.items().any(is_back) && !may_return(name, ended.get("exitCode").int().unwrap_or(0)) {
            current.with_path(current.path.index(i).child("state")).forbidden("may not be transitioned to non-terminated state", errors);
        }
    }
}

/// Whether a container restarts after exiting with `code`, according to its rules, its policy or the pod's policy.
fn should_restart(spec: &Field<'_>, containers: &str, name: &str, code: i64) -> bool {
    let Some(container) = spec.get(containers).items().find(|container| container.get("name").text() == name) else { return false };
    let applies = |rule: &Field<'_>| {
        let codes = rule.get("exitCodes");
        let is_listed = codes.get("values").items().any(|value| value.int() == Some(code));
        codes.is_set() && is_listed == (codes.get("operator").text() == "In")
    };
    let own = container.get("restartPolicy");
    let rule = container.get("restartPolicyRules").items().find(applies);
    if own.is_set() && rule.is_some_and(|rule| rule.get("action").text() == "Restart") {
        return true;
    }
    let policy = if own.is_set() { own.text() } else { spec.get("restartPolicy").text() };
    match policy {
        "Never" => false,
        "OnFailure" => code != 0,
        _ => true,
    }
}

/// Whether any container has a `RestartAllContainers` rule.
fn has_restart_all_rule(spec: &Field<'_>) -> bool {
    let containers = ["initContainers", "containers"].into_iter().flat_map(|list| spec.get(list).items());
    let mut rules = containers.flat_map(|container| container.get("restartPolicyRules").items());
    rules.any(|rule| rule.get("action").text() == "RestartAllContainers")
}

fn validate_claims(statuses: &Field<'_>, claims: &Field<'_>, errors: &mut ErrorList) {
    let (known, mut seen) = (claims.item_texts("name"), HashSet::new());
    for status in statuses.items() {
        let name = status.get("name");
        if !known.contains(name.text()) {
            name.invalid("must match the name of an entry in `spec.resourceClaims`", errors);
        }
        name.check_unique(&mut seen, errors);
        let claim = status.get("resourceClaimName");
        if claim.is_set() {
            claim.with_path(name.path).check_format(names::dns1123_subdomain, errors);
        }
    }
}

/// Validates the claim generated for extended resources, and the mapping of its requests to containers.
fn validate_extended_claim(status: &Field<'_>, spec: &Field<'_>, errors: &mut ErrorList) {
    if !status.is_set() {
        return;
    }
    let (mappings, mut seen) = (status.get("requestMappings"), HashSet::new());
    if mappings.is_empty() {
        mappings.required("at least one request mapping is required", errors);
    }
    for mapping in mappings.items() {
        let (name, resource) = (mapping.get("containerName"), mapping.get("resourceName"));
        let mut containers = ["initContainers", "containers"].into_iter().flat_map(|list| spec.get(list).items());
        match containers.find(|container| container.get("name").text() == name.text()) {
            None => name.invalid_with_value(
                name.text(),
                "must match the name of an entry in spec.initContainers.name or spec.containers.name",
                errors,
            ),
            Some(container) if !container.at("resources.requests").get(resource.text()).is_set() => {
                let message = "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests";
                resource.invalid_with_value(resource.text(), message, errors);
            }
            Some(_) => {}
        }
        mapping.get("requestName").with_path(status.path.child("requestName")).check_format(names::dns1123_label, errors);
        if !seen.insert((name.text(), resource.text())) {
            name.duplicate(errors);
            resource.duplicate(errors);
        }
    }
    status.get("resourceClaimName").require_format(names::dns1123_subdomain, errors);
}

fn validate_addresses(status: &Field<'_>, errors: &mut ErrorList) {
    for key in ["podIPs", "hostIPs"] {
        let list = status.get(key);
        for item in list.items() {
            item.get("ip").with_path(item.path.clone()).check_format(ip, errors);
        }
        validate_one_per_family(&list, "IP", |v| v.get("ip").and_then(Value::as_str).unwrap_or_default(), errors);
    }
    let first = status.get("hostIPs").items().next();
    if let Some(first) = first.map(|f| f.get("ip"))
        && first.text() != status.get("hostIP").text()
    {
        first.invalid("must be equal to `hostIP`", errors);
    }
}
