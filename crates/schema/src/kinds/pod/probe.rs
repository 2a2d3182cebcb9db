//! Validation of probes and lifecycle hooks.

use super::spec::PodContext;
use crate::validation::{ErrorList, Field};

/// Validates the probes and hooks of a regular or sidecar container.
pub(super) fn validate_probes_and_hooks(container: &Field<'_>, context: &PodContext<'_>, errors: &mut ErrorList) {
    let hooks = container.get("lifecycle");
    for hook in ["postStart", "preStop"].map(|key| hooks.get(key)).iter().filter(|h| h.is_set()) {
        validate_handler(hook, &["exec", "httpGet", "tcpSocket", "sleep"], context, errors);
    }
    for key in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let field = container.get(key);
        if !field.is_set() {
            continue;
        }
        validate_probe(&field, context, errors);
        if key == "readinessProbe" {
            let grace = field.get("terminationGracePeriodSeconds");
            if grace.is_set() {
                grace.invalid("must not be set for readinessProbes", errors);
            }
        } else if field.get("successThreshold").int().unwrap_or(0) != 1 {
            field.get("successThreshold").invalid_with_value(field.get("successThreshold").int().unwrap_or(0), "must be 1", errors);
        }
    }
}

fn validate_probe(field: &Field<'_>, context: &PodContext<'_>, errors: &mut ErrorList) {
    validate_handler(field, &["exec", "httpGet", "tcpSocket", "grpc"], context, errors);
    for key in ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"] {
        field.get(key).check_non_negative(errors);
    }
    let grace = field.get("terminationGracePeriodSeconds");
    if grace.int().is_some_and(|n| n <= 0) {
        grace.invalid("must be greater than 0", errors);
    }
}

fn validate_handler(field: &Field<'_>, kinds: &[&str], context: &PodContext<'_>, errors: &mut ErrorList) {
    let mut found = false;
    for kind in kinds {
        let handler = field.get(kind);
        if !handler.is_set() {
            continue;
        }
        if std::mem::replace(&mut found, true) {
            handler.forbidden("may not specify more than 1 handler type", errors);
            continue;
        }
        match *kind {
            "exec" => handler.require_fields(&["command"], errors),
            "httpGet" => validate_http(&handler, errors),
            "sleep" => validate_sleep(&handler, context, errors),
            _ => handler.get("port").check_port(errors),
        }
    }
    if !found {
        field.required("must specify a handler type", errors);
    }
}

fn validate_http(field: &Field<'_>, errors: &mut ErrorList) {
    field.get("path").require(errors);
    field.get("port").check_port(errors);
    field.get("scheme").check_one_of(&["HTTP", "HTTPS"], errors);
    let headers = field.get("httpHeaders");
    for name in headers.items().map(|h| h.get("name").with_path(headers.path.clone())) {
        name.check_format(header_name, errors);
    }
}

const HEADER: &str = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')";

fn header_name(name: &str) -> Vec<String> {
    if !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') { Vec::new() } else { vec![HEADER.to_owned()] }
}

fn validate_sleep(field: &Field<'_>, context: &PodContext<'_>, errors: &mut ErrorList) {
    let seconds = field.get("seconds").int().unwrap_or(0);
    if let Some(grace) = context.grace_seconds
        && (seconds < 0 || seconds > grace)
    {
        field.invalid_with_value(seconds, format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})"), errors);
    }
}
