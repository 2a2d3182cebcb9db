//! Validation of regular, init and ephemeral containers.

use std::collections::HashSet;

use tricorn_meta::{FieldError, names};

use super::spec::PodContext;
use super::{env, mounts, probe, resources, security};
use crate::validation::{ErrorList, Field};

/// The host ports of the containers seen so far.
#[derive(Default)]
pub(super) struct HostPorts(HashSet<String>);

impl HostPorts {
    /// Adds the host ports of one container, and reports duplicates.
    pub fn take(&mut self, ports: &Field<'_>, errors: &mut ErrorList) {
        for port in ports.items() {
            let host = port.get("hostPort");
            let Some(number) = host.int().filter(|n| *n != 0) else { continue };
            let key = format!("{}/{}/{number}", port.get("protocol").text(), port.get("hostIP").text());
            if self.0.contains(&key) {
                errors.push(FieldError::duplicate(&host.path, key));
            } else {
                self.0.insert(key);
            }
        }
    }
}

const RESTART_POLICIES: [&str; 3] = ["Always", "Never", "OnFailure"];

/// Validates a regular container.
pub(super) fn validate_regular<'a>(field: &Field<'a>, context: &PodContext<'a>, seen: &mut HashSet<&'a str>, errors: &mut ErrorList) {
    validate_common(field, context, seen, errors);
    probe::validate_probes_and_hooks(field, context, errors);
    validate_restart(field, errors);
}

/// Validates an init container, which is a sidecar if its restart policy is `Always`.
pub(super) fn validate_init<'a>(field: &Field<'a>, context: &PodContext<'a>, seen: &mut HashSet<&'a str>, errors: &mut ErrorList) {
    validate_common(field, context, seen, errors);
    validate_restart(field, errors);
    if field.get("restartPolicy").text() == "Always" {
        probe::validate_probes_and_hooks(field, context, errors);
        return;
    }
    for key in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
        if field.get(key).is_set() {
            field.get(key).forbidden("may not be set for init containers without restartPolicy=Always", errors);
        }
    }
    for policy in field.get("resizePolicy").items().map(|item| item.get("restartPolicy")) {
        if policy.text() == "RestartContainer" {
            policy.invalid("must not be set to 'RestartContainer' for non-sidecar initContainers", errors);
        }
    }
}

/// Validates an ephemeral container.
pub(super) fn validate_ephemeral<'a>(field: &Field<'a>, context: &PodContext<'a>, seen: &mut HashSet<&'a str>, errors: &mut ErrorList) {
    validate_common(field, context, seen, errors);
    let forbidden_fields = [
        "ports",
        "resources",
        "resizePolicy",
        "restartPolicy",
        "restartPolicyRules",
        "livenessProbe",
        "readinessProbe",
        "startupProbe",
        "lifecycle",
    ];
    for key in forbidden_fields {
        // `resources` is always serialized, so an empty one counts as unset.
        if field.get(key).is_set() && !(key == "resources" && field.get(key).is_empty()) {
            field.get(key).forbidden("cannot be set for an Ephemeral Container", errors);
        }
    }
}

/// Validates a container's own restart policy and rules.
fn validate_restart(field: &Field<'_>, errors: &mut ErrorList) {
    let (policy, rules) = (field.get("restartPolicy"), field.get("restartPolicyRules"));
    if policy.is_set() && !RESTART_POLICIES.contains(&policy.text()) {
        policy.unsupported(&RESTART_POLICIES, errors);
    }
    if !rules.is_empty() && !policy.is_set() {
        policy.required("must specify restartPolicy when restart rules are used", errors);
    }
    if rules.len() > 20 {
        errors.push(FieldError::too_many(&rules.path, rules.len(), 20));
    }
    for rule in rules.items() {
        rule.get("action").check_one_of(&["Restart", "RestartAllContainers"], errors);
        let codes = rule.get("exitCodes");
        if !codes.is_set() {
            codes.required("must be specified", errors);
            continue;
        }
        codes.get("operator").check_one_of(&["In", "NotIn"], errors);
        codes.get("values").check_max_items(255, errors);
    }
}

fn validate_common<'a>(field: &Field<'a>, context: &PodContext<'a>, seen: &mut HashSet<&'a str>, errors: &mut ErrorList) {
    let name = field.get("name");
    name.require_format(names::dns1123_label, errors);
    if !name.is_empty() {
        name.check_unique(seen, errors);
    }
    let image = field.get("image");
    if image.is_empty() {
        image.required("", errors);
    } else if context.is_pod {
        validate_image_whitespace(&image, errors);
    }
    field.get("terminationMessagePolicy").require_one_of(&["File", "FallbackToLogsOnError"], errors);
    validate_ports(&field.get("ports"), errors);
    env::validate_env(&field.get("env"), errors);
    env::validate_env_from(&field.get("envFrom"), errors);
    mounts::validate_mounts(field, context, errors);
    mounts::validate_devices(field, context, errors);
    field.get("imagePullPolicy").require_one_of(&["Always", "IfNotPresent", "Never"], errors);
    resources::validate_container_resources(&field.get("resources"), &context.claims, errors);
    validate_resize_policy(&field.get("resizePolicy"), context, errors);
    security::validate_container(&field.get("securityContext"), context.host_users, errors);
}

/// An image name must not have surrounding whitespace. Upstream does not check this in templates.
pub(super) fn validate_image_whitespace(image: &Field<'_>, errors: &mut ErrorList) {
    if image.text().trim() != image.text() {
        image.invalid("must not have leading or trailing whitespace", errors);
    }
}

fn validate_ports(ports: &Field<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for port in ports.items() {
        let name = port.get("name");
        if !name.is_empty() {
            let problem = names::port_name(name.text());
            if problem.is_empty() {
                name.check_unique(&mut seen, errors);
            }
            problem.into_iter().for_each(|problem| name.invalid(problem, errors));
        }
        let number = port.get("containerPort");
        match number.int().unwrap_or(0) {
            0 => number.required("", errors),
            n => names::port_number(n).into_iter().for_each(|problem| number.invalid(problem, errors)),
        }
        let host = port.get("hostPort");
        if let Some(n) = host.int().filter(|n| *n != 0) {
            names::port_number(n).into_iter().for_each(|problem| host.invalid(problem, errors));
        }
        port.get("protocol").require_one_of(&["SCTP", "TCP", "UDP"], errors);
    }
}

fn validate_resize_policy(list: &Field<'_>, context: &PodContext<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for item in list.items() {
        let (name, policy) = (item.get("resourceName"), item.get("restartPolicy"));
        name.with_path(item.path.clone()).check_unique(&mut seen, errors);
        name.with_path(list.path.clone()).require_one_of(&["cpu", "memory"], errors);
        let policy = policy.with_path(list.path.clone());
        policy.require_one_of(&["NotRequired", "RestartContainer"], errors);
        if context.restart == "Never" && policy.text() != "NotRequired" {
            policy.invalid_with_value(policy.text(), "must be 'NotRequired' when pod `restartPolicy` is 'Never'", errors);
        }
    }
}
