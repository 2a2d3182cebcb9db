//! Validation of RBAC roles and bindings.

use tricorn_meta::{FieldError, names};

use crate::validation::{ErrorList, Field};

pub(super) fn validate(kind: &str, field: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "Role" => field.get("rules").items().for_each(|r| validate_policy_rule(&r, true, errors)),
        "ClusterRole" => {
            field.get("rules").items().for_each(|r| validate_policy_rule(&r, false, errors));
            let selectors = field.at("aggregationRule.clusterRoleSelectors");
            if field.get("aggregationRule").is_set() && selectors.is_empty() {
                selectors.required("at least one clusterRoleSelector required if aggregationRule is non-nil", errors);
            }
            for selector in selectors.items() {
                if crate::validation::metadata::validate_and_parse_selector(&selector, errors).is_none() {
                    selector.invalid("invalid label selector.", errors);
                }
            }
        }
        "RoleBinding" => validate_binding(field, &["Role", "ClusterRole"], true, errors),
        "ClusterRoleBinding" => validate_binding(field, &["ClusterRole"], false, errors),
        _ => {}
    }
}

fn validate_policy_rule(rule: &Field<'_>, namespaced: bool, errors: &mut ErrorList) {
    if rule.get("verbs").is_empty() {
        rule.get("verbs").required("verbs must contain at least one value", errors);
    }
    let urls = rule.get("nonResourceURLs");
    if !urls.is_empty() {
        if namespaced {
            urls.invalid("namespaced rules cannot apply to non-resource URLs", errors);
        }
        if ["apiGroups", "resources", "resourceNames"].iter().any(|k| !rule.get(k).is_empty()) {
            urls.invalid("rules cannot apply to both regular resources and non-resource URLs", errors);
        }
        return;
    }
    if rule.get("apiGroups").is_empty() {
        rule.get("apiGroups").required("resource rules must supply at least one api group", errors);
    }
    if rule.get("resources").is_empty() {
        rule.get("resources").required("resource rules must supply at least one resource", errors);
    }
}

fn validate_binding(field: &Field<'_>, kinds: &[&str], namespaced: bool, errors: &mut ErrorList) {
    let role = field.get("roleRef");
    let group = role.get("apiGroup");
    if group.text() != "rbac.authorization.k8s.io" {
        errors.push(FieldError::not_supported(&group.path, group.text(), &["rbac.authorization.k8s.io"]));
    }
    if !kinds.contains(&role.get("kind").text()) {
        errors.push(FieldError::not_supported(&role.get("kind").path, role.get("kind").text(), kinds));
    }
    role.get("name").require_format(names::path_segment, errors);
    for subject in field.get("subjects").items() {
        subject.get("name").require(errors);
        let group = subject.get("apiGroup");
        let expected = match subject.get("kind").text() {
            "ServiceAccount" => {
                subject.get("name").check_format_if_set(names::dns1123_subdomain, errors);
                if !namespaced && subject.get("namespace").is_empty() {
                    subject.get("namespace").required("", errors);
                }
                ""
            }
            "User" | "Group" => "rbac.authorization.k8s.io",
            other => {
                errors.push(FieldError::not_supported(&subject.get("kind").path, other, &["ServiceAccount", "User", "Group"]));
                continue;
            }
        };
        if group.text() != expected {
            errors.push(FieldError::not_supported(&group.path, group.text(), &[expected]));
        }
    }
}

/// The `roleRef` of a binding is immutable.
pub(super) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    object.get("roleRef").check_immutable(&old_object.get("roleRef"), errors);
}
