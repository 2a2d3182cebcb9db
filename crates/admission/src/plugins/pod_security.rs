//! The PodSecurity plugin, which applies the Pod Security Standards.

mod baseline;
mod check;
mod policy;
mod restricted;

use std::collections::BTreeMap;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::{FieldError, FieldPath, Status};

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};
use check::{Pod, Violation, containers_of, name, plural};
use policy::{LABEL_PREFIX, Level, Policy};

/// How many existing pods are checked when a namespace's policy changes. The same limit as in kube-apiserver.
const MAX_EXISTING_PODS: usize = 3000;

/// Checks pods and pod templates against the levels and versions in their namespace's `enforce`, `warn` and `audit` labels.
pub struct PodSecurity;

/// The JSON pointer to the pod template in a resource that has one; empty for a pod.
fn template_pointer(request: &AdmissionAttributes<'_>) -> Option<&'static str> {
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

fn is_pod(request: &AdmissionAttributes<'_>) -> bool {
    request.resource.group.is_empty() && request.resource.resource == "pods"
}

#[async_trait]
impl Plugin for PodSecurity {
    fn name(&self) -> &'static str {
        "PodSecurity"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        let write = matches!(request.operation, Operation::Create | Operation::Update);
        if request.writes("", "namespaces") {
            return true;
        }
        if !write || template_pointer(request).is_none() {
            return false;
        }
        match request.subresource {
            "" => true,
            "ephemeralcontainers" => is_pod(request),
            _ => false,
        }
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        if request.is("", "namespaces", "") {
            check_labels(request)?;
            return warn_about_existing_pods(request, cluster).await;
        }
        let known = match cluster.get("", "namespaces", "", request.namespace).await? {
            Some(namespace) => Some(namespace),
            // The policy of a namespace that is not in the cache yet must apply to its first pods too.
            None => cluster.get_fresh("", "namespaces", "", request.namespace).await?,
        };
        let Some(namespace) = known else { return Ok(()) };
        let (enforce, warn) = (Policy::enforced(&namespace), Policy::warned(&namespace));
        // An existing pod must be able to terminate and to be relabelled, even if the policy has become stricter.
        if is_pod(request) && request.operation == Operation::Update && images(request.old_object()).eq(images(request.new_object())) {
            return Ok(());
        }
        let audit = Policy::audited(&namespace);
        let check = |policy| describe_violations(request.new_object(), template_pointer(request).unwrap_or_default(), policy);
        // Templates are never rejected, and a rejected pod needs no warning.
        let enforced = is_pod(request).then(|| check(enforce));
        let check_once = |policy| enforced.clone().filter(|_| policy == enforce).unwrap_or_else(|| check(policy));
        let (audited, warned) = (check_once(audit), if matches!(enforced, Some(Some(_))) { None } else { check_once(warn) });
        if let Some(message) = audited {
            request
                .annotations
                .push(("pod-security.kubernetes.io/audit-violations", format!("would violate PodSecurity \"{audit}\": {message}")));
        }
        if let Some(enforced) = enforced {
            request.annotations.push(("pod-security.kubernetes.io/enforce-policy", enforce.to_string()));
            if let Some(message) = enforced {
                return Err(request.forbidden(format!("violates PodSecurity \"{enforce}\": {message}")));
            }
        }
        if let Some(message) = warned {
            request.warnings.push(format!("would violate PodSecurity \"{warn}\": {message}"));
        }
        Ok(())
    }
}

/// The names and images of a pod's containers. An update that keeps them cannot add a violation.
fn images(pod: &Value) -> impl Iterator<Item = (&str, &Value)> {
    pod["spec"].as_object().into_iter().flat_map(containers_of).map(|container| (name(container), &container["image"]))
}

/// When the `enforce` policy of a namespace changes, warns about existing pods that violate it.
async fn warn_about_existing_pods(request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
    let (old, new) = (Policy::enforced(request.old_object()), Policy::enforced(request.new_object()));
    if request.operation != Operation::Update || new.level == Level::Privileged || (new.minor == old.minor && new.level <= old.level) {
        return Ok(());
    }
    // For each list of reasons: the name of the first pod, and the number of other pods.
    let mut violators: BTreeMap<String, (String, usize)> = BTreeMap::new();
    let mut visitor = |pod: &Value| {
        let reasons: Vec<String> = find_violations(pod, "", new).into_iter().map(|violation| violation.reason).collect();
        if !reasons.is_empty() {
            violators.entry(reasons.join(", ")).and_modify(|(_, others)| *others += 1).or_insert((name(&pod["metadata"]).to_owned(), 0));
        }
    };
    let all = cluster.visit("", "pods", request.name, MAX_EXISTING_PODS, &mut visitor).await?;
    if all > MAX_EXISTING_PODS {
        request
            .warnings
            .push(format!("new PodSecurity enforce level only checked against the first {MAX_EXISTING_PODS} of {all} existing pods"));
    }
    if !violators.is_empty() {
        request.warnings.push(format!("existing pods in namespace {:?} violate the new PodSecurity enforce level \"{new}\"", request.name));
    }
    request.warnings.extend(violators.into_iter().map(|(reasons, (first, others))| match others {
        0 => format!("{first}: {reasons}"),
        _ => format!("{first} (and {others} other {}): {reasons}", plural("pod", others)),
    }));
    Ok(())
}

/// Rejects new or changed PodSecurity labels that are not a valid level or version.
fn check_labels(request: &AdmissionAttributes<'_>) -> Result<(), Status> {
    let labels = |object: &Value| object.pointer("/metadata/labels").and_then(Value::as_object).cloned().unwrap_or_default();
    let (old, new) = (labels(request.old_object()), labels(request.new_object()));
    let mut errors = Vec::new();
    for mode in ["enforce", "audit", "warn"] {
        let is_level = |value: &str| matches!(value, "privileged" | "baseline" | "restricted");
        let is_version = |value: &str| value == "latest" || policy::minor(value).is_some();
        let level = (format!("{LABEL_PREFIX}{mode}"), is_level as fn(&str) -> bool, "must be one of privileged, baseline, restricted");
        let version = (format!("{LABEL_PREFIX}{mode}-version"), is_version as fn(&str) -> bool, "must be \"latest\" or \"v1.x\"");
        for (label, is_valid, detail) in [level, version] {
            if let Some(value) = new.get(&label).filter(|v| old.get(&label) != Some(v))
                && !value.as_str().is_some_and(is_valid)
            {
                let path = FieldPath::new("metadata").child("labels").key(&label);
                errors.push(FieldError::invalid(&path, value.clone(), detail));
            }
        }
    }
    let name = request.new_object().pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid("", "Namespace", name, errors)) }
}

/// Checks the pod or template at the JSON pointer `prefix` against `policy`.
fn find_violations(object: &Value, prefix: &str, policy: Policy) -> Vec<Violation> {
    let Some(pod) = Pod::at(object, prefix, policy).filter(|_| policy.level != Level::Privileged) else { return Vec::new() };
    baseline::check(&pod).chain(restricted::check(&pod)).collect()
}

/// Like [`find_violations`], formatted as one message. `None` if there are none.
fn describe_violations(object: &Value, prefix: &str, policy: Policy) -> Option<String> {
    let message: Vec<String> = find_violations(object, prefix, policy).iter().map(Violation::message).collect();
    (!message.is_empty()).then(|| message.join(", "))
}

#[cfg(test)]
mod tests;
