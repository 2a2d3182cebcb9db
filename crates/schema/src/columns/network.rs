//! Columns of Services, endpoints, Ingresses and other networking kinds.

use std::collections::BTreeSet;

use serde_json::Value;
use tricorn_meta::json::{get, int, list, text};

use super::cell::{Cell, Column, NONE, class_name, col, display_value, first_three, joined, labels, selector, wide};

pub(super) const SERVICE: &[Column] = &[
    col("Name", Cell::Name),
    col("Type", Cell::TextOrEmpty("spec.type")),
    col("Cluster-IP", Cell::Computed(|o, _| cluster_ip(o))),
    col("External-IP", Cell::Computed(|o, _| external_ip(o))),
    col("Port(s)", Cell::Computed(|o, _| ports(o))),
    col("Age", Cell::Age),
    wide("Selector", Cell::Computed(|o, _| labels(o, "spec.selector"))),
];

pub(super) const ENDPOINTS: &[Column] =
    &[col("Name", Cell::Name), col("Endpoints", Cell::Computed(|o, _| endpoints(o))), col("Age", Cell::Age)];

pub(super) const SLICE: &[Column] = &[
    col("Name", Cell::Name),
    col("AddressType", Cell::TextOrEmpty("addressType")),
    col("Ports", Cell::Computed(|o, _| slice_ports(o))),
    col("Endpoints", Cell::Computed(|o, _| slice_addresses(o))),
    col("Age", Cell::Age),
];

pub(super) const INGRESS: &[Column] = &[
    col("Name", Cell::Name),
    col("Class", Cell::Text("spec.ingressClassName")),
    col("Hosts", Cell::Computed(|o, _| hosts(o))),
    col("Address", Cell::Computed(|o, _| Vec::from_iter(load_balancer_addresses(o)).join(","))),
    col("Ports", Cell::Computed(|o, _| if list(o, "spec.tls").is_empty() { "80" } else { "80, 443" }.to_owned())),
    col("Age", Cell::Age),
];

pub(super) const INGRESS_CLASS: &[Column] = &[
    col("Name", Cell::Computed(|o, _| class_name(o, &["ingressclass.kubernetes.io/is-default-class"]))).format("name"),
    col("Controller", Cell::TextOrEmpty("spec.controller")),
    col("Parameters", Cell::Computed(|o, _| parameters(o))),
    col("Age", Cell::Age),
];

pub(super) const POLICY: &[Column] =
    &[col("Name", Cell::Name), col("Pod-Selector", Cell::Computed(|o, _| selector(o, "spec.podSelector"))), col("Age", Cell::Age)];

pub(super) const SERVICE_CIDR: &[Column] = &[
    col("Name", Cell::Name),
    col("CIDRs", Cell::Computed(|o, _| list(o, "spec.cidrs").iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","))),
    col("Age", Cell::Age),
];

pub(super) const IP_ADDRESS: &[Column] = &[col("Name", Cell::Name), col("ParentRef", Cell::Computed(|o, _| parent(o)))];

fn cluster_ip(service: &Value) -> String {
    let first = display_value(service, "spec.clusterIPs.0").or_else(|| display_value(service, "spec.clusterIP"));
    first.unwrap_or_else(|| NONE.to_owned())
}

/// The ingress addresses of a load balancer, sorted and deduplicated.
fn load_balancer_addresses(object: &Value) -> BTreeSet<String> {
    let ingress = list(object, "status.loadBalancer.ingress").iter();
    ingress.filter_map(|i| display_value(i, "ip").or_else(|| display_value(i, "hostname"))).collect()
}

fn external_ip(service: &Value) -> String {
    let external = list(service, "spec.externalIPs").iter().filter_map(|ip| ip.as_str().map(str::to_owned));
    match text(service, "spec.type") {
        "ExternalName" => text(service, "spec.externalName").to_owned(),
        "LoadBalancer" => {
            let all: Vec<String> = load_balancer_addresses(service).into_iter().chain(external).collect();
            if all.is_empty() { "<pending>".to_owned() } else { all.join(",") }
        }
        _ => joined(external),
    }
}

fn ports(service: &Value) -> String {
    joined(list(service, "spec.ports").iter().map(|port| {
        let (number, protocol) = (int(port, "port").unwrap_or(0), text(port, "protocol"));
        match int(port, "nodePort").unwrap_or(0) {
            0 => format!("{number}/{protocol}"),
            node => format!("{number}:{node}/{protocol}"),
        }
    }))
}

/// An address and a port, in brackets where the address has colons.
fn address(ip: &str, port: i64) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

fn endpoints(object: &Value) -> String {
    let subsets = list(object, "subsets");
    // Do not build every address and port pair: there can be a billion.
    let (mut first, mut count) = (Vec::new(), 0);
    for subset in subsets {
        let addresses = list(subset, "addresses");
        let ports = list(subset, "ports");
        count += addresses.len() * ports.len().max(1);
        if ports.is_empty() {
            first.extend(addresses.iter().take(3).map(|a| text(a, "ip").to_owned()));
        }
        for port in ports.iter().take(3) {
            first.extend(addresses.iter().take(3).map(|a| address(text(a, "ip"), int(port, "port").unwrap_or(0))));
        }
    }
    first_three(&first, count, if subsets.is_empty() { NONE } else { "" })
}

fn slice_ports(slice: &Value) -> String {
    let port = |port: &Value| match (display_value(port, "port"), get(port, "name").and_then(Value::as_str)) {
        (Some(number), _) => number,
        (None, name) => name.unwrap_or("*").to_owned(),
    };
    let ports: Vec<String> = list(slice, "ports").iter().map(port).collect();
    first_three(&ports, ports.len(), "<unset>")
}

fn slice_addresses(slice: &Value) -> String {
    let all: Vec<String> =
        list(slice, "endpoints").iter().flat_map(|e| list(e, "addresses")).filter_map(|a| a.as_str().map(str::to_owned)).collect();
    first_three(&all, all.len(), "<unset>")
}

/// The first three hosts. The count of the rest includes rules without a host.
fn hosts(ingress: &Value) -> String {
    let rules = list(ingress, "spec.rules");
    let named = rules.iter().map(|rule| text(rule, "host")).enumerate().filter(|(_, host)| !host.is_empty());
    let (indexes, hosts): (Vec<usize>, Vec<&str>) = named.take(3).unzip();
    match indexes.as_slice() {
        [] => "*".to_owned(),
        [_, _, third] if third + 1 < rules.len() => format!("{} + {} more...", hosts.join(","), rules.len() - 3),
        _ => hosts.join(","),
    }
}

fn parameters(class: &Value) -> String {
    let Some(parameters) = get(class, "spec.parameters").filter(|p| p.is_object()) else { return NONE.to_owned() };
    let group = text(parameters, "apiGroup");
    format!("{}/{}", tricorn_meta::gvk::qualify(text(parameters, "kind"), group), text(parameters, "name"))
}

fn parent(address: &Value) -> String {
    let Some(parent) = get(address, "spec.parentRef") else { return NONE.to_owned() };
    let resource = tricorn_meta::gvk::qualify(text(parent, "resource"), text(parent, "group"));
    match text(parent, "namespace") {
        "" => format!("{resource}/{}", text(parent, "name")),
        namespace => format!("{resource}/{namespace}/{}", text(parent, "name")),
    }
}
