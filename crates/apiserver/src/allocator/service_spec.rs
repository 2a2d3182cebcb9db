//! Pure functions on a Service's spec: which addresses and ports it needs and uses.

use std::net::IpAddr;

use serde_json::Value;
use tricorn_meta::json::{list, text};

pub(super) fn kind(service: &Value) -> &str {
    service["spec"]["type"].as_str().unwrap_or("ClusterIP")
}

/// Whether the Service has a `clusterIP`, which may be `None`.
pub(super) fn needs_address(service: &Value) -> bool {
    kind(service) != "ExternalName"
}

/// Whether its ports need node ports.
pub(super) fn needs_ports(service: &Value) -> bool {
    match kind(service) {
        "NodePort" => true,
        "LoadBalancer" => service["spec"]["allocateLoadBalancerNodePorts"] != false,
        _ => false,
    }
}

/// Whether it needs a `healthCheckNodePort`.
pub(super) fn needs_health_port(service: &Value) -> bool {
    kind(service) == "LoadBalancer" && service["spec"]["externalTrafficPolicy"] == "Local"
}

/// The Service's ports, if any. Mutable indexing would insert a null where there are none.
fn ports_of(service: &mut Value) -> impl Iterator<Item = &mut Value> {
    service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten()
}

/// Keeps the node ports that an update omits. The kind's strategy has already kept the cluster IP.
pub(super) fn carry_over(old: Option<&Value>, new: &mut Value) {
    let Some(old) = old else { return };
    if (needs_ports(old) || is_load_balancer(old)) && !needs_ports(new) && !is_load_balancer(new) {
        for port in ports_of(new) {
            if let Some(port) = port.as_object_mut() {
                port.shift_remove("nodePort");
            }
        }
    }
    drop_stale_fields(old, new);
    if needs_ports(new) && needs_ports(old) {
        let (before, taken) = (list(old, "spec.ports"), used_ports(new));
        for port in ports_of(new).filter(|port| port["nodePort"].as_i64().unwrap_or(0) == 0) {
            // Match by name, since the port number may be what changes.
            let same = before.iter().find(|other| text(other, "name") == text(port, "name"));
            if let Some(number) = same.and_then(|other| other["nodePort"].as_i64()).filter(|number| !taken.contains(number)) {
                port["nodePort"] = number.into();
            }
        }
    }
    if needs_health_port(new)
        && new["spec"]["healthCheckNodePort"].as_i64().unwrap_or(0) == 0
        && !old["spec"]["healthCheckNodePort"].is_null()
    {
        new["spec"]["healthCheckNodePort"] = old["spec"]["healthCheckNodePort"].clone();
    }
}

/// Whether the Service is reachable from outside the cluster.
fn is_external(service: &Value) -> bool {
    matches!(kind(service), "NodePort" | "LoadBalancer") || service["spec"]["externalIPs"].as_array().is_some_and(|all| !all.is_empty())
}

fn is_load_balancer(service: &Value) -> bool {
    kind(service) == "LoadBalancer"
}

/// After a change of type, drops unchanged fields that only the old type has. Validation rejects those that the client changed.
fn drop_stale_fields(old: &Value, new: &mut Value) {
    let ended = |needed: fn(&Value) -> bool| needed(old) && !needed(new);
    let (external, balanced) = (ended(is_external), ended(is_load_balancer));
    for (field, ended) in [
        ("internalTrafficPolicy", ended(needs_address)),
        ("externalTrafficPolicy", external),
        ("allocateLoadBalancerNodePorts", balanced),
        ("loadBalancerClass", balanced),
        ("healthCheckNodePort", ended(needs_health_port)),
    ] {
        if ended
            && old["spec"][field] == new["spec"][field]
            && let Some(spec) = new["spec"].as_object_mut()
        {
            spec.shift_remove(field);
        }
    }
}

/// The cluster IPs that a Service uses, spelled as the names of their IPAddresses.
pub(super) fn used_addresses(service: &Value) -> Vec<String> {
    let spec = &service["spec"];
    let listed = spec["clusterIPs"].as_array().into_iter().flatten();
    let canonical = |address: &str| address.parse::<IpAddr>().map_or_else(|_| address.to_owned(), |parsed| parsed.to_string());
    let mut all: Vec<String> = listed.chain([&spec["clusterIP"]]).filter_map(Value::as_str).map(canonical).collect();
    all.retain(|address| !address.is_empty() && address != "None");
    all.sort_unstable();
    all.dedup();
    all
}

/// The node ports that a Service uses.
pub(super) fn used_ports(service: &Value) -> Vec<i64> {
    let ports = service["spec"]["ports"].as_array().into_iter().flatten().map(|port| &port["nodePort"]);
    let mut all: Vec<i64> =
        ports.chain([&service["spec"]["healthCheckNodePort"]]).filter_map(Value::as_i64).filter(|number| *number > 0).collect();
    all.sort_unstable();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_update_keeps_omitted_node_ports() {
        let old = json!({"spec": {"type": "NodePort", "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30001}]}});
        let mut new = json!({"spec": {"type": "NodePort", "ports": [{"port": 81}, {"name": "b", "port": 80}]}});
        carry_over(Some(&old), &mut new);
        assert_eq!(new["spec"]["ports"], json!([{"port": 81, "nodePort": 30001}, {"name": "b", "port": 80}]));
        let ports = json!([{"port": 80}, {"name": "b", "port": 81, "nodePort": 30001}]);
        let mut new = json!({"spec": {"type": "NodePort", "ports": ports}});
        carry_over(Some(&old), &mut new);
        assert_eq!(new["spec"]["ports"], ports, "another has taken it");
    }

    #[test]
    fn a_headless_service_uses_no_address() {
        let cases = [
            (json!({"clusterIP": "10.43.1.1", "clusterIPs": ["10.43.1.1"]}), vec!["10.43.1.1"]),
            (json!({"clusterIP": "10.43.1.1"}), vec!["10.43.1.1"]),
            (json!({"clusterIP": "None", "clusterIPs": ["None"]}), vec![]),
            (json!({"clusterIP": ""}), vec![]),
            (json!({"type": "ExternalName"}), vec![]),
        ];
        for (spec, expected) in cases {
            assert_eq!(used_addresses(&json!({"spec": spec})), expected);
        }
    }

    #[test]
    fn a_change_of_type_drops_what_only_the_old_type_has() {
        let old = json!({"spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Cluster", "allocateLoadBalancerNodePorts": true, "loadBalancerClass": "x/y"}});
        // The new type, a field that the client changed, and the remaining fields.
        let cases = [
            ("LoadBalancer", None, vec!["allocateLoadBalancerNodePorts", "externalTrafficPolicy", "loadBalancerClass", "type"]),
            ("NodePort", None, vec!["externalTrafficPolicy", "type"]),
            ("ClusterIP", None, vec!["type"]),
            ("ClusterIP", Some("externalTrafficPolicy"), vec!["externalTrafficPolicy", "type"]),
        ];
        for (kind, changed, expected) in cases {
            let mut new = old.clone();
            new["spec"]["type"] = json!(kind);
            if let Some(field) = changed {
                new["spec"][field] = json!("Local");
            }
            carry_over(Some(&old), &mut new);
            let mut left: Vec<_> = new["spec"].as_object().into_iter().flatten().map(|(field, _)| field.as_str()).collect();
            left.sort_unstable();
            assert_eq!(left, expected, "{kind} {changed:?}");
        }
    }

    #[test]
    fn a_service_that_stops_being_a_node_port_loses_its_ports() {
        let mut new = json!({"spec": {"type": "ClusterIP", "ports": [{"port": 80, "nodePort": 30001}]}});
        carry_over(Some(&json!({"spec": {"type": "NodePort"}})), &mut new);
        assert!(used_ports(&new).is_empty());
    }
}
