//! Validation and preparation of Services. Cluster IPs and node ports are allocated elsewhere.

use std::collections::HashSet;

use serde_json::{Value, json};
use tricorn_meta::json::{get, list, set, text};
use tricorn_meta::{FieldError, names};

use crate::validation::addresses::{allow_existing_legacy_addresses, cidr, ip, validate_not_special};
use crate::validation::{ErrorList, Field, metadata};

/// Each node has an iptables rule for each port with each external IP and each source range.
const MAX_EXTERNAL_RULES: usize = 100_000;

/// Derives `clusterIPs` from `clusterIP`. The IP families depend on the cluster, so the allocator defaults them.
pub(super) fn prepare(service: &mut Value) {
    let address = text(service, "spec.clusterIP").to_owned();
    if !address.is_empty() && list(service, "spec.clusterIPs").is_empty() {
        set(service, "spec.clusterIPs", json!([address]));
    }
}

/// Keeps the cluster IPs if the update omits them, and clears them if the new type has none.
pub(super) fn prepare_update(new: &mut Value, old: &Value) {
    let (current, previous) = (text(new, "spec.type").to_owned(), text(old, "spec.type").to_owned());
    if current != "LoadBalancer" && !list(new, "status.loadBalancer.ingress").is_empty() {
        set(new, "status.loadBalancer", json!({}));
    }
    let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) else { return };
    if current == "ExternalName" {
        if previous != "ExternalName" {
            ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"].iter().for_each(|k| drop(spec.remove(*k)));
        }
        return;
    }
    if previous != "ExternalName" {
        for key in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            // An empty `ipFamilyPolicy` counts as set, and fails validation.
            let is_blank = |v: &Value| (v == "" && key == "clusterIP") || v.as_array().is_some_and(Vec::is_empty);
            let empty = spec.get(key).is_none_or(|v| v.is_null() || is_blank(v));
            if let Some(value) = get(old, "spec").and_then(|s| s.get(key)).filter(|_| empty) {
                spec.insert(key.to_owned(), value.clone());
            }
        }
    }
    // A client that knows only `clusterIP` leaves `clusterIPs` as it was.
    let address = text(new, "spec.clusterIP").to_owned();
    if !address.is_empty() && address != text(old, "spec.clusterIP") && list(new, "spec.clusterIPs") == list(old, "spec.clusterIPs") {
        set(new, "spec.clusterIPs", json!([address]));
    }
    prepare(new);
}

/// Defaults the `ipMode` of load balancer addresses to `VIP`.
pub(super) fn prepare_status(service: &mut Value) {
    if text(service, "spec.type") != "LoadBalancer" {
        return;
    }
    let list = service.pointer_mut("/status/loadBalancer/ingress").and_then(Value::as_array_mut);
    for ingress in list.into_iter().flatten().filter(|ingress| !text(ingress, "ip").is_empty()) {
        if ingress.get("ipMode").is_none_or(Value::is_null) {
            set(ingress, "ipMode", "VIP");
        }
    }
}

const LOAD_BALANCER_ONLY: &str = "may only be used when `type` is 'LoadBalancer'";

/// Whether the Service has no cluster IP.
pub(super) fn is_headless(spec: &Field<'_>) -> bool {
    let addresses = spec.get("clusterIPs");
    let first = addresses.items().next().map_or(spec.get("clusterIP").text(), |a| a.text());
    addresses.len() <= 1 && first == "None"
}

/// The topology annotation and its deprecated alias must agree.
fn validate_topology(annotations: &Field<'_>, errors: &mut ErrorList) {
    const MODE: &str = "service.kubernetes.io/topology-mode";
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    let [mode, hints] = [MODE, HINTS].map(|key| annotations.value.get(key).and_then(Value::as_str));
    if let (Some(mode), Some(hints)) = (mode, hints)
        && mode != hints
    {
        let message = format!("must match annotations[{HINTS}] when both are specified");
        errors.push(FieldError::invalid(&annotations.path.key(MODE), mode, message));
    }
}

/// Validates a Service.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    validate_topology(&object.at("metadata.annotations"), errors);
    let spec = object.get("spec");
    let kind = spec.get("type");
    let without = is_headless(&spec);
    if spec.get("ports").is_empty() && !without && kind.text() != "ExternalName" {
        spec.get("ports").required("", errors);
    }
    if without && matches!(kind.text(), "LoadBalancer" | "NodePort") {
        let path = spec.get("clusterIPs").path.index(0);
        errors.push(FieldError::invalid(&path, "None", format!("may not be set to 'None' for {} services", kind.text())));
    }
    if kind.text() == "ExternalName" {
        validate_external_name(&spec, errors);
    }
    validate_ports(&spec, errors);
    metadata::validate_labels(&spec.get("selector"), errors);
    validate_affinity(&spec, errors);
    validate_cluster_ips(&spec, errors);
    for external in spec.get("externalIPs").items() {
        external.check_format(ip, errors);
        validate_not_special(&external, errors);
    }
    kind.require_one_of(&["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"], errors);
    validate_load_balancer_fields(object, errors);
    validate_traffic_policy(&spec, errors);
    // A larger Service that is already stored must still be able to lose its finalizers.
    let rules = spec.get("ports").len() * (spec.get("externalIPs").len() + spec.get("loadBalancerSourceRanges").len());
    if rules > MAX_EXTERNAL_RULES && !object.at("metadata.deletionTimestamp").is_set() {
        let detail = format!("ports times externalIPs and loadBalancerSourceRanges are {rules}, and may be at most {MAX_EXTERNAL_RULES}");
        spec.get("ports").forbidden(&detail, errors);
    }
}

fn validate_external_name(spec: &Field<'_>, errors: &mut ErrorList) {
    for key in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        if !spec.get(key).is_empty() {
            spec.get(key).forbidden("may not be set for ExternalName services", errors);
        }
    }
    let name = spec.get("externalName");
    let bare = name.text().strip_suffix('.').unwrap_or(name.text());
    if bare.is_empty() {
        name.required("", errors);
    } else {
        names::dns1123_subdomain(bare).into_iter().for_each(|problem| name.invalid_with_value(bare, problem, errors));
    }
}

fn validate_affinity(spec: &Field<'_>, errors: &mut ErrorList) {
    let (kind, config) = (spec.get("sessionAffinity"), spec.get("sessionAffinityConfig"));
    kind.require_one_of(&["ClientIP", "None"], errors);
    match kind.text() {
        "ClientIP" => {
            let seconds = config.at("clientIP.timeoutSeconds");
            let missing = [&config, &config.get("clientIP"), &seconds].into_iter().find(|field| !field.is_set()).cloned();
            if let Some(missing) = missing {
                missing.required("when session affinity type is ClientIP", errors);
            } else if seconds.int().is_none_or(|s| !(1..=86_400).contains(&s)) {
                seconds.invalid("must be greater than 0 and less than 86400", errors);
            }
        }
        "None" if config.is_set() => config.forbidden("must not be set when session affinity is None", errors),
        _ => {}
    }
}

/// Validates only a Service's cluster IPs and IP families, which the allocator must be able to rely on before the rest is validated.
pub fn validate_service_addresses(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = ErrorList::new();
    validate_cluster_ips(&Field::root(new).get("spec"), &mut errors);
    if let Some(old) = old {
        allow_existing_legacy_addresses(&mut errors, old);
    }
    errors
}

/// Validates the cluster IPs and IP families.
fn validate_cluster_ips(spec: &Field<'_>, errors: &mut ErrorList) {
    if spec.get("type").text() == "ExternalName" {
        return;
    }
    let (first, all, families) = (spec.get("clusterIP"), spec.get("clusterIPs"), spec.get("ipFamilies"));
    match (first.is_empty(), all.is_empty()) {
        (false, true) => all.required("", errors),
        (false, false) if all.items().next().is_some_and(|a| a.text() != first.text()) => {
            all.invalid("first value must match `clusterIP`", errors);
        }
        (true, false) => all.invalid("must be empty when `clusterIP` is not specified", errors),
        _ => {}
    }
    let mut seen = HashSet::new();
    for family in families.items() {
        family.check_one_of(&["IPv4", "IPv6"], errors);
        family.check_unique(&mut seen, errors);
    }
    spec.get("ipFamilyPolicy").check_one_of_if_set(&["PreferDualStack", "RequireDualStack", "SingleStack"], errors);
    let found = errors.len();
    for (i, item) in all.items().enumerate() {
        if i == 0 && item.text() == "None" {
            if all.len() > 1 {
                all.invalid("'None' must be the first and only value", errors);
            }
        } else {
            item.check_format(ip, errors);
        }
    }
    let problem = errors.len() > found;
    if all.len() > 2 {
        all.invalid("may only hold up to 2 values", errors);
    }
    if problem {
        return;
    }
    if all.len() > 1 && all.items().filter(|a| a.text().contains(':')).count() != 1 {
        all.invalid("may specify no more than one IP for each IP family", errors);
    }
    if is_headless(spec) {
        return;
    }
    for (i, (item, family)) in all.items().zip(families.items()).enumerate() {
        let six = item.text().contains(':');
        if (family.text() == "IPv4" && six) || (family.text() == "IPv6" && !six) {
            item.invalid(format!("expected an {} value as indicated by `ipFamilies[{i}]`", family.text()), errors);
        }
    }
}

/// Validates the fields that only a `LoadBalancer` Service can have.
fn validate_load_balancer_fields(object: &Field<'_>, errors: &mut ErrorList) {
    let spec = object.get("spec");
    let balancer = spec.get("type").text() == "LoadBalancer";
    let ranges = spec.get("loadBalancerSourceRanges").with_path(spec.path.child("LoadBalancerSourceRanges"));
    const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
    let annotations = object.at("metadata.annotations");
    if !ranges.is_empty() {
        if !balancer {
            ranges.forbidden(LOAD_BALANCER_ONLY, errors);
        }
        for range in ranges.items() {
            cidr(range.text().trim()).into_iter().for_each(|problem| range.invalid_with_value(range.text().trim(), problem, errors));
        }
    } else if let Some(annotation) = annotations.value.get(ANNOTATION).and_then(Value::as_str) {
        let path = annotations.path.key(ANNOTATION);
        if !balancer {
            errors.push(FieldError::forbidden(&path, LOAD_BALANCER_ONLY));
        }
        for range in annotation.split(',').map(str::trim).filter(|r| !annotation.trim().is_empty() || !r.is_empty()) {
            cidr(range).into_iter().for_each(|problem| errors.push(FieldError::invalid(&path, range, problem)));
        }
    }
    let (ports, class) = (spec.get("allocateLoadBalancerNodePorts"), spec.get("loadBalancerClass"));
    for object in [&ports, &class].into_iter().filter(|object| object.is_set() && !balancer) {
        object.forbidden(LOAD_BALANCER_ONLY, errors);
    }
    if balancer && class.is_set() {
        class.check_format(names::qualified_name, errors);
    }
}

/// Validates the traffic policies and the health check node port.
fn validate_traffic_policy(spec: &Field<'_>, errors: &mut ErrorList) {
    let (kind, external_policy) = (spec.get("type").text(), spec.get("externalTrafficPolicy"));
    let reachable = matches!(kind, "NodePort" | "LoadBalancer") || (kind == "ClusterIP" && !spec.get("externalIPs").is_empty());
    if reachable {
        external_policy.require_one_of(&["Cluster", "Local"], errors);
    } else if !external_policy.is_empty() {
        external_policy.invalid("may only be set for externally-accessible services", errors);
    }
    let health = spec.get("healthCheckNodePort");
    if let Some(number) = health.int().filter(|n| *n != 0) {
        if kind == "LoadBalancer" && external_policy.text() == "Local" {
            names::port_number(number).into_iter().for_each(|problem| health.invalid(problem, errors));
        } else {
            health.invalid("may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'", errors);
        }
    }
    let internal_policy = spec.get("internalTrafficPolicy");
    if !internal_policy.is_set() && matches!(kind, "NodePort" | "LoadBalancer" | "ClusterIP") {
        internal_policy.required("", errors);
    }
    internal_policy.check_one_of_if_set(&["Cluster", "Local"], errors);
    spec.get("trafficDistribution").check_one_of_if_set(&["PreferClose", "PreferSameZone", "PreferSameNode"], errors);
}

fn validate_ports(spec: &Field<'_>, errors: &mut ErrorList) {
    let several = spec.get("ports").len() > 1;
    let (mut names_seen, mut ports_seen, mut nodes_seen) = (HashSet::new(), HashSet::new(), HashSet::new());
    for port in spec.get("ports").items() {
        let (name, number, target, node) = (port.get("name"), port.get("port"), port.get("targetPort"), port.get("nodePort"));
        if several && name.is_empty() {
            name.required("", errors);
        } else if !name.is_empty() {
            name.check_format(names::dns1123_label, errors);
            name.check_unique(&mut names_seen, errors);
        }
        let n = number.int().unwrap_or(0);
        names::port_number(n).into_iter().for_each(|problem| number.invalid_with_value(n, problem, errors));
        port.get("protocol").require_one_of(&["SCTP", "TCP", "UDP"], errors);
        if target.is_set() {
            target.check_port(errors);
        }
        if port.get("appProtocol").is_set() {
            port.get("appProtocol").check_format(names::qualified_name, errors);
        }
        let protocol = port.get("protocol").text();
        if let Some(n) = node.int().filter(|n| *n != 0) {
            if spec.get("type").text() == "ClusterIP" {
                node.forbidden("may not be used when `type` is 'ClusterIP'", errors);
            }
            if !nodes_seen.insert((protocol, n)) {
                node.duplicate(errors);
            }
        }
        if !ports_seen.insert((protocol, n)) {
            let reported = json!({"Name": "", "Protocol": protocol, "AppProtocol": null, "Port": n, "TargetPort": 0, "NodePort": 0});
            errors.push(FieldError::duplicate(&port.path, reported));
        }
    }
}

const IMMUTABLE_ONCE_SET: &str = "may not change once set";

/// Validates immutable fields, such as the primary cluster IP and IP family once they are set.
pub(super) fn validate_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let (new_spec, old_spec) = (object.get("spec"), old_object.get("spec"));
    let kind = |spec: &Field<'_>, name: &str| spec.get("type").text() == name;
    let free = kind(&new_spec, "ExternalName") || kind(&old_spec, "ExternalName") || (is_headless(&new_spec) && is_headless(&old_spec));
    // If the update makes the addresses invalid, only that is reported. Existing legacy addresses count as valid.
    let is_valid = |spec: &Field<'_>| {
        let mut found = ErrorList::new();
        validate_cluster_ips(spec, &mut found);
        allow_existing_legacy_addresses(&mut found, old_object.value);
        found.is_empty()
    };
    if !free && (is_valid(&new_spec) || !is_valid(&old_spec)) {
        validate_dual_stack_update(&new_spec, &old_spec, "clusterIPs", "primary clusterIP can not be unset", "clusterIP", errors);
        if !is_headless(&new_spec) && !is_headless(&old_spec) {
            validate_dual_stack_update(&new_spec, &old_spec, "ipFamilies", "primary ipFamily can not be unset", "ipFamily", errors);
        }
    }
    let (class, class_before) = (new_spec.get("loadBalancerClass"), old_spec.get("loadBalancerClass"));
    if kind(&new_spec, "LoadBalancer") && kind(&old_spec, "LoadBalancer") && class.value != class_before.value {
        class.invalid(IMMUTABLE_ONCE_SET, errors);
    }
    let has_health_check = |spec: &Field<'_>| kind(spec, "LoadBalancer") && spec.get("externalTrafficPolicy").text() == "Local";
    let (health, health_before) = (new_spec.get("healthCheckNodePort"), old_spec.get("healthCheckNodePort"));
    if has_health_check(&new_spec) && has_health_check(&old_spec) && health.int() != health_before.int() {
        health.forbidden("field is immutable", errors);
    }
}

fn validate_dual_stack_update(current: &Field<'_>, previous: &Field<'_>, key: &str, unset: &str, one: &str, errors: &mut ErrorList) {
    let (new, old) = (current.get(key), previous.get(key));
    let reported = |i: usize| new.with_path(new.path.index(i));
    let mut differ = new.items().zip(old.items()).enumerate().filter(|(_, (a, b))| a.text() != b.text()).map(|(i, _)| i);
    if new.len() == old.len() {
        return differ.for_each(|i| reported(i).invalid(IMMUTABLE_ONCE_SET, errors));
    }
    if new.is_empty() {
        return reported(0).invalid(unset, errors);
    }
    if differ.next() == Some(0) {
        reported(0).invalid(IMMUTABLE_ONCE_SET, errors);
    }
    if new.len() == 1 && current.get("ipFamilyPolicy").text() != "SingleStack" {
        let message = format!("must be set to 'SingleStack' when releasing the secondary {one}");
        current.get("ipFamilyPolicy").invalid(message, errors);
    }
}

/// Validates a Service's status. Only a `LoadBalancer` can have ingress addresses.
pub(super) fn validate_status(object: &Field<'_>, errors: &mut ErrorList) {
    let reported = object.at("status.loadBalancer");
    if object.at("spec.type").text() != "LoadBalancer" && !reported.get("ingress").is_empty() {
        return reported.get("ingress").forbidden("may only be used when `spec.type` is 'LoadBalancer'", errors);
    }
    validate_load_balancer_status(&reported, errors);
}

/// Validates a load balancer status. Ingresses use it too, without `ipMode`.
pub(super) fn validate_load_balancer_status(balancer: &Field<'_>, errors: &mut ErrorList) {
    for ingress in balancer.get("ingress").items() {
        let (address, mode, name) = (ingress.get("ip"), ingress.get("ipMode"), ingress.get("hostname"));
        address.check_format_if_set(ip, errors);
        if mode.is_set() && address.is_empty() {
            mode.forbidden("may not be specified when `ip` is not set", errors);
        } else {
            mode.check_one_of_if_set(&["Proxy", "VIP"], errors);
        }
        name.check_format_if_set(names::dns1123_subdomain, errors);
        if ip(name.text()).is_empty() {
            name.invalid("must be a DNS name, not an IP address", errors);
        }
    }
}
