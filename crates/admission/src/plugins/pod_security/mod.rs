//! PodSecurity: the Pod Security Standards, switched on by labels of the namespace.

mod baseline;
mod check;
mod policy;
mod restricted;

use std::collections::BTreeMap;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::{FieldError, FieldPath, Status};

use crate::{Objects, Operation, Plugin, Request};
use check::{Pod, Violation, containers_of, name, plural};
use policy::{LABEL_PREFIX, Level, Policy};

/// Pods that are looked at when their namespace gets another policy; upstream's number.
const EXISTING_PODS: usize = 3000;

/// See the module. The labels `enforce`, `warn` and `audit` are honoured, with their versions.
pub struct PodSecurity;

/// Where the pod template is in the resources that make pods.
fn template_of(request: &Request<'_>) -> Option<&'static str> {
    Some(match (request.resource.group.as_str(), request.resource.resource.as_str()) {
        ("", "pods") => "",
        ("", "podtemplates") => "/template",
        ("", "replicationcontrollers") | ("apps", "replicasets" | "deployments" | "statefulsets" | "daemonsets") | ("batch", "jobs") => {
            "/spec/template"
        }
        ("batch", "cronjobs") => "/spec/jobTemplate/spec/template",
        _ => return None,
    })
}

fn is_pod(request: &Request<'_>) -> bool {
    request.resource.group.is_empty() && request.resource.resource == "pods"
}

#[async_trait]
impl Plugin for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    fn validates(&self, request: &Request<'_>) -> bool {
        let write = matches!(request.operation, Operation::Create | Operation::Update);
        if request.writes("", "namespaces") {
            return true;
        }
        if !write || template_of(request).is_none() {
            return false;
        }
        match request.subresource {
            "" => true,
            "ephemeralcontainers" => is_pod(request),
            _ => false,
        }
    }

    async fn validate(&self, request: &mut Request<'_>, objects: &dyn Objects) -> Result<(), Status> {
        if request.is("", "namespaces", "") {
            check_labels(request)?;
            return warn_of_existing(request, objects).await;
        }
        let known = match objects.get("", "namespaces", "", request.namespace).await? {
            Some(namespace) => Some(namespace),
            // A namespace that has just been made limits its first pods, too.
            None => objects.get_fresh("", "namespaces", "", request.namespace).await?,
        };
        let Some(namespace) = known else { return Ok(()) };
        let (enforce, warn) = (Policy::enforced(&namespace), Policy::warned(&namespace));
        // A pod that is there must be able to end, and to get labels, whatever the policy has become.
        if is_pod(request) && request.operation == Operation::Update && images(request.stored()).eq(images(request.new_object())) {
            return Ok(());
        }
        let audit = Policy::audited(&namespace);
        let check = |policy| violations(request.new_object(), template_of(request).unwrap_or_default(), policy);
        // Nothing is enforced on a workload's template, and who is refused needs no warning.
        let enforced = is_pod(request).then(|| check(enforce));
        let check_once = |policy| enforced.clone().filter(|_| policy == enforce).unwrap_or_else(|| check(policy));
        let (audited, warned) = (check_once(audit), if matches!(enforced, Some(Some(_))) { None } else { check_once(warn) });
        if let Some(told) = audited {
            request
                .annotations
                .push(("pod-security.kubernetes.io/audit-violations", format!("would violate PodSecurity \"{audit}\": {told}")));
        }
        if let Some(enforced) = enforced {
            request.annotations.push(("pod-security.kubernetes.io/enforce-policy", enforce.to_string()));
            if let Some(told) = enforced {
                return Err(request.forbidden(format!("violates PodSecurity \"{enforce}\": {told}")));
            }
        }
        if let Some(told) = warned {
            request.warnings.push(format!("would violate PodSecurity \"{warn}\": {told}"));
        }
        Ok(())
    }
}

/// What a pod runs: all of what the standards are about that an update can change.
fn images(pod: &Value) -> impl Iterator<Item = (&str, &Value)> {
    pod["spec"].as_object().into_iter().flat_map(containers_of).map(|container| (name(container), &container["image"]))
}

/// Tells who changes a namespace's policy which of its pods could not be made again.
async fn warn_of_existing(request: &mut Request<'_>, objects: &dyn Objects) -> Result<(), Status> {
    let (old, new) = (Policy::enforced(request.stored()), Policy::enforced(request.new_object()));
    if request.operation != Operation::Update || new.level == Level::Privileged || (new.minor == old.minor && new.level <= old.level) {
        return Ok(());
    }
    // By their reasons: the first pod's name, and how many others there are.
    let mut breaking: BTreeMap<String, (String, usize)> = BTreeMap::new();
    let mut see = |pod: &Value| {
        let reasons: Vec<String> = broken(pod, "", new).into_iter().map(|violation| violation.reason).collect();
        if !reasons.is_empty() {
            breaking.entry(reasons.join(", ")).and_modify(|(_, others)| *others += 1).or_insert((name(&pod["metadata"]).to_owned(), 0));
        }
    };
    let all = objects.glance("", "pods", request.name, EXISTING_PODS, &mut see).await?;
    if all > EXISTING_PODS {
        request
            .warnings
            .push(format!("new PodSecurity enforce level only checked against the first {EXISTING_PODS} of {all} existing pods"));
    }
    if !breaking.is_empty() {
        request.warnings.push(format!("existing pods in namespace {:?} violate the new PodSecurity enforce level \"{new}\"", request.name));
    }
    request.warnings.extend(breaking.into_iter().map(|(reasons, (first, others))| match others {
        0 => format!("{first}: {reasons}"),
        _ => format!("{first} (and {others} other {}): {reasons}", plural("pod", others)),
    }));
    Ok(())
}

/// Refuses labels that do not name a level or a version, where they are new.
fn check_labels(request: &Request<'_>) -> Result<(), Status> {
    let labels = |object: &Value| object.pointer("/metadata/labels").and_then(Value::as_object).cloned().unwrap_or_default();
    let (old, new) = (labels(request.stored()), labels(request.new_object()));
    let mut errors = Vec::new();
    for mode in ["enforce", "audit", "warn"] {
        let is_level = |value: &str| matches!(value, "privileged" | "baseline" | "restricted");
        let is_version = |value: &str| value == "latest" || policy::minor(value).is_some();
        let level = (format!("{LABEL_PREFIX}{mode}"), is_level as fn(&str) -> bool, "must be one of privileged, baseline, restricted");
        let version = (format!("{LABEL_PREFIX}{mode}-version"), is_version as fn(&str) -> bool, "must be \"latest\" or \"v1.x\"");
        for (label, fits, detail) in [level, version] {
            if let Some(value) = new.get(&label).filter(|v| old.get(&label) != Some(v))
                && !value.as_str().is_some_and(fits)
            {
                let path = FieldPath::new("metadata").child("labels").key(&label);
                errors.push(FieldError::invalid(&path, value.clone(), detail));
            }
        }
    }
    let name = request.new_object().pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid("", "Namespace", name, errors)) }
}

/// What a pod breaks of a policy.
fn broken(object: &Value, prefix: &str, policy: Policy) -> Vec<Violation> {
    let Some(pod) = Pod::at(object, prefix, policy).filter(|_| policy.level != Level::Privileged) else { return Vec::new() };
    baseline::check(&pod).chain(restricted::check(&pod)).collect()
}

/// The same, told in one line.
fn violations(object: &Value, prefix: &str, policy: Policy) -> Option<String> {
    let told: Vec<String> = broken(object, prefix, policy).iter().map(Violation::told).collect();
    (!told.is_empty()).then(|| told.join(", "))
}

#[cfg(test)]
mod tests;
