//! Validation of Endpoints and EndpointSlices.

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::{FieldError, names};

use crate::validation::addresses::{ip, parse_ip, strip_leading_zeros, validate_not_special};
use crate::validation::{ErrorList, Field};

const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];

/// Validates Endpoints.
pub(super) fn validate_endpoints(object: &Field<'_>, errors: &mut ErrorList) {
    for subset in object.get("subsets").items() {
        let lists = ["addresses", "notReadyAddresses"].map(|key| subset.get(key));
        if lists.iter().all(Field::is_empty) {
            subset.required("must specify `addresses` or `notReadyAddresses`", errors);
        }
        for item in lists.iter().flat_map(Field::items) {
            item.get("ip").check_format(ip, errors);
            item.get("hostname").check_format_if_set(names::dns1123_label, errors);
            if item.get("nodeName").is_set() {
                item.get("nodeName").check_format(names::dns1123_subdomain, errors);
            }
            // Upstream parses the address twice, and reports an invalid one twice.
            if parse_ip(&strip_leading_zeros(item.get("ip").text())).is_none() {
                item.get("ip").invalid_with_value(item.get("ip").text(), "must be a valid IP address", errors);
            }
            validate_not_special(&item.get("ip"), errors);
        }
        let ports = subset.get("ports");
        for port in ports.items() {
            let (name, number) = (port.get("name"), port.get("port"));
            if ports.len() > 1 && name.is_empty() {
                name.required("", errors);
            }
            name.check_format_if_set(names::dns1123_label, errors);
            let n = number.int().unwrap_or(0);
            names::port_number(n).into_iter().for_each(|problem| number.invalid_with_value(n, problem, errors));
            port.get("protocol").require_one_of(&PROTOCOLS, errors);
            if port.get("appProtocol").is_set() {
                port.get("appProtocol").check_format(names::qualified_name, errors);
            }
        }
    }
}

const ENDPOINTS_MAX: usize = 1000;
const ADDRESSES_MAX: usize = 100;
const PORTS_MAX: usize = 20_000;
const HINTS_MAX: usize = 8;

/// Validates a slice.
pub(super) fn validate_slice(field: &Field<'_>, errors: &mut ErrorList) {
    validate_slice_fields(field, &field.get("endpoints"), errors);
}

/// Validates an update of a slice. Unchanged endpoints are not validated again.
pub(super) fn validate_slice_update(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let list = object.get("endpoints");
    let stays = list.value == old_object.get("endpoints").value;
    validate_slice_fields(object, &if stays { Field::root(&Value::Null) } else { list }, errors);
    object.get("addressType").check_immutable(&old_object.get("addressType"), errors);
}

fn validate_slice_fields(field: &Field<'_>, list: &Field<'_>, errors: &mut ErrorList) {
    let kind = field.get("addressType");
    kind.require_one_of(&["FQDN", "IPv4", "IPv6"], errors);
    list.check_max_items(ENDPOINTS_MAX, errors);
    if list.len() <= ENDPOINTS_MAX {
        list.items().for_each(|e| validate_endpoint(&e, kind.text(), errors));
    }
    validate_ports(&field.get("ports"), errors);
}

fn validate_endpoint(endpoint: &Field<'_>, kind: &str, errors: &mut ErrorList) {
    let addresses = endpoint.get("addresses");
    if addresses.is_empty() {
        addresses.required("must contain at least 1 address", errors);
    }
    addresses.check_max_items(ADDRESSES_MAX, errors);
    for item in addresses.items() {
        match (kind, parse_ip(item.text())) {
            ("FQDN", _) => validate_domain(&item, errors),
            ("IPv4" | "IPv6", Some(known)) if ip(item.text()).is_empty() => {
                if known.is_ipv4() != (kind == "IPv4") {
                    item.with_path(addresses.path.clone()).invalid(format!("must be an {kind} address"), errors);
                }
                validate_not_special(&item, errors);
            }
            ("IPv4" | "IPv6", _) => item.check_format(ip, errors),
            _ => {}
        }
    }
    if endpoint.get("nodeName").is_set() {
        endpoint.get("nodeName").check_format(names::dns1123_subdomain, errors);
    }
    if endpoint.get("hostname").is_set() {
        endpoint.get("hostname").check_format(names::dns1123_label, errors);
    }
    for (key, message) in [("forZones", "name"), ("forNodes", "name")] {
        let hints = endpoint.get("hints").get(key);
        hints.check_max_items(HINTS_MAX, errors);
        let mut seen = HashSet::new();
        for name in hints.items().map(|h| h.get(message)) {
            name.check_unique(&mut seen, errors);
            name.check_format(if key == "forZones" { names::label_value } else { names::dns1123_subdomain }, errors);
        }
    }
}

/// Validates a fully qualified domain name, which needs at least one dot.
fn validate_domain(field: &Field<'_>, errors: &mut ErrorList) {
    if !field.require(errors) {
        return;
    }
    let bare = field.text().strip_suffix('.').unwrap_or(field.text());
    let problem = names::dns1123_subdomain(bare);
    if problem.is_empty() && !bare.contains('.') {
        field.invalid("should be a domain with at least two segments separated by dots", errors);
    }
    problem.into_iter().for_each(|problem| errors.push(FieldError::invalid(&field.path, bare, problem)));
}

fn validate_ports(list: &Field<'_>, errors: &mut ErrorList) {
    if list.len() > PORTS_MAX {
        return list.check_max_items(PORTS_MAX, errors);
    }
    let mut seen = HashSet::new();
    for port in list.items() {
        let name = port.get("name");
        name.check_format_if_set(names::dns1123_label, errors);
        name.check_unique(&mut seen, errors);
        port.get("protocol").check_one_of(&PROTOCOLS, errors);
        if port.get("appProtocol").is_set() {
            port.get("appProtocol").check_format(names::qualified_name, errors);
        }
    }
}
