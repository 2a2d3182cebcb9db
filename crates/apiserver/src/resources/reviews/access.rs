//! SubjectAccessReview, its local and self variants, and SelfSubjectRulesReview.

use crate::auth::Authorization;
use crate::context::RequestContext;
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashSet};
use tricorn_authz::{Attributes, Decision, Outcome};
use tricorn_meta::field_selector::FieldRequirement;
use tricorn_meta::json::{get, list};
use tricorn_meta::{FieldError, FieldPath, FieldSelector, LabelSelector, Status, UserInfo};

const AMBIGUOUS: &str = "may not specified at the same time as requirements";

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

fn strings(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(|word| word.as_str().map(str::to_owned)).collect()
}

/// Validates a review of `kind` that was posted to `namespace`.
pub(super) fn check(kind: &str, namespace: &str, review: &Value) -> Result<(), Status> {
    let spec = &review["spec"];
    let (resource, path) = (&spec["resourceAttributes"], &spec["nonResourceAttributes"]);
    let is_local = kind == "LocalSubjectAccessReview";
    let lacks_subject = !kind.starts_with("Self") && text(spec, "user").is_empty() && strings(&spec["groups"]).is_empty();
    let is_ambiguous =
        |selector: &str| !text(&resource[selector], "rawSelector").is_empty() && resource[selector]["requirements"].get(0).is_some();
    let rules = [
        (lacks_subject, "user", "at least one of user or group must be specified"),
        (is_ambiguous("fieldSelector"), "resourceAttributes.fieldSelector.rawSelector", AMBIGUOUS),
        (is_ambiguous("labelSelector"), "resourceAttributes.labelSelector.rawSelector", AMBIGUOUS),
        (
            is_local && resource.is_object() && text(resource, "namespace") != namespace,
            "resourceAttributes.namespace",
            "must match metadata.namespace",
        ),
        (is_local && path.is_object(), "nonResourceAttributes", "disallowed on this kind of request"),
    ];
    let broken = |(_, field, why): (bool, &str, &str)| {
        FieldError::invalid(&FieldPath::new(format!("spec.{field}").as_str()), get(spec, field).cloned().unwrap_or_else(|| json!("")), why)
    };
    let mut errors = Vec::new();
    if resource.is_object() == path.is_object() && kind != "SelfSubjectRulesReview" {
        let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
        errors.push(FieldError::invalid(&FieldPath::new("spec"), path.clone(), why));
    }
    errors.extend(rules.into_iter().filter(|(is_broken, ..)| *is_broken).map(broken));
    let mut metadata =
        ["name", "generateName", "uid", "resourceVersion", "labels", "annotations"].into_iter().map(|field| &review["metadata"][field]);
    if kind != "SelfSubjectRulesReview" && metadata.any(|value| !value.is_null() && value != "" && *value != json!({})) {
        let why = if is_local { "must be empty except for namespace" } else { "must be empty" };
        errors.push(FieldError::invalid(&FieldPath::new("metadata"), review["metadata"].clone(), why));
    }
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid("authorization.k8s.io", kind, "", errors)) }
}

/// Evaluates a SubjectAccessReview or LocalSubjectAccessReview.
pub(super) async fn subject(authorization: &Authorization, spec: &Value) -> Result<Value, Status> {
    let extra: BTreeMap<String, Vec<String>> =
        spec["extra"].as_object().into_iter().flatten().map(|(key, values)| (key.to_lowercase(), strings(values))).collect();
    let (mut groups, mut seen) = (strings(&spec["groups"]), HashSet::new());
    groups.retain(|group| seen.insert(group.clone()));
    let user = UserInfo { name: text(spec, "user").to_owned(), uid: text(spec, "uid").to_owned(), groups, extra };
    decide(authorization, &user, spec).await
}

/// Authorizes the attributes in a review's spec for `user`, and returns the review's status.
pub(super) async fn decide(authorization: &Authorization, user: &UserInfo, spec: &Value) -> Result<Value, Status> {
    let (resource, path) = (&spec["resourceAttributes"], &spec["nonResourceAttributes"]);
    let (field_selector, label_selector) = (field_selector(&resource["fieldSelector"]), label_selector(&resource["labelSelector"]));
    let attributes = if resource.is_object() {
        Attributes {
            namespace: text(resource, "namespace"),
            api_version: Some(text(resource, "version")).filter(|version| !version.is_empty()).unwrap_or("*"),
            field_selector: &field_selector,
            label_selector: &label_selector,
            subresource: text(resource, "subresource"),
            name: text(resource, "name"),
            ..Attributes::resource(user, text(resource, "verb"), text(resource, "group"), text(resource, "resource"))
        }
    } else {
        Attributes::path(user, text(path, "verb"), text(path, "path"))
    };
    let Outcome { decision, error } = authorization.authorize(&attributes).await?;
    let mut status = json!({"allowed": decision.allowed()});
    if matches!(decision, Decision::Deny(_)) {
        status["denied"] = json!(true);
    }
    if !decision.reason().is_empty() {
        status["reason"] = json!(decision.reason());
    }
    if let Some(error) = error {
        status["evaluationError"] = json!(error);
    }
    Ok(status)
}

/// A review's field selector as a request would send it. Requirements that have no such form are left out, which only widens the request.
fn field_selector(selector: &Value) -> String {
    let convert = |requirement: &Value| match (text(requirement, "operator"), strings(&requirement["values"]).as_slice()) {
        (operator @ ("In" | "NotIn"), [value]) => {
            Some(FieldRequirement { path: text(requirement, "key").to_owned(), value: value.clone(), equal: operator == "In" })
        }
        _ => None,
    };
    match text(selector, "rawSelector") {
        "" => FieldSelector { requirements: list(selector, "requirements").iter().filter_map(convert).collect() }.to_string(),
        raw => raw.to_owned(),
    }
}

/// Like [`field_selector`], for labels.
fn label_selector(selector: &Value) -> String {
    let convert = |requirement| Some(LabelSelector::from_json(&json!({"matchExpressions": [requirement]})).ok()?.to_string());
    match text(selector, "rawSelector") {
        "" => list(selector, "requirements").iter().filter_map(convert).collect::<Vec<_>>().join(","),
        raw => raw.to_owned(),
    }
}

/// Evaluates a SelfSubjectRulesReview: the caller's permissions in a namespace.
pub(super) fn rules(authorization: &Authorization, context: &RequestContext, spec: &Value) -> Result<Value, Status> {
    let namespace = text(spec, "namespace");
    if namespace.is_empty() {
        return Err(Status::bad_request("no namespace on request"));
    }
    Ok(authorization.rules_for(&context.user, namespace)?.to_status())
}
