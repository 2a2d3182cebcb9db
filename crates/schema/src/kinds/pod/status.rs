//! What is told of a pod.

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::names;

use super::notes;
use crate::kinds::addresses::{ip, one_a_family};
use crate::kinds::check::{At, Errors};

/// The rules for a change of a pod's status.
pub(in crate::kinds) fn status(new: &At<'_>, old: &At<'_>, errors: &mut Errors) {
    notes::kept(&new.at("metadata.annotations"), &old.at("metadata.annotations"), errors);
    let (now, then) = (new.get("status"), old.get("status"));
    observed(&now, errors);
    for condition in now.get("conditions").items() {
        observed(&condition, errors);
        condition.get("type").told_at(condition.path.child("Type")).named(names::qualified_name, errors);
    }
    let nominated = now.get("nominatedNodeName");
    if !nominated.is_empty() && nominated.text() != then.get("nominatedNodeName").text() {
        nominated.named(names::dns1123_subdomain, errors);
        if !old.at("spec.nodeName").is_empty() {
            nominated.forbidden("may not be set on pods that are already bound to a node", errors);
        }
    }
    if !then.get("qosClass").is_empty() {
        now.get("qosClass").unchanged(&then.get("qosClass"), errors);
    }
    let spec = old.get("spec");
    for (statuses, containers) in [("containerStatuses", "containers"), ("initContainerStatuses", "initContainers")] {
        if !restarts_all(&spec) {
            transitions(&now.get(statuses), &then.get(statuses), |name, code| restarts(&spec, containers, name, code), errors);
        }
    }
    transitions(&now.get("ephemeralContainerStatuses"), &then.get("ephemeralContainerStatuses"), |_, _| false, errors);
    claims(&now.get("resourceClaimStatuses"), &new.at("spec.resourceClaims"), errors);
    extended_claim(&now.get("extendedResourceClaimStatus"), &new.get("spec"), errors);
    addresses(&now, errors);
    for status in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"].iter().flat_map(|list| now.get(list).items())
    {
        user(&status.at("user.linux"), errors);
    }
    ["containerStatuses", "initContainerStatuses"]
        .iter()
        .flat_map(|list| now.get(list).items())
        .for_each(|status| devices(&status, errors));
    for devices in now.get("ephemeralContainerStatuses").items().map(|status| status.get("allocatedResourcesStatus")) {
        if !devices.is_empty() {
            devices.forbidden("must not be specified in container status", errors);
        }
    }
}

/// Whom a container runs as.
fn user(user: &At<'_>, errors: &mut Errors) {
    for id in [user.get("uid"), user.get("gid")].into_iter().chain(user.get("supplementalGroups").items()) {
        id.within(0, i32::MAX.into(), errors);
    }
}

/// How a container's devices are.
fn devices(status: &At<'_>, errors: &mut Errors) {
    for allocated in status.get("allocatedResourcesStatus").items() {
        let mut seen = HashSet::new();
        for resource in allocated.get("resources").items() {
            resource.get("health").always_one_of(&["Healthy", "Unhealthy", "Unknown"], errors);
            resource.get("resourceID").unique(&mut seen, errors);
        }
    }
}

/// The generation that something was looked at in.
fn observed(at: &At<'_>, errors: &mut Errors) {
    let generation = at.get("observedGeneration");
    if generation.int().is_some_and(|n| n < 0) {
        generation.invalid("must be a non-negative integer", errors);
    }
}

/// A container that ended for good does not come back; `may_return` says of a name and an exit code whether it was not for good.
fn transitions(now: &At<'_>, then: &At<'_>, may_return: impl Fn(&str, i64) -> bool, errors: &mut Errors) {
    for (i, old) in then.items().enumerate() {
        let (name, ended) = (old.get("name").text(), old.at("state.terminated"));
        let is_back = |new: At<'_>| new.get("name").text() == name && !new.at("state.terminated").is_set();
        if ended.is_set() && now.items().any(is_back) && !may_return(name, ended.get("exitCode").int().unwrap_or(0)) {
            now.told_at(now.path.index(i).child("state")).forbidden("may not be transitioned to non-terminated state", errors);
        }
    }
}

/// Whether a container is started again after it has ended with this code: by a rule of its own, by its policy, or by that of the pod.
fn restarts(spec: &At<'_>, containers: &str, name: &str, code: i64) -> bool {
    let Some(container) = spec.get(containers).items().find(|container| container.get("name").text() == name) else { return false };
    let applies = |rule: &At<'_>| {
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

/// Whether a container's end may restart all others.
fn restarts_all(spec: &At<'_>) -> bool {
    let containers = ["initContainers", "containers"].into_iter().flat_map(|list| spec.get(list).items());
    let mut rules = containers.flat_map(|container| container.get("restartPolicyRules").items());
    rules.any(|rule| rule.get("action").text() == "RestartAllContainers")
}

fn claims(statuses: &At<'_>, claims: &At<'_>, errors: &mut Errors) {
    let (known, mut seen) = (claims.texts("name"), HashSet::new());
    for status in statuses.items() {
        let name = status.get("name");
        if !known.contains(name.text()) {
            name.invalid("must match the name of an entry in `spec.resourceClaims`", errors);
        }
        name.unique(&mut seen, errors);
        let claim = status.get("resourceClaimName");
        if claim.is_set() {
            claim.told_at(name.path).named(names::dns1123_subdomain, errors);
        }
    }
}

/// The claim that was made of what containers request as extended resources, and which of its requests is whose.
fn extended_claim(status: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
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
            None => {
                name.invalid_as(name.text(), "must match the name of an entry in spec.initContainers.name or spec.containers.name", errors)
            }
            Some(container) if !container.at("resources.requests").get(resource.text()).is_set() => {
                let words = "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests";
                resource.invalid_as(resource.text(), words, errors);
            }
            Some(_) => {}
        }
        mapping.get("requestName").told_at(status.path.child("requestName")).named(names::dns1123_label, errors);
        if !seen.insert((name.text(), resource.text())) {
            name.duplicate(errors);
            resource.duplicate(errors);
        }
    }
    status.get("resourceClaimName").need_named(names::dns1123_subdomain, errors);
}

fn addresses(status: &At<'_>, errors: &mut Errors) {
    for key in ["podIPs", "hostIPs"] {
        let list = status.get(key);
        for item in list.items() {
            item.get("ip").told_at(item.path.clone()).named(ip, errors);
        }
        one_a_family(&list, "IP", |v| v.get("ip").and_then(Value::as_str).unwrap_or_default(), errors);
    }
    let first = status.get("hostIPs").items().next();
    if let Some(first) = first.map(|f| f.get("ip"))
        && first.text() != status.get("hostIP").text()
    {
        first.invalid("must be equal to `hostIP`", errors);
    }
}
