//! The spec of the SubjectAccessReview that describes a request, as match conditions see it and as webhooks get it. No I/O.

use crate::auth::expression::{Scope, user_fields};
use serde_json::{Value, json};
use tricorn_authz::Attributes;
use tricorn_cel::Type;
use tricorn_meta::label_selector::Requirement;
use tricorn_meta::{FieldSelector, LabelSelector};

/// Declares `request`, the variable of match conditions.
pub(super) fn scope() -> Scope {
    let text = |name| (name, Type::String);
    let requirement = Type::object("kubernetes.SelectorRequirement", [text("key"), text("operator"), ("values", Type::list(Type::String))]);
    let selector = |name| Type::object(name, [text("rawSelector"), ("requirements", Type::list(requirement.clone()))]);
    let selectors = [
        ("fieldSelector", selector("kubernetes.FieldSelectorAttributes")),
        ("labelSelector", selector("kubernetes.LabelSelectorAttributes")),
    ];
    let resource = ["namespace", "verb", "group", "version", "resource", "subresource", "name"].map(text).into_iter().chain(selectors);
    let attributes = [
        ("resourceAttributes", Type::object("kubernetes.ResourceAttributes", resource)),
        ("nonResourceAttributes", Type::object("kubernetes.NonResourceAttributes", ["path", "verb"].map(text))),
    ];
    Scope::new("request", Type::object("kubernetes.SubjectAccessReviewSpec", user_fields("user").into_iter().chain(attributes)))
}

/// The value of `request`. It has its empty fields too.
pub(super) fn spec(request: &Attributes<'_>) -> Value {
    let user = request.user;
    let mut spec = json!({"user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
    if !request.resource_request {
        spec["nonResourceAttributes"] = json!({"path": request.path, "verb": request.verb});
        return spec;
    }
    let Attributes { namespace, verb, api_group, api_version, resource, subresource, name, .. } = request;
    let mut attributes = json!({"namespace": namespace, "verb": verb, "group": api_group, "version": api_version, "resource": resource,
        "subresource": subresource, "name": name});
    for (field, requirements) in [("fieldSelector", fields(request.field_selector)), ("labelSelector", labels(request.label_selector))] {
        if !requirements.is_empty() {
            attributes[field] = json!({"requirements": requirements});
        }
    }
    spec["resourceAttributes"] = attributes;
    spec
}

/// Converts a [`spec`] to what a webhook of `version` expects.
pub(super) fn to_wire(mut spec: Value, version: &str) -> Value {
    fn omit_empty(value: &mut Value) {
        if let Value::Object(fields) = value {
            fields.retain(|_, field| *field != "" && *field != json!([]) && *field != json!({}));
        }
    }
    if version == "v1beta1" {
        spec["group"] = std::mem::replace(&mut spec["groups"], json!([]));
    }
    omit_empty(&mut spec);
    for attributes in ["resourceAttributes", "nonResourceAttributes"] {
        spec.get_mut(attributes).into_iter().for_each(omit_empty);
    }
    spec
}

// A selector or requirement that cannot be expressed is left out, which only widens the request that has to be allowed.

fn fields(selector: &str) -> Vec<Value> {
    let requirements = FieldSelector::parse(selector).unwrap_or_default().requirements.into_iter();
    requirements.map(|one| json!({"key": one.path, "operator": if one.equal { "In" } else { "NotIn" }, "values": [one.value]})).collect()
}

fn labels(selector: &str) -> Vec<Value> {
    let describe = |requirement: &Requirement| match requirement {
        Requirement::In(key, values) => Some(json!({"key": key, "operator": "In", "values": values})),
        Requirement::NotIn(key, values) => Some(json!({"key": key, "operator": "NotIn", "values": values})),
        Requirement::Exists(key) => Some(json!({"key": key, "operator": "Exists", "values": []})),
        Requirement::DoesNotExist(key) => Some(json!({"key": key, "operator": "DoesNotExist", "values": []})),
        Requirement::GreaterThan(..) | Requirement::LessThan(..) => None,
    };
    LabelSelector::parse(selector).map(|selector| selector.requirements().iter().filter_map(describe).collect()).unwrap_or_default()
}
