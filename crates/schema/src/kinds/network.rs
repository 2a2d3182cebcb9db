//! Validation of Ingresses, IngressClasses, NetworkPolicies, ServiceCIDRs and IPAddresses.

use tricorn_meta::{FieldError, names};

use crate::validation::addresses::{canonical_cidr, cidr, parse_cidr, parse_ip};
use crate::validation::{ErrorList, Field, metadata};

pub(super) fn validate(kind: &str, object: &Field<'_>, errors: &mut ErrorList) {
    match kind {
        "Ingress" => validate_ingress(&object.get("spec"), errors),
        "IngressClass" => validate_ingress_class(&object.get("spec"), errors),
        "NetworkPolicy" => validate_policy(&object.get("spec"), errors),
        "ServiceCIDR" => validate_service_cidrs(&object.at("spec.cidrs"), errors),
        "IPAddress" => validate_parent_ref(&object.at("spec.parentRef"), errors),
        _ => {}
    }
}

/// Validates the owner of an IPAddress, usually a Service.
fn validate_parent_ref(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.is_set() {
        return field.required("", errors);
    }
    field.get("group").check_format_if_set(names::dns1123_subdomain, errors);
    field.get("resource").require_format(names::path_segment, errors);
    field.get("name").require_format(names::path_segment, errors);
    field.get("namespace").check_format_if_set(names::path_segment, errors);
}

const CONTROLLER_MAX_BYTES: usize = 250;

fn validate_ingress_class(spec: &Field<'_>, errors: &mut ErrorList) {
    let (controller, parameters) = (spec.get("controller"), spec.get("parameters"));
    controller.check_max_bytes(CONTROLLER_MAX_BYTES, errors);
    validate_domain_path(&controller, errors);
    if !parameters.is_set() {
        return;
    }
    validate_reference(&parameters, errors);
    let (scope, namespace) = (parameters.get("scope"), parameters.get("namespace"));
    match scope.text() {
        _ if !scope.is_set() => scope.required("", errors),
        "Namespace" if !namespace.is_set() => namespace.required("`parameters.scope` is set to 'Namespace'", errors),
        "Namespace" => namespace.check_format(names::dns1123_label, errors),
        "Cluster" if namespace.is_set() => namespace.forbidden("`parameters.scope` is set to 'Cluster'", errors),
        _ => scope.check_one_of_if_set(&["Cluster", "Namespace"], errors),
    }
}

/// Validates a domain-prefixed path such as `acme.io/controller`.
pub(super) fn validate_domain_path(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.require(errors) {
        return;
    }
    let Some((domain, path)) = field.text().split_once('/').filter(|(domain, path)| !domain.is_empty() && !path.is_empty()) else {
        return field.invalid("must be a domain-prefixed path (such as \"acme.io/foo\")", errors);
    };
    for problem in names::dns1123_subdomain(domain) {
        errors.push(FieldError::invalid(&field.path, domain, problem));
    }
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&b);
    if !path.bytes().all(plain) {
        let message = "Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')";
        errors.push(FieldError::invalid(&field.path, path, message));
    }
}

/// Validates a typed object reference.
fn validate_reference(field: &Field<'_>, errors: &mut ErrorList) {
    if field.get("apiGroup").is_set() {
        field.get("apiGroup").check_format(names::dns1123_subdomain, errors);
    }
    field.get("kind").require_format(names::path_segment, errors);
    field.get("name").require_format(names::path_segment, errors);
}

fn validate_ingress(spec: &Field<'_>, errors: &mut ErrorList) {
    let (rules, fallback) = (spec.get("rules"), spec.get("defaultBackend"));
    if rules.is_empty() && !fallback.is_set() {
        spec.invalid_with_value(rules.value.clone(), "either `defaultBackend` or `rules` must be specified", errors);
    }
    if fallback.is_set() {
        validate_backend(&fallback, errors);
    }
    for rule in rules.items() {
        let (host, http) = (rule.get("host"), rule.get("http"));
        if parse_ip(host.text()).is_some() {
            host.invalid("must be a DNS name, not an IP address", errors);
        }
        if !host.is_empty() {
            validate_host_name(&host, errors);
        }
        if http.is_set() {
            http.get("paths").require(errors);
        }
        http.get("paths").items().for_each(|p| validate_path(&p, errors));
    }
    for tls in spec.get("tls").items() {
        tls.get("hosts").items().for_each(|h| validate_host_name(&h, errors));
        tls.get("secretName").check_format_if_set(names::dns1123_subdomain, errors);
    }
    // An empty class name is invalid, unlike an unset one.
    let class = spec.get("ingressClassName");
    if class.is_set() {
        class.check_format(names::dns1123_subdomain, errors);
    }
}

/// The legacy class annotation must match `ingressClassName`.
pub(super) fn validate_ingress_create(object: &Field<'_>, errors: &mut ErrorList) {
    const ANNOTATION: &str = "kubernetes.io/ingress.class";
    let annotation = object.at("metadata.annotations").value.get(ANNOTATION).and_then(serde_json::Value::as_str);
    let class = object.at("spec.ingressClassName");
    if let Some(annotation) = annotation.filter(|n| class.is_set() && *n != class.text()) {
        let path = object.path.child("annotations").child(ANNOTATION);
        errors.push(FieldError::invalid(&path, annotation, "must match `ingressClassName` when both are specified"));
    }
}

const WILDCARD: &str = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', regex used for validation is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";

fn validate_host_name(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.text().contains('*') {
        return field.check_format(names::dns1123_subdomain, errors);
    }
    if field.text().strip_prefix("*.").is_none_or(|rest| !names::dns1123_subdomain(rest).is_empty()) {
        field.invalid(WILDCARD, errors);
    }
}

fn validate_path(field: &Field<'_>, errors: &mut ErrorList) {
    let (kind, path) = (field.get("pathType"), field.get("path"));
    let text = path.text();
    match kind.text() {
        _ if !kind.is_set() => return kind.required("pathType must be specified", errors),
        "Exact" | "Prefix" => {
            if !text.starts_with('/') {
                path.invalid_with_value(text, "must be an absolute path", errors);
            }
            for part in ["//", "/./", "/../", "%2f", "%2F"].iter().filter(|part| text.contains(**part)) {
                path.invalid(format!("must not contain '{part}'"), errors);
            }
            for end in ["/..", "/."].iter().filter(|end| text.ends_with(**end)) {
                path.invalid(format!("cannot end with '{end}'"), errors);
            }
        }
        "ImplementationSpecific" if !text.is_empty() && !text.starts_with('/') => path.invalid("must be an absolute path", errors),
        _ => kind.check_one_of_if_set(&["Exact", "ImplementationSpecific", "Prefix"], errors),
    }
    validate_backend(&field.get("backend"), errors);
}

fn validate_backend(field: &Field<'_>, errors: &mut ErrorList) {
    let (service, resource) = (field.get("service"), field.get("resource"));
    match (service.is_set(), resource.is_set()) {
        (true, true) => field.invalid_with_value("", "cannot set both resource and service backends", errors),
        (false, false) => field.invalid_with_value("", "resource or service backend is required", errors),
        (false, true) => validate_reference(&resource, errors),
        (true, false) => {
            // Service names are RFC 1123 labels, which can start with a digit.
            service.get("name").require_format(names::dns1123_label, errors);
            let (name, number) = (service.at("port.name"), service.at("port.number"));
            match (!name.is_empty(), number.int().unwrap_or(0)) {
                (true, 0) => name.check_format(names::port_name, errors),
                (true, _) => field.invalid_with_value("", "cannot set both port name & port number", errors),
                (false, 0) => field.required("port name or number is required", errors),
                (false, n) => names::port_number(n).into_iter().for_each(|problem| number.invalid(problem, errors)),
            }
        }
    }
}

fn validate_policy(spec: &Field<'_>, errors: &mut ErrorList) {
    metadata::validate_selector(&spec.get("podSelector"), errors);
    for (list, side) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(list).items() {
            rule.get("ports").items().for_each(|port| validate_policy_port(&port, errors));
            rule.get(side).items().for_each(|peer| validate_policy_peer(&peer, errors));
        }
    }
    let types = spec.get("policyTypes");
    if types.len() > 2 {
        return types.invalid("may not specify more than two policyTypes", errors);
    }
    for kind in types.items().filter(|t| !["Ingress", "Egress"].contains(&t.text())) {
        kind.unsupported(&["Ingress", "Egress"], errors);
    }
}

fn validate_policy_port(port: &Field<'_>, errors: &mut ErrorList) {
    port.get("protocol").check_one_of_if_set(&["TCP", "UDP", "SCTP"], errors);
    let (first, end) = (port.get("port"), port.get("endPort"));
    if first.is_set() {
        first.check_port(errors);
    }
    let Some(last) = end.int() else { return };
    match first.int() {
        Some(number) => {
            if last < number {
                end.invalid("must be greater than or equal to `port`", errors);
            }
            names::port_number(last).into_iter().for_each(|problem| end.invalid(problem, errors));
        }
        None if first.is_set() => end.invalid("may not be specified when `port` is non-numeric", errors),
        None => end.invalid("may not be specified when `port` is not specified", errors),
    }
}

fn validate_policy_peer(peer: &Field<'_>, errors: &mut ErrorList) {
    let (pods, namespaces, range) = (peer.get("podSelector"), peer.get("namespaceSelector"), peer.get("ipBlock"));
    metadata::validate_selector(&pods, errors);
    metadata::validate_selector(&namespaces, errors);
    if range.is_set() {
        validate_ip_block(&range, errors);
    }
    match (pods.is_set() || namespaces.is_set(), range.is_set()) {
        (false, false) => peer.required("must specify a peer", errors),
        (true, true) => peer.forbidden("may not specify both ipBlock and another peer", errors),
        _ => {}
    }
}

fn validate_ip_block(field: &Field<'_>, errors: &mut ErrorList) {
    let whole = field.get("cidr");
    if !whole.require(errors) {
        return;
    }
    whole.check_format(cidr, errors);
    let Some(whole) = parse_cidr(whole.text()) else { return };
    for part in field.get("except").items() {
        part.check_format(cidr, errors);
        if parse_cidr(part.text()).is_some_and(|part| !is_strict_subset(part, whole)) {
            part.invalid("must be a strict subset of `cidr`", errors);
        }
    }
}

/// Whether the first CIDR is a strict subset of the second.
fn is_strict_subset((part, bits): (std::net::IpAddr, u8), (whole, shared): (std::net::IpAddr, u8)) -> bool {
    use std::net::IpAddr;
    let differ = match (part, whole) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    bits > shared && differ >= u32::from(shared)
}

/// Validates immutable fields.
pub(super) fn validate_update(kind: &str, object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let (new_spec, old_spec) = (object.get("spec"), old_object.get("spec"));
    match kind {
        "IngressClass" => new_spec.get("controller").check_immutable_text(&old_spec.get("controller"), errors),
        "IPAddress" => new_spec.get("parentRef").check_immutable(&old_spec.get("parentRef"), errors),
        "ServiceCIDR" => {
            // The only allowed change is adding a CIDR of the other IP family.
            let (new, old) = (new_spec.get("cidrs"), old_spec.get("cidrs"));
            if new.len() == old.len() || (old.len(), new.len()) == (1, 2) {
                new.items().zip(old.items()).for_each(|(block, was)| block.check_immutable(&was, errors));
                if new.len() > old.len() {
                    validate_service_cidrs(&new, errors);
                }
            } else {
                new.invalid("field is immutable", errors);
            }
        }
        _ => {}
    }
}

/// Validates a ServiceCIDR's list: one CIDR, or one per IP family.
fn validate_service_cidrs(list: &Field<'_>, errors: &mut ErrorList) {
    let found = errors.len();
    if list.is_empty() {
        list.required("at least one CIDR required", errors);
    }
    list.items().for_each(|block| block.check_format(canonical_cidr, errors));
    if list.len() > 2 {
        list.invalid("may only hold up to 2 values", errors);
    } else if errors.len() == found && list.len() == 2 && list.items().filter(|block| block.text().contains(':')).count() != 1 {
        list.invalid("may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64", errors);
    }
}
