//! Validation of the pod spec.

use std::collections::{BTreeSet, HashMap, HashSet};

use tricorn_meta::names;

use super::container::{self, HostPorts};
use super::{all_containers, env, mounts, resources, scheduling, security, windows};
use crate::kinds::volume;
use crate::validation::addresses::ip;
use crate::validation::{ErrorList, Field, metadata};

/// The parts of the pod spec that container validation needs.
pub(super) struct PodContext<'a> {
    pub volumes: HashMap<&'a str, Field<'a>>,
    pub claims: BTreeSet<&'a str>,
    pub grace_seconds: Option<i64>,
    pub restart: &'a str,
    pub host_users: bool,
    /// Whether this is a Pod, and not a template of pods.
    pub is_pod: bool,
}

/// Limits the containers, ports, variables and other list items of a pod. An item can be just `{}` in the request, but take a kilobyte per
/// replica in controllers.
const ITEMS_MAX: usize = 10_000;

/// Validates a pod spec. `pod` is the Pod's name, or `None` for a template.
pub(super) fn validate(spec: &Field<'_>, pod: Option<&str>, errors: &mut ErrorList) {
    if tricorn_meta::json::count_list_objects(spec.value) > ITEMS_MAX {
        spec.forbidden(&format!("may not have more than {ITEMS_MAX} objects in all its lists together"), errors);
    }
    let grace = spec.get("terminationGracePeriodSeconds");
    if !grace.is_set() {
        grace.required("", errors);
    }
    let context = PodContext {
        volumes: volume::validate_volumes(&spec.get("volumes"), pod, errors),
        claims: validate_claims(&spec.get("resourceClaims"), errors),
        grace_seconds: grace.int(),
        restart: spec.get("restartPolicy").text(),
        host_users: spec.get("hostUsers").value.as_bool().unwrap_or(true),
        is_pod: pod.is_some(),
    };
    validate_containers(spec, &context, errors);
    resources::validate_pod_resources(spec, &context.claims, errors);
    validate_host_network(spec, &context, errors);
    spec.get("restartPolicy").require_one_of(&["Always", "OnFailure", "Never"], errors);
    spec.get("dnsPolicy").require_one_of(&["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"], errors);
    metadata::validate_labels(&spec.get("nodeSelector"), errors);
    security::validate_pod(spec, errors);
    scheduling::validate(spec, errors);
    validate_dns(spec, errors);
    for gate in spec.get("readinessGates").items() {
        gate.get("conditionType").check_format(names::qualified_name, errors);
    }
    windows::validate_host_process(spec, errors);
    validate_host_users(spec, &context, errors);
    validate_host_names(spec, errors);
    for key in ["serviceAccountName", "nodeName", "priorityClassName"] {
        spec.get(key).check_format_if_set(names::dns1123_subdomain, errors);
    }
    if spec.get("runtimeClassName").is_set() {
        spec.get("runtimeClassName").check_format(names::dns1123_subdomain, errors);
    }
    spec.get("activeDeadlineSeconds").check_range(1, i64::from(i32::MAX), errors);
    if spec.get("preemptionPolicy").is_set() {
        spec.get("preemptionPolicy").require_one_of(&["PreemptLowerPriority", "Never"], errors);
    }
    resources::validate_overhead(&spec.get("overhead"), errors);
    windows::validate_os(spec, errors);
    env::validate_file_key_refs(spec, errors);
    if pod.is_some() && spec.get("serviceAccountName").is_empty() {
        for source in spec.get("volumes").items().flat_map(|v| v.at("projected.sources").items()) {
            let token = source.get("serviceAccountToken");
            if token.is_set() {
                token.forbidden("must not be specified when serviceAccountName is not set", errors);
            }
        }
    }
}

fn validate_containers<'a>(spec: &Field<'a>, context: &PodContext<'a>, errors: &mut ErrorList) {
    let (regular, init, ephemeral) = (spec.get("containers"), spec.get("initContainers"), spec.get("ephemeralContainers"));
    if regular.is_empty() {
        regular.required("", errors);
    }
    let mut seen = HashSet::new();
    let mut ports = HostPorts::default();
    for item in regular.items() {
        container::validate_regular(&item, context, &mut seen, errors);
    }
    regular.items().for_each(|item| ports.take(&item.get("ports"), errors));
    for item in init.items() {
        container::validate_init(&item, context, &mut seen, errors);
        // Init containers run one at a time, so their host ports cannot conflict. Upstream checks each as a list of one, so the index is
        // always 0.
        let ports_at = item.get("ports").with_path(init.path.index(0).child("ports"));
        HostPorts::default().take(&ports_at, errors);
    }
    let non_ephemeral = seen.clone();
    for item in ephemeral.items() {
        container::validate_ephemeral(&item, context, &mut seen, errors);
        let target = item.get("targetContainerName");
        if !target.is_empty() && !non_ephemeral.contains(&target.text()) {
            target.not_found(errors);
        }
        mounts::validate_no_sub_path(&item.get("volumeMounts"), errors);
    }
}

/// Validates `resourceClaims`, and returns their names.
fn validate_claims<'a>(list: &Field<'a>, errors: &mut ErrorList) -> BTreeSet<&'a str> {
    let mut seen = HashSet::new();
    for claim in list.items() {
        let (name, by_name, by_template) = (claim.get("name"), claim.get("resourceClaimName"), claim.get("resourceClaimTemplateName"));
        if name.require(errors) {
            if !seen.contains(&name.text()) {
                name.check_format(names::dns1123_label, errors);
            }
            name.check_unique(&mut seen, errors);
        }
        match (by_name.is_set(), by_template.is_set()) {
            (true, true) => claim.invalid("at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified", errors),
            (false, false) => claim.invalid("must specify one of: `resourceClaimName`, `resourceClaimTemplateName`", errors),
            _ => {}
        }
        for reference in [by_name, by_template].iter().filter(|r| r.is_set()) {
            reference.check_format(names::dns1123_subdomain, errors);
        }
    }
    seen.into_iter().collect()
}

/// With `hostNetwork`, `hostPort` must equal `containerPort`. A template can leave it unset.
fn validate_host_network(spec: &Field<'_>, context: &PodContext<'_>, errors: &mut ErrorList) {
    if !spec.get("hostNetwork").flag() {
        return;
    }
    for port in spec.get("containers").items().flat_map(|c| c.get("ports").items()) {
        let (host, inner) = (port.get("hostPort"), port.get("containerPort"));
        let (number, expected) = (host.int().unwrap_or(0), inner.int().unwrap_or(0));
        if number != expected && (context.is_pod || number != 0) {
            host.invalid_with_value(number, "must match `containerPort` when `hostNetwork` is true", errors);
        }
    }
}

/// A pod in a user namespace cannot share host namespaces or use block devices, which belong to the host's users.
fn validate_host_users(spec: &Field<'_>, context: &PodContext<'_>, errors: &mut ErrorList) {
    if context.host_users {
        return;
    }
    const WHEN: &str = "when `hostUsers` is false";
    for (key, reported) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
        if spec.get(key).flag() {
            spec.get(key).with_path(spec.path.child(reported)).forbidden(WHEN, errors);
        }
    }
    for devices in all_containers(spec).map(|container| container.get("volumeDevices")).filter(|devices| !devices.is_empty()) {
        devices.forbidden(WHEN, errors);
    }
}

fn validate_host_names(spec: &Field<'_>, errors: &mut ErrorList) {
    spec.get("hostname").check_format_if_set(names::dns1123_label, errors);
    spec.get("subdomain").check_format_if_set(names::dns1123_label, errors);
    validate_hostname_override(spec, errors);
    for alias in spec.get("hostAliases").items() {
        alias.get("ip").check_format(ip, errors);
        alias.get("hostnames").items().for_each(|h| h.check_format(names::dns1123_subdomain, errors));
    }
}

/// The maximum hostname length on Linux.
const HOST_NAME_MAX_BYTES: usize = 64;

fn validate_hostname_override(spec: &Field<'_>, errors: &mut ErrorList) {
    let name = spec.get("hostnameOverride");
    if !name.is_set() {
        return;
    }
    for other in ["setHostnameAsFQDN", "hostNetwork"].into_iter().filter(|other| spec.get(other).flag()) {
        name.forbidden(&format!("may not be specified when {other} is true"), errors);
    }
    name.check_max_bytes(HOST_NAME_MAX_BYTES, errors);
    name.check_format(names::dns1123_subdomain, errors);
}

const NAMESERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
const SEARCHES_MAX_BYTES: usize = 2048;

fn validate_dns(spec: &Field<'_>, errors: &mut ErrorList) {
    let config = spec.get("dnsConfig");
    let (nameservers, searches) = (config.get("nameservers"), config.get("searches"));
    if spec.get("dnsPolicy").text() == "None" {
        if !config.is_set() {
            return config.required("must provide `dnsConfig` when `dnsPolicy` is None", errors);
        }
        if nameservers.is_empty() {
            return nameservers.required("must provide at least one DNS nameserver when `dnsPolicy` is None", errors);
        }
    }
    if nameservers.len() > NAMESERVERS_MAX {
        nameservers.invalid(format!("must not have more than {NAMESERVERS_MAX} nameservers"), errors);
    }
    nameservers.items().for_each(|n| n.check_format(ip, errors));
    if searches.len() > SEARCHES_MAX {
        searches.invalid(format!("must not have more than {SEARCHES_MAX} search paths"), errors);
    }
    let bytes = searches.items().map(|s| s.text().len() + 1).sum::<usize>().saturating_sub(1);
    if bytes > SEARCHES_MAX_BYTES {
        searches.invalid(format!("must not have more than {SEARCHES_MAX_BYTES} characters (including spaces) in the search list"), errors);
    }
    for search in searches.items().filter(|s| s.text() != ".") {
        let bare = search.text().strip_suffix('.').unwrap_or(search.text());
        search_domain_errors(bare).into_iter().for_each(|problem| search.invalid_with_value(bare, problem, errors));
    }
    for option in config.get("options").items() {
        if option.get("name").is_empty() {
            option.required("must not be empty", errors);
        }
    }
}

const INVALID_SEARCH_DOMAIN: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')";

/// Validates a DNS search domain, whose labels can also contain or start with an underscore.
fn search_domain_errors(name: &str) -> Vec<String> {
    let labels: Vec<_> = name.split('.').map(|label| label.strip_prefix('_').unwrap_or(label).replace('_', "-")).collect();
    let is_invalid = labels.iter().any(|label| !names::dns1123_subdomain(label).is_empty());
    names::too_long(name, names::MAX_DNS_SUBDOMAIN_BYTES).into_iter().chain(is_invalid.then(|| INVALID_SEARCH_DOMAIN.to_owned())).collect()
}
