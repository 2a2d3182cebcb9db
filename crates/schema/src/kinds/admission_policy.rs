//! Validation of admission policies and their bindings.

use std::collections::HashSet;

use tricorn_meta::field::truncate_to_bytes;
use tricorn_meta::{FieldError, names};

use super::webhook;
use crate::admission_cel::{Compiler, Usage};
use crate::validation::{ErrorList, Field, metadata};

pub(super) fn validate(kind: &str, object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    match kind {
        "ValidatingAdmissionPolicy" => {
            let compiler = validate_policy(&spec, errors);
            validate_validations(object, &spec, &compiler, errors);
        }
        "MutatingAdmissionPolicy" => {
            let compiler = validate_policy(&spec, errors);
            validate_no_delete_operation(&spec.get("matchConstraints"), errors);
            if spec.get("mutations").is_empty() {
                spec.get("mutations").required("mutations must contain at least one item", errors);
            }
            spec.get("mutations").items().for_each(|m| validate_mutation(&m, &compiler, errors));
            spec.get("reinvocationPolicy").require_one_of(&["IfNeeded", "Never"], errors);
        }
        "ValidatingAdmissionPolicyBinding" => {
            validate_binding(&spec, errors);
            validate_actions(&spec.get("validationActions"), errors);
        }
        "MutatingAdmissionPolicyBinding" => {
            validate_binding(&spec, errors);
            validate_no_delete_operation(&spec.get("matchResources"), errors);
        }
        _ => {}
    }
}

/// A mutating policy cannot match DELETE.
fn validate_no_delete_operation(matching: &Field<'_>, errors: &mut ErrorList) {
    let reported = matching.path.child("resourceRules").child("operations");
    for operation in matching.get("resourceRules").items().flat_map(|rule| rule.get("operations").items()) {
        operation.with_path(reported.clone()).check_one_of_if_set(&["*", "CONNECT", "CREATE", "UPDATE"], errors);
    }
}

/// Validates that a mutation has exactly the field that its `patchType` names.
fn validate_mutation(field: &Field<'_>, compiler: &Compiler, errors: &mut ErrorList) {
    let kind = field.get("patchType");
    kind.require_one_of(&["ApplyConfiguration", "JSONPatch"], errors);
    let (own, other, usage) = match kind.text() {
        "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", Usage::ApplyConfiguration),
        "JSONPatch" => ("jsonPatch", "applyConfiguration", Usage::JsonPatch),
        _ => return,
    };
    let (patch, stray) = (field.get(own), field.get(other));
    if !patch.is_set() {
        patch.required(&format!("must be specified when patchType is {}", kind.text()), errors);
    } else {
        webhook::validate_trimmed_expression(&patch.get("expression"), compiler, usage, errors);
    }
    if stray.is_set() {
        stray.invalid_with_value(format!("{{{other}}}"), format!("must not be specified when patchType is {}", kind.text()), errors);
    }
}

/// Validates what both kinds of policy have, and returns a compiler that knows the policy's variables.
fn validate_policy(spec: &Field<'_>, errors: &mut ErrorList) -> Compiler {
    let mut compiler = Compiler::for_policy(spec.value);
    spec.get("failurePolicy").check_one_of_if_set(&["Fail", "Ignore"], errors);
    if spec.get("paramKind").is_set() {
        validate_param_kind(&spec.get("paramKind"), errors);
    }
    let matching = spec.get("matchConstraints");
    if !matching.is_set() {
        matching.required("", errors);
    } else {
        validate_match_resources(&matching, errors);
        matching.get("resourceRules").require(errors);
    }
    webhook::validate_match_conditions(&spec.get("matchConditions"), &compiler, errors);
    for variable in spec.get("variables").items() {
        let (name, expression) = (variable.get("name"), variable.get("expression"));
        if name.text().trim().is_empty() {
            name.required("name is not specified", errors);
        } else if !is_identifier(name.text()) {
            name.invalid("must be a valid CEL identifier", errors);
        }
        if expression.text().trim().is_empty() {
            expression.required("expression is not specified", errors);
        } else if let Err(why) = compiler.add_variable(name.text(), expression.text()) {
            expression.invalid(why, errors);
        }
    }
    compiler
}

/// CEL's reserved words.
const RESERVED: &str =
    "as break const continue else false for function if import in let loop namespace null package return true var void while";

fn is_identifier(name: &str) -> bool {
    let word = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    name.bytes().all(word) && !name.starts_with(|c: char| c.is_ascii_digit()) && !RESERVED.split(' ').any(|word| word == name)
}

fn validate_param_kind(field: &Field<'_>, errors: &mut ErrorList) {
    let (version, kind) = (field.get("apiVersion"), field.get("kind"));
    if version.require(errors) {
        let (group, name) = version.text().split_once('/').unwrap_or(("", version.text()));
        let problems = if group.is_empty() { Vec::new() } else { names::dns1123_subdomain(group) };
        if name.contains('/') {
            version.invalid(format!("unexpected GroupVersion string: {}", version.text()), errors);
        } else if !problems.is_empty() {
            version.invalid_with_value(group, problems.join(","), errors);
        } else if name.is_empty() {
            version.invalid("version must be specified", errors);
        } else if !names::dns1035_label(name).is_empty() {
            version.invalid_with_value(name, names::dns1035_label(name).join(","), errors);
        }
    }
    if kind.require(errors) {
        let problems = names::dns1035_label(&kind.text().to_lowercase());
        if !problems.is_empty() {
            kind.invalid(format!("may have mixed case, but should otherwise match: {}", problems.join(",")), errors);
        }
    }
}

fn validate_match_resources(field: &Field<'_>, errors: &mut ErrorList) {
    field.get("matchPolicy").check_one_of_if_set(&["Equivalent", "Exact"], errors);
    for key in ["namespaceSelector", "objectSelector"] {
        metadata::validate_selector(&field.get(key), errors);
    }
    for rule in ["resourceRules", "excludeResourceRules"].map(|key| field.get(key)).iter().flat_map(Field::items) {
        let mut seen = HashSet::new();
        for name in rule.get("resourceNames").items() {
            name.check_format(names::path_segment, errors);
            name.check_unique(&mut seen, errors);
        }
        webhook::validate_rule(&rule, errors);
    }
}

const AUDIT_ANNOTATIONS_MAX: usize = 20;
const ANNOTATION_MAX_BYTES: usize = 5 * 1024;

fn validate_validations(object: &Field<'_>, spec: &Field<'_>, compiler: &Compiler, errors: &mut ErrorList) {
    let (validations, annotations) = (spec.get("validations"), spec.get("auditAnnotations"));
    if validations.is_empty() && annotations.is_empty() {
        for list in [&validations, &annotations] {
            list.required("validations or auditAnnotations must contain at least one item", errors);
        }
        return;
    }
    for rule in validations.items() {
        let (expression, message, dynamic) = (rule.get("expression"), rule.get("message"), rule.get("messageExpression"));
        if expression.text().trim().is_empty() {
            expression.required("expression is not specified", errors);
        } else if let Err(why) = compiler.compile(Usage::Validation, expression.text()) {
            expression.invalid(why, errors);
        }
        if !dynamic.is_empty() {
            if dynamic.text().trim().is_empty() {
                dynamic.invalid("must be non-empty if specified", errors);
            } else if let Err(why) = compiler.compile(Usage::Message, dynamic.text()) {
                dynamic.invalid(why, errors);
            }
        }
        let trimmed = message.text().trim();
        if !message.is_empty() && trimmed.is_empty() {
            message.invalid("must be non-empty if specified", errors);
        } else if trimmed.contains(['\n', '\r']) {
            message.invalid("must not contain line breaks", errors);
        }
        rule.get("reason").check_one_of_if_set(&["Forbidden", "Invalid", "RequestEntityTooLarge"], errors);
    }
    if annotations.len() > AUDIT_ANNOTATIONS_MAX {
        annotations.invalid(format!("must not have more than {AUDIT_ANNOTATIONS_MAX} auditAnnotations"), errors);
    }
    let mut seen = HashSet::new();
    for annotation in annotations.items() {
        let (key, expression) = (annotation.get("key"), annotation.get("valueExpression"));
        let whole = format!("{}/{}", truncate_to_bytes(object.at("metadata.name").text(), names::MAX_DNS_SUBDOMAIN_BYTES + 1), key.text());
        names::qualified_name(&whole).into_iter().for_each(|problem| errors.push(FieldError::invalid(&key.path, whole.as_str(), problem)));
        key.check_unique(&mut seen, errors);
        if expression.text().trim().is_empty() {
            expression.required("valueExpression is not specified", errors);
        } else if expression.text().trim().len() > ANNOTATION_MAX_BYTES {
            expression.required(&format!("must not exceed {ANNOTATION_MAX_BYTES} bytes in length"), errors);
        } else if let Err(why) = compiler.compile(Usage::AuditAnnotation, expression.text().trim()) {
            expression.invalid(why, errors);
        }
    }
}

fn validate_binding(spec: &Field<'_>, errors: &mut ErrorList) {
    spec.get("policyName").require_format(names::dns1123_subdomain, errors);
    let params = spec.get("paramRef");
    if params.is_set() {
        let (name, selector, action) = (params.get("name"), params.get("selector"), params.get("parameterNotFoundAction"));
        name.check_format_if_set(names::path_segment, errors);
        metadata::validate_selector(&selector, errors);
        match (name.is_empty(), selector.is_set()) {
            (true, false) => params.required("one of name or selector must be specified", errors),
            (false, true) => [name, selector].iter().for_each(|field| field.forbidden("name and selector are mutually exclusive", errors)),
            _ => {}
        }
        action.require_one_of(&["Deny", "Allow"], errors);
    }
    validate_match_resources(&spec.get("matchResources"), errors);
}

fn validate_actions(list: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for action in list.items() {
        action.check_one_of(&["Audit", "Deny", "Warn"], errors);
        action.check_unique(&mut seen, errors);
    }
    if seen.contains(&"Deny") && seen.contains(&"Warn") {
        list.invalid("must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)", errors);
    }
    if seen.is_empty() {
        list.required("at least one validation action is required", errors);
    }
}
