//! Admission policies and their bindings. Expressions are taken as text: what they mean is for whoever evaluates them.

use std::collections::HashSet;

use tricorn_meta::field::beginning;
use tricorn_meta::{FieldError, names};

use super::check::{At, Errors};
use super::{metadata, webhook};

pub(super) fn rules(kind: &str, at: &At<'_>, errors: &mut Errors) {
    let spec = at.get("spec");
    match kind {
        "ValidatingAdmissionPolicy" => {
            policy(&spec, errors);
            validations(at, &spec, errors);
        }
        "MutatingAdmissionPolicy" => {
            policy(&spec, errors);
            no_deletions(&spec.get("matchConstraints"), errors);
            spec.get("reinvocationPolicy").one_of(&["IfNeeded", "Never"], errors);
            if spec.get("mutations").is_empty() {
                spec.get("mutations").required("mutations must contain at least one item", errors);
            }
            spec.get("mutations").items().for_each(|m| mutation(&m, errors));
        }
        "ValidatingAdmissionPolicyBinding" => {
            binding(&spec, errors);
            actions(&spec.get("validationActions"), errors);
        }
        "MutatingAdmissionPolicyBinding" => {
            binding(&spec, errors);
            no_deletions(&spec.get("matchResources"), errors);
        }
        _ => {}
    }
}

/// What is deleted cannot be changed on its way.
fn no_deletions(matching: &At<'_>, errors: &mut Errors) {
    let told = matching.path.child("resourceRules").child("operations");
    for operation in matching.get("resourceRules").items().flat_map(|rule| rule.get("operations").items()) {
        operation.told_at(told.clone()).one_of(&["*", "CONNECT", "CREATE", "UPDATE"], errors);
    }
}

/// A change is written in one of two ways: the type says which, and its field has the expression.
fn mutation(at: &At<'_>, errors: &mut Errors) {
    let kind = at.get("patchType");
    kind.required_one_of(&["ApplyConfiguration", "JSONPatch"], errors);
    let (own, other) = match kind.text() {
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch"),
        "JSONPatch" => ("jsonPatch", "applyConfiguration"),
        _ => return,
    };
    let (patch, stray) = (at.get(own), at.get(other));
    if !patch.is_set() {
        patch.required(&format!("must be specified when patchType is {}", kind.text()), errors);
    } else if patch.get("expression").text().trim().is_empty() {
        patch.get("expression").required("", errors);
    }
    if stray.is_set() {
        stray.invalid_as(format!("{{{other}}}"), format!("must not be specified when patchType is {}", kind.text()), errors);
    }
}

fn policy(spec: &At<'_>, errors: &mut Errors) {
    spec.get("failurePolicy").one_of(&["Fail", "Ignore"], errors);
    if spec.get("paramKind").is_set() {
        param_kind(&spec.get("paramKind"), errors);
    }
    let matching = spec.get("matchConstraints");
    if !matching.is_set() {
        matching.required("", errors);
    } else {
        match_resources(&matching, errors);
        matching.get("resourceRules").need(errors);
    }
    webhook::conditions(&spec.get("matchConditions"), errors);
    for variable in spec.get("variables").items() {
        let (name, expression) = (variable.get("name"), variable.get("expression"));
        if name.text().trim().is_empty() {
            name.required("name is not specified", errors);
        } else if !is_identifier(name.text()) {
            name.invalid("must be a valid CEL identifier", errors);
        }
        if expression.text().trim().is_empty() {
            expression.required("expression is not specified", errors);
        }
    }
}

/// Words that CEL keeps for itself.
const RESERVED: &str =
    "as break const continue else false for function if import in let loop namespace null package return true var void while";

fn is_identifier(name: &str) -> bool {
    let word = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    name.bytes().all(word) && !name.starts_with(|c: char| c.is_ascii_digit()) && !RESERVED.split(' ').any(|word| word == name)
}

fn param_kind(at: &At<'_>, errors: &mut Errors) {
    let (version, kind) = (at.get("apiVersion"), at.get("kind"));
    if version.need(errors) {
        let (group, name) = version.text().split_once('/').unwrap_or(("", version.text()));
        let wrong = if group.is_empty() { Vec::new() } else { names::dns1123_subdomain(group) };
        if name.contains('/') {
            version.invalid(format!("unexpected GroupVersion string: {}", version.text()), errors);
        } else if !wrong.is_empty() {
            version.invalid_as(group, wrong.join(","), errors);
        } else if name.is_empty() {
            version.invalid("version must be specified", errors);
        } else if !names::dns1035_label(name).is_empty() {
            version.invalid_as(name, names::dns1035_label(name).join(","), errors);
        }
    }
    if kind.need(errors) {
        let wrong = names::dns1035_label(&kind.text().to_lowercase());
        if !wrong.is_empty() {
            kind.invalid(format!("may have mixed case, but should otherwise match: {}", wrong.join(",")), errors);
        }
    }
}

fn match_resources(at: &At<'_>, errors: &mut Errors) {
    at.get("matchPolicy").one_of(&["Equivalent", "Exact"], errors);
    for key in ["namespaceSelector", "objectSelector"] {
        metadata::selector(&at.get(key), errors);
    }
    for rule in ["resourceRules", "excludeResourceRules"].map(|key| at.get(key)).iter().flat_map(At::items) {
        let mut seen = HashSet::new();
        for name in rule.get("resourceNames").items() {
            name.named(names::path_segment, errors);
            name.unique(&mut seen, errors);
        }
        webhook::operations(&rule, errors);
    }
}

const ANNOTATIONS_MAX: usize = 20;
const ANNOTATION_MAX_BYTES: usize = 5 * 1024;

fn validations(at: &At<'_>, spec: &At<'_>, errors: &mut Errors) {
    let (validations, notes) = (spec.get("validations"), spec.get("auditAnnotations"));
    if validations.is_empty() && notes.is_empty() {
        for list in [&validations, &notes] {
            list.required("validations or auditAnnotations must contain at least one item", errors);
        }
        return;
    }
    for rule in validations.items() {
        let (expression, message, dynamic) = (rule.get("expression"), rule.get("message"), rule.get("messageExpression"));
        if expression.text().trim().is_empty() {
            expression.required("expression is not specified", errors);
        }
        if !dynamic.is_empty() && dynamic.text().trim().is_empty() {
            dynamic.invalid("must be non-empty if specified", errors);
        }
        let trimmed = message.text().trim();
        if !message.is_empty() && trimmed.is_empty() {
            message.invalid("message must be non-empty if specified", errors);
        } else if trimmed.contains(['\n', '\r']) {
            message.invalid("message must not contain line breaks", errors);
        }
        rule.get("reason").one_of(&["Forbidden", "Invalid", "RequestEntityTooLarge"], errors);
    }
    if notes.len() > ANNOTATIONS_MAX {
        notes.invalid(format!("must not have more than {ANNOTATIONS_MAX} auditAnnotations"), errors);
    }
    let mut seen = HashSet::new();
    for note in notes.items() {
        let (key, expression) = (note.get("key"), note.get("valueExpression"));
        let whole = format!("{}/{}", beginning(at.at("metadata.name").text(), names::DNS_SUBDOMAIN_MAX + 1), key.text());
        names::qualified_name(&whole).into_iter().for_each(|wrong| errors.push(FieldError::invalid(&key.path, whole.as_str(), wrong)));
        key.unique(&mut seen, errors);
        if expression.text().trim().is_empty() {
            expression.required("valueExpression is not specified", errors);
        } else if expression.text().trim().len() > ANNOTATION_MAX_BYTES {
            expression.required(&format!("must not exceed {ANNOTATION_MAX_BYTES} bytes in length"), errors);
        }
    }
}

fn binding(spec: &At<'_>, errors: &mut Errors) {
    spec.get("policyName").need_named(names::dns1123_subdomain, errors);
    let params = spec.get("paramRef");
    if params.is_set() {
        let (name, selector, action) = (params.get("name"), params.get("selector"), params.get("parameterNotFoundAction"));
        name.maybe_named(names::path_segment, errors);
        metadata::selector(&selector, errors);
        match (name.is_empty(), selector.is_set()) {
            (true, false) => params.required("one of name or selector must be specified", errors),
            (false, true) => [name, selector].iter().for_each(|at| at.forbidden("name and selector are mutually exclusive", errors)),
            _ => {}
        }
        action.required_one_of(&["Deny", "Allow"], errors);
    }
    match_resources(&spec.get("matchResources"), errors);
}

fn actions(list: &At<'_>, errors: &mut Errors) {
    let mut seen = HashSet::new();
    for action in list.items() {
        action.always_one_of(&["Audit", "Deny", "Warn"], errors);
        action.unique(&mut seen, errors);
    }
    if seen.contains(&"Deny") && seen.contains(&"Warn") {
        list.invalid("must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)", errors);
    }
    if seen.is_empty() {
        list.required("at least one validation action is required", errors);
    }
}
