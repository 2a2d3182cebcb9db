//! Warnings for pods and pod templates.

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use tricorn_meta::{FieldPath, Quantity, names};

use super::{Warnings, add_warning, addresses, paths, volumes};
use crate::validation::Field;

/// Deprecated node labels and their warnings.
const NODE_LABELS: [(&str, &str); 5] = [
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    ("failure-domain.beta.kubernetes.io/region", "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead"),
    ("failure-domain.beta.kubernetes.io/zone", "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"),
    ("beta.kubernetes.io/instance-type", "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead"),
];

/// The warning for an AppArmor annotation.
pub(super) const APP_ARMOR: &str = "deprecated since v1.30; use the \"appArmorProfile\" field instead";

/// The warning for a node label, if it is deprecated.
pub(super) fn label_deprecation(label: &str) -> Option<&'static str> {
    NODE_LABELS.iter().find(|(old, _)| *old == label).map(|(_, message)| *message)
}

/// Warns about deprecated node labels among the keys of a map.
pub(super) fn warn_node_labels(map: &Field<'_>, warnings: &mut Warnings) {
    for (key, value) in map.entries() {
        label_deprecation(key).into_iter().for_each(|message| add_warning(&value.path, message, warnings));
    }
}

/// Warns if the string is a deprecated node label.
pub(super) fn warn_node_label(field: &Field<'_>, warnings: &mut Warnings) {
    if let Some(message) = label_deprecation(field.text()) {
        add_warning(&field.path, &format!("{} is {message}", field.text()), warnings);
    }
}

/// Warns about a node selector term. In a preferred term, invalid label values pass validation but match nothing.
pub(super) fn warn_node_term(term: &Field<'_>, preferred: bool, warnings: &mut Warnings) {
    for expression in term.get("matchExpressions").items() {
        warn_node_label(&expression.get("key"), warnings);
        for value in expression.get("values").items().filter(|_| preferred) {
            for problem in names::label_value(value.text()) {
                add_warning(&value.path, &format!("{} is invalid, {problem}", value.text()), warnings);
            }
        }
    }
}

/// Warns about a fractional number of bytes.
pub(super) fn warn_fractional_bytes(amounts: &Field<'_>, resource: &str, warnings: &mut Warnings) {
    let amount = amounts.value.get(resource).and_then(Quantity::from_json);
    if let Some(amount) = amount.filter(|amount| amount.milli_value() % 1000 != 0) {
        add_warning(&amounts.path.key(resource), &format!("fractional byte value \"{amount}\" is invalid, must be an integer"), warnings);
    }
}

pub(super) fn warn_pod(object: &Field<'_>, warnings: &mut Warnings) {
    warn_pod_spec(&object.get("spec"), &object.at("metadata.annotations"), false, warnings);
}

pub(super) fn warn_template(object: &Field<'_>, warnings: &mut Warnings) {
    warn_pod_spec(&object.get("spec"), &object.at("metadata.annotations"), true, warnings);
}

const NULL_SELECTOR: &str = "a null labelSelector results in matching no pod";

fn warn_pod_spec(spec: &Field<'_>, annotations: &Field<'_>, is_template: bool, warnings: &mut Warnings) {
    warn_node_selection(spec, warnings);
    warn_annotations(annotations, warnings);
    for volume in spec.get("volumes").items() {
        volumes::warn_removed_types(&volume, warnings);
        let claim = volume.at("ephemeral.volumeClaimTemplate.spec");
        volumes::warn_claim(&claim, warnings);
    }
    paths::warn_overlapping(&spec.get("volumes"), warnings);
    warn_duplicates(&spec.get("hostAliases"), "ip", warnings);
    warn_duplicates(&spec.get("imagePullSecrets"), "name", warnings);
    for name in spec.get("imagePullSecrets").items().map(|secret| secret.get("name")).filter(Field::is_empty) {
        add_warning(&name.path, "invalid empty name \"\"", warnings);
    }
    ["memory", "ephemeral-storage"].iter().for_each(|resource| warn_fractional_bytes(&spec.get("overhead"), resource, warnings));
    warn_profiles(spec, annotations, is_template, warnings);
    containers(spec).for_each(|container| warn_resources_and_env(&container, warnings));
    warn_ports(spec, warnings);
    warn_port_names(spec, warnings);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.int().is_some_and(|seconds| seconds < 0) {
        add_warning(&grace.path, "must be >= 0; negative values are invalid and will be treated as 1", warnings);
    }
    warn_pod_affinity(spec, warnings);
    spec.at("dnsConfig.nameservers").items().for_each(|server| addresses::warn_ip(&server, warnings));
    spec.get("hostAliases").items().for_each(|alias| addresses::warn_ip(&alias.get("ip"), warnings));
}

/// Warns about the node selector, node affinity and topology spread constraints.
fn warn_node_selection(spec: &Field<'_>, warnings: &mut Warnings) {
    warn_node_labels(&spec.get("nodeSelector"), warnings);
    let affinity = spec.at("affinity.nodeAffinity");
    for term in affinity.at("requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms").items() {
        warn_node_term(&term, false, warnings);
    }
    for term in affinity.get("preferredDuringSchedulingIgnoredDuringExecution").items() {
        warn_node_term(&term.get("preference"), true, warnings);
    }
    for constraint in spec.get("topologySpreadConstraints").items() {
        warn_node_label(&constraint.get("topologyKey"), warnings);
        if !constraint.get("labelSelector").is_set() {
            add_warning(&constraint.get("labelSelector").path, NULL_SELECTOR, warnings);
        }
    }
}

/// Warns about pod affinity terms without a label selector.
fn warn_pod_affinity(spec: &Field<'_>, warnings: &mut Warnings) {
    for affinity in ["podAffinity", "podAntiAffinity"].map(|key| spec.get("affinity").get(key)) {
        let required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution").items().collect::<Vec<_>>();
        let preferred = affinity.get("preferredDuringSchedulingIgnoredDuringExecution");
        let preferred = preferred.items().map(|term| term.get("podAffinityTerm"));
        for selector in required.into_iter().chain(preferred).map(|term| term.get("labelSelector")).filter(|s| !s.is_set()) {
            add_warning(&selector.path, NULL_SELECTOR, warnings);
        }
    }
}

/// Warns about annotations that no longer have an effect.
fn warn_annotations(annotations: &Field<'_>, warnings: &mut Warnings) {
    for (key, field, since) in [
        ("scheduler.alpha.kubernetes.io/critical-pod", "priorityClassName", "v1.16+"),
        ("security.alpha.kubernetes.io/sysctls", "sysctls", "v1.11+"),
        ("security.alpha.kubernetes.io/unsafe-sysctls", "sysctls", "v1.11+"),
    ] {
        if annotations.value.get(key).is_some() {
            add_warning(&annotations.path.key(key), &format!("non-functional in {since}; use the \"{field}\" field instead"), warnings);
        }
    }
}

/// Warns about seccomp and AppArmor annotations that fields have replaced.
fn warn_profiles(spec: &Field<'_>, annotations: &Field<'_>, is_template: bool, warnings: &mut Warnings) {
    let mut old = |key: String, message: &str| {
        if annotations.value.get(&key).is_some() {
            add_warning(&annotations.path.key(&key), message, warnings);
        }
    };
    let lacks = |of: &Field<'_>, field: &str| !of.get("securityContext").get(field).is_set();
    const SECCOMP: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
    if lacks(spec, "seccompProfile") {
        old("seccomp.security.alpha.kubernetes.io/pod".to_owned(), SECCOMP);
    }
    for container in containers(spec) {
        let name = container.get("name").text();
        if lacks(&container, "seccompProfile") {
            old(format!("container.seccomp.security.alpha.kubernetes.io/{name}"), SECCOMP);
        }
        if is_template && lacks(spec, "appArmorProfile") && lacks(&container, "appArmorProfile") {
            old(format!("container.apparmor.security.beta.kubernetes.io/{name}"), APP_ARMOR);
        }
    }
}

/// The init, regular and ephemeral containers.
fn containers<'a>(spec: &Field<'a>) -> impl Iterator<Item = Field<'a>> + use<'a> {
    let lists = ["initContainers", "containers", "ephemeralContainers"].map(|list| spec.get(list));
    lists.into_iter().flat_map(|list| list.items())
}

/// Warns about items whose `key` repeats that of an earlier item.
fn warn_duplicates(list: &Field<'_>, key: &str, warnings: &mut Warnings) {
    let mut seen = HashSet::new();
    for field in list.items().map(|item| item.get(key)) {
        if !seen.insert(field.text()) {
            add_warning(&field.path, &format!("duplicate {key} {:?}", field.text()), warnings);
        }
    }
}

fn warn_resources_and_env(container: &Field<'_>, warnings: &mut Warnings) {
    for resource in ["memory", "ephemeral-storage"] {
        ["limits", "requests"].iter().for_each(|list| warn_fractional_bytes(&container.get("resources").get(list), resource, warnings));
    }
    let mut seen = HashSet::new();
    for variable in container.get("env").items() {
        let (name, value) = (variable.get("name").text(), variable.get("value").text());
        if seen.insert(name) {
            continue;
        }
        // Extending the earlier value is fine: `X=$(X):more`.
        let itself = format!("$({name})");
        if variable.get("valueFrom").is_set() || value == itself || !value.contains(&itself) {
            add_warning(&variable.path, &format!("hides previous definition of {name:?}, which may be dropped when using apply"), warnings);
        }
    }
}

/// Each port is compared with at most this many earlier ports of the same number. Otherwise the warnings would grow quadratically.
const MAX_PORTS_COMPARED: usize = 8;

/// A port's host IP, host port and field path.
type Port<'a> = (&'a str, i64, FieldPath);

/// Warns about conflicting ports. All containers share the pod's network.
fn warn_ports(spec: &Field<'_>, warnings: &mut Warnings) {
    let mut seen: HashMap<(i64, &str), Vec<Port<'_>>> = HashMap::new();
    for port in containers(spec).flat_map(|container| container.get("ports").items()) {
        let (address, host) = (port.get("hostIP").text(), port.get("hostPort").int().unwrap_or(0));
        if !address.is_empty() && host == 0 {
            add_warning(&port.path, &format!("hostIP set without hostPort: {}", format_port(port.value)), warnings);
        }
        let others = seen.entry((port.get("containerPort").int().unwrap_or(0), port.get("protocol").text())).or_default();
        for (other_address, other_host, other) in &*others {
            let what = if (address, host) == (*other_address, *other_host) {
                "duplicate"
            } else if host == 0 || *other_host == 0 {
                "overlapping"
            } else if host == *other_host && address.is_empty() != other_address.is_empty() {
                "dangerously ambiguous"
            } else {
                continue;
            };
            add_warning(&port.path, &format!("{what} port definition with {other}"), warnings);
        }
        if others.len() < MAX_PORTS_COMPARED {
            others.push((address, host, port.path));
        }
    }
}

/// Warns about duplicate port names, of which only the first is used.
fn warn_port_names(spec: &Field<'_>, warnings: &mut Warnings) {
    let mut seen: HashMap<&str, FieldPath> = HashMap::new();
    for port in containers(spec).flat_map(|container| container.get("ports").items()) {
        let name = port.get("name").text();
        if name.is_empty() {
            continue;
        }
        match seen.get(name) {
            Some(first) => {
                let message =
                    format!("duplicate port name {name:?} with {first}, services and probes that select ports by name will use {first}");
                add_warning(&port.path, &message, warnings);
            }
            None => drop(seen.insert(name, port.path)),
        }
    }
}

/// A port as upstream prints it.
fn format_port(port: &Value) -> String {
    let text = |key: &str| port.get(key).and_then(Value::as_str).unwrap_or_default();
    let number = |key: &str| port.get(key).and_then(Value::as_i64).unwrap_or(0);
    format!(
        "{{Name:{} HostPort:{} ContainerPort:{} Protocol:{} HostIP:{}}}",
        text("name"),
        number("hostPort"),
        number("containerPort"),
        text("protocol"),
        text("hostIP")
    )
}
