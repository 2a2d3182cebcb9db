//! Validation of StorageVersionMigrations (KEP-4192).

use tricorn_meta::names;

use super::conditions;
use crate::validation::{ErrorList, Field};

/// Validates the resource to migrate. It need not exist.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let (group, resource) = (object.at("spec.resource.group"), object.at("spec.resource.resource"));
    let joined = |problems: Vec<String>| if problems.is_empty() { problems } else { vec![problems.join(",")] };
    if resource.is_empty() {
        resource.required("resource is required to be set", errors);
    }
    resource.check_format_if_set(|name| joined(names::dns1035_label(name)), errors);
    group.check_format_if_set(|name| joined(names::dns1123_subdomain(name)), errors);
}

/// Validates a write of the status. The resource version and the outcome are final.
pub(super) fn validate_status(status: &Field<'_>, old: &Field<'_>, errors: &mut ErrorList) {
    let (version, list) = (status.get("resourceVersion"), status.get("conditions"));
    if version.text().starts_with('0') || !version.text().bytes().all(|byte| byte.is_ascii_digit()) {
        version.invalid(format!("resource version is not well formed: {}", version.text()), errors);
    }
    conditions::validate(&list, errors);
    if !old.get("resourceVersion").is_empty() {
        version.check_immutable_text(&old.get("resourceVersion"), errors);
    }
    if holds(status, "Succeeded") && holds(status, "Failed") {
        list.invalid("Both success and failed conditions cannot be true at the same time", errors);
    }
    for (kind, name) in [("Succeeded", "Success"), ("Failed", "Failed")] {
        if holds(old, kind) && !holds(status, kind) {
            list.invalid(format!("{name} condition cannot be set to false once it is true"), errors);
        }
    }
}

fn holds(status: &Field<'_>, kind: &str) -> bool {
    status.get("conditions").items().any(|condition| condition.get("type").text() == kind && condition.get("status").text() == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::kinds::{validate_create, validate_update};

    const GROUP: &str = "storagemigration.k8s.io";
    const KIND: &str = "StorageVersionMigration";

    fn migration(group: &str, resource: &str, status: &Value) -> Value {
        let spec = json!({"resource": {"group": group, "resource": resource}});
        json!({"metadata": {"name": "m", "resourceVersion": "1"}, "spec": spec, "status": status})
    }

    fn assert_only(errors: &[tricorn_meta::FieldError], expected: Option<&str>) {
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(errors.len(), usize::from(expected.is_some()), "{errors:?}");
        assert!(errors.iter().zip(expected).all(|(error, expected)| error.contains(expected)), "{errors:?}");
    }

    #[test]
    fn the_resource_is_a_plural_name_and_is_immutable() {
        let of = |group, resource| migration(group, resource, &json!({}));
        for (group, resource, expected) in [
            ("", "secrets", None),
            ("apps", "", Some("resource is required to be set")),
            ("", "deployments.apps", Some("spec.resource.resource: Invalid")),
            ("apps/v1", "deployments", Some("spec.resource.group: Invalid")),
        ] {
            assert_only(&validate_create(GROUP, KIND, false, &of(group, resource)), expected);
        }
        assert_only(&validate_update(GROUP, KIND, &of("", "pods"), &of("", "secrets"), None), Some("field is immutable"));
    }

    #[test]
    fn the_outcome_and_the_resource_version_are_final() {
        let holding = |kinds: &[&str]| {
            let condition = |kind| json!({"type": kind, "status": "True", "reason": "R", "lastTransitionTime": "2026-01-01T00:00:00Z"});
            json!({"conditions": Vec::from_iter(kinds.iter().map(condition))})
        };
        let at = |version: &str| json!({"resourceVersion": version});
        for (old, new, expected) in [
            (holding(&["Running"]), holding(&["Succeeded"]), None),
            (holding(&[]), holding(&["Succeeded", "Failed"]), Some("Both success and failed")),
            (holding(&["Succeeded"]), holding(&[]), Some("Success condition cannot")),
            (holding(&["Failed"]), holding(&["Succeeded"]), Some("Failed condition cannot")),
            (json!({}), at("70"), None),
            (json!({}), at("-1"), Some("not well formed")),
            (at("70"), at("71"), Some("field is immutable")),
        ] {
            let [old, new] = [old, new].map(|status| migration("", "secrets", &status));
            assert_only(&validate_update(GROUP, KIND, &new, &old, Some("status")), expected);
        }
    }
}
