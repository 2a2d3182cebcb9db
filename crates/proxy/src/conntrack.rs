//! Deletes the conntrack entries of UDP flows to removed endpoints. UDP has no close, so such a flow would otherwise stay broken.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::command::run;
use crate::services::{Protocol, ServicePort};

/// The filters for the stale UDP entries, each as the arguments of one `conntrack -D`.
pub(crate) fn stale_entries(old: &[ServicePort], new: &[ServicePort]) -> Vec<Vec<String>> {
    let udp = |ports: &[ServicePort]| -> BTreeMap<String, ServicePort> {
        ports.iter().filter(|p| p.protocol == Protocol::Udp).map(|p| (p.name.clone(), p.clone())).collect()
    };
    let (old, new) = (udp(old), udp(new));
    let mut commands = Vec::new();
    for (name, before) in &old {
        let now = new.get(name);
        // Only endpoints that were in use: one that stays unready must not be cleared again at every sync.
        for (endpoint, _) in in_use(before).difference(&now.map(in_use).unwrap_or_default()) {
            for address in addresses(before) {
                commands.push(to_args(&["--orig-dst", &address.to_string(), "--dst-nat", &endpoint.to_string()]));
            }
            if let Some(port) = before.node_port {
                commands.push(to_args(&["--orig-port-dst", &port.to_string(), "--dst-nat", &endpoint.to_string()]));
            }
        }
    }
    for (name, now) in &new {
        // Flows that started while there was no endpoint were recorded without DNAT.
        commands.extend(frontend_filters(now).difference(&old.get(name).map(frontend_filters).unwrap_or_default()).cloned());
    }
    commands
}

fn in_use(port: &ServicePort) -> BTreeSet<(Ipv4Addr, u16)> {
    port.endpoints.iter().filter(|e| e.serving || e.ready).map(|e| (e.ip, e.port)).collect()
}

/// The conntrack filters for the port's addresses and node port. Empty if it has no ready endpoint.
fn frontend_filters(port: &ServicePort) -> BTreeSet<Vec<String>> {
    let by_address =
        addresses(port).map(|address| to_args(&["--orig-dst", &address.to_string(), "--orig-port-dst", &port.port.to_string()]));
    let by_node = port.node_port.map(|number| to_args(&["--orig-port-dst", &number.to_string()]));
    if port.endpoints.iter().any(|e| e.ready) { by_address.chain(by_node).collect() } else { BTreeSet::new() }
}

fn addresses(port: &ServicePort) -> impl Iterator<Item = Ipv4Addr> {
    [port.cluster_ip].into_iter().chain(port.external_ips.iter().copied()).chain(port.load_balancer_ips.iter().copied())
}

fn to_args(to_args: &[&str]) -> Vec<String> {
    to_args.iter().map(|w| (*w).to_owned()).collect()
}

/// Deletes the entries. Only the first failure is logged, since the usual cause is that `conntrack` is not installed.
pub(crate) async fn delete_entries(commands: Vec<Vec<String>>) {
    static WARNED: AtomicBool = AtomicBool::new(false);
    for command in commands {
        let mut args = vec!["-D", "-p", "udp"];
        args.extend(command.iter().map(String::as_str));
        match run("delete UDP conntrack entries", "conntrack", &args, None).await {
            Ok(_) => {}
            // No entry matched.
            Err(error) if error.to_string().contains("0 flow entries") => {}
            Err(error) => {
                if !WARNED.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%error, "failed to delete stale UDP conntrack entries; they stay until they time out");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::{from_value, json};
    use std::sync::Arc;

    /// A UDP Service with one endpoint.
    fn dns(serving: bool) -> Vec<ServicePort> {
        let ports = json!([{ "port": 53, "protocol": "UDP" }]);
        let service = json!({ "metadata": { "namespace": "a", "name": "dns" }, "spec": { "clusterIP": "10.43.0.10", "ports": ports } });
        let slice = json!({
            "metadata": { "namespace": "a", "labels": { "kubernetes.io/service-name": "dns" } }, "addressType": "IPv4", "ports": ports,
            "endpoints": [{ "addresses": ["10.42.0.2"], "conditions": { "ready": serving, "serving": serving } }],
        });
        crate::service_ports(&[Arc::new(from_value(service).unwrap())], &[Arc::new(from_value(slice).unwrap())], "w1")
    }

    #[test]
    fn entries_are_deleted_only_when_an_endpoint_is_removed_or_the_first_is_added() {
        let deleted = |before, now| stale_entries(&dns(before), &dns(now)).concat().join(" ");
        assert_eq!(deleted(true, false), "--orig-dst 10.43.0.10 --dst-nat 10.42.0.2");
        assert_eq!(deleted(false, true), "--orig-dst 10.43.0.10 --orig-port-dst 53");
        assert_eq!([deleted(true, true), deleted(false, false)], ["", ""]);
    }

    #[test]
    fn entries_are_deleted_when_an_endpoint_port_changes_or_a_node_port_is_added() {
        let deleted = |change: fn(&mut ServicePort)| {
            let mut now = dns(true);
            change(&mut now[0]);
            stale_entries(&dns(true), &now).concat().join(" ")
        };
        assert_eq!(deleted(|port| port.endpoints[0].port = 5353), "--orig-dst 10.43.0.10 --dst-nat 10.42.0.2");
        assert_eq!(deleted(|port| port.node_port = Some(30053)), "--orig-port-dst 30053");
    }
}
