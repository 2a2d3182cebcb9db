//! Validation of admission webhook configurations.

use std::collections::HashSet;

use tricorn_meta::names;

use crate::admission_cel::{Compiler, Usage};
use crate::validation::{ErrorList, Field, metadata};

/// Validates a configuration of webhooks.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for hook in object.get("webhooks").items() {
        validate_webhook(&hook, errors);
        if !hook.get("name").is_empty() {
            hook.get("name").check_unique(&mut seen, errors);
        }
    }
}

fn validate_webhook(hook: &Field<'_>, errors: &mut ErrorList) {
    let name = hook.get("name");
    if name.require(errors) {
        let problem = names::dns1123_subdomain(name.text());
        if problem.is_empty() && name.text().split('.').count() < 3 {
            name.invalid("should be a domain with at least three segments separated by dots", errors);
        }
        problem.into_iter().for_each(|problem| name.invalid(problem, errors));
    }
    hook.get("rules").items().for_each(|r| validate_rule(&r, errors));
    hook.get("failurePolicy").check_one_of_if_set(&["Fail", "Ignore"], errors);
    hook.get("matchPolicy").check_one_of_if_set(&["Equivalent", "Exact"], errors);
    hook.get("reinvocationPolicy").check_one_of_if_set(&["IfNeeded", "Never"], errors);
    let effects = hook.get("sideEffects");
    if !effects.is_set() {
        effects.required("must specify one of None, NoneOnDryRun", errors);
    }
    effects.check_one_of_if_set(&["None", "NoneOnDryRun"], errors);
    let seconds = hook.get("timeoutSeconds");
    if seconds.int().is_some_and(|s| !(1..=30).contains(&s)) {
        seconds.invalid("the timeout value must be between 1 and 30 seconds", errors);
    }
    for key in ["namespaceSelector", "objectSelector"] {
        metadata::validate_selector(&hook.get(key), errors);
    }
    validate_client_config(&hook.get("clientConfig"), errors);
    validate_match_conditions(&hook.get("matchConditions"), &Compiler::for_webhook(), errors);
    validate_versions(&hook.get("admissionReviewVersions"), "must specify one of v1, v1beta1", errors);
}

/// Validates a webhook's location: a URL or a Service.
pub(super) fn validate_client_config(config: &Field<'_>, errors: &mut ErrorList) {
    let (url, service) = (config.get("url"), config.get("service"));
    match (url.is_set(), service.is_set()) {
        (true, false) => self::validate_url(&url, errors),
        (false, true) => self::validate_service(&service, errors),
        _ => config.required("exactly one of url or service is required", errors),
    }
}

fn validate_url(field: &Field<'_>, errors: &mut ErrorList) {
    const FORM: &str = "; desired format: https://host[/path]";
    let (scheme, rest) = field.text().split_once("://").unwrap_or(("", field.text()));
    if scheme != "https" {
        field.invalid_with_value(scheme, format!("'https' is the only allowed URL scheme{FORM}"), errors);
    }
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let authority = if scheme.is_empty() { "" } else { rest.split('/').next().unwrap_or_default() };
    let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
    if host.is_empty() {
        field.invalid_with_value("", format!("host must be specified{FORM}"), errors);
    }
    if let Some(user) = user {
        field.invalid_with_value(user, "user information is not permitted in the URL", errors);
    }
    if !fragment.is_empty() {
        field.invalid_with_value(fragment, "fragments are not permitted in the URL", errors);
    }
    if !query.is_empty() {
        field.invalid_with_value(query, "query parameters are not permitted in the URL", errors);
    }
}

fn validate_service(field: &Field<'_>, errors: &mut ErrorList) {
    field.require_fields(&["name", "namespace"], errors);
    let (port, path) = (field.get("port"), field.get("path"));
    if port.int().is_some_and(|n| !names::port_number(n).is_empty()) {
        port.invalid("port is not valid: must be between 1 and 65535, inclusive", errors);
    }
    if matches!(path.text(), "" | "/") {
        return;
    }
    let Some(inner) = path.text().strip_prefix('/') else { return path.invalid("must start with a '/'", errors) };
    for (i, segment) in inner.strip_suffix('/').unwrap_or(inner).split('/').enumerate() {
        if segment.is_empty() {
            path.invalid(format!("segment[{i}] may not be empty"), errors);
            continue;
        }
        names::dns1123_subdomain(segment).into_iter().for_each(|problem| path.invalid(format!("segment[{i}]: {problem}"), errors));
    }
}

/// Validates the review versions that a webhook accepts.
pub(super) fn validate_versions(list: &Field<'_>, message: &str, errors: &mut ErrorList) {
    if list.is_empty() {
        return list.required(message, errors);
    }
    let mut seen = HashSet::new();
    for version in list.items() {
        if !seen.insert(version.text()) {
            version.invalid("duplicate version", errors);
            continue;
        }
        version.check_format(names::dns1035_label, errors);
    }
    if !seen.iter().any(|v| matches!(*v, "v1" | "v1beta1")) {
        list.invalid("must include at least one of v1, v1beta1", errors);
    }
}

const CONDITIONS_MAX: usize = 64;

/// Validates a required expression. As upstream, errors show it without the space around it.
pub(super) fn validate_trimmed_expression(field: &Field<'_>, compiler: &Compiler, usage: Usage, errors: &mut ErrorList) {
    let source = field.text().trim();
    if source.is_empty() {
        field.required("", errors);
    } else if let Err(why) = compiler.compile(usage, source) {
        field.invalid_with_value(source, why, errors);
    }
}

/// Validates the match conditions of a webhook or a policy.
pub(super) fn validate_match_conditions(list: &Field<'_>, compiler: &Compiler, errors: &mut ErrorList) {
    list.check_max_items(CONDITIONS_MAX, errors);
    let mut seen = HashSet::new();
    for condition in list.items() {
        validate_trimmed_expression(&condition.get("expression"), compiler, Usage::MatchCondition, errors);
        let name = condition.get("name");
        name.require_format(names::qualified_name, errors);
        if !name.is_empty() {
            name.check_unique(&mut seen, errors);
        }
    }
}

/// Validates a rule of operations and resources.
pub(super) fn validate_rule(rule: &Field<'_>, errors: &mut ErrorList) {
    let star = |list: &Field<'_>| list.len() > 1 && list.items().any(|item| item.text() == "*");
    let operations = rule.get("operations");
    operations.require(errors);
    if star(&operations) {
        operations.invalid("if '*' is present, must not specify other operations", errors);
    }
    for operation in operations.items() {
        operation.check_one_of(&["*", "CONNECT", "CREATE", "DELETE", "UPDATE"], errors);
    }
    for (key, what) in [("apiGroups", "API groups"), ("apiVersions", "API versions")] {
        let list = rule.get(key);
        list.require(errors);
        if star(&list) {
            list.invalid(format!("if '*' is present, must not specify other {what}"), errors);
        }
    }
    for version in rule.get("apiVersions").items().filter(Field::is_empty) {
        version.required("", errors);
    }
    validate_resources(&rule.get("resources"), errors);
    rule.get("scope").check_one_of_if_set(&["*", "Cluster", "Namespaced"], errors);
}

/// Validates resources and subresources. No entry may repeat what a wildcard already covers.
fn validate_resources(list: &Field<'_>, errors: &mut ErrorList) {
    list.require(errors);
    let (mut all_subresources_of, mut all_resources_with) = (HashSet::new(), HashSet::new());
    let mut last_is_plain_resource = false;
    for item in list.items() {
        let text = item.text();
        if text.is_empty() {
            item.required("", errors);
            continue;
        }
        let Some((resource, subresource)) = text.split_once('/') else {
            last_is_plain_resource = text != "*";
            continue;
        };
        if all_subresources_of.contains(&resource) {
            item.invalid(format!("if '{resource}/*' is present, must not specify {text}"), errors);
        }
        if all_resources_with.contains(&subresource) {
            item.invalid(format!("if '*/{subresource}' is present, must not specify {text}"), errors);
        }
        if subresource == "*" {
            all_subresources_of.insert(resource);
        }
        if resource == "*" {
            all_resources_with.insert(subresource);
        }
    }
    let has = |text: &str| list.items().any(|item| item.text() == text);
    if list.len() > 1 && has("*/*") {
        list.invalid("if '*/*' is present, must not specify other resources", errors);
    }
    if has("*") && last_is_plain_resource {
        list.invalid("if '*' is present, must not specify other resources without subresources", errors);
    }
}
