//! Forgetting UDP flows that lead to endpoints which are gone: nothing else ends them, since UDP has no end.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::run;
use crate::services::{Protocol, ServicePort};

/// UDP flows to forget: conntrack's arguments, one list a command.
pub(crate) fn stale(old: &[ServicePort], new: &[ServicePort]) -> Vec<Vec<String>> {
    let udp = |ports: &[ServicePort]| -> BTreeMap<String, ServicePort> {
        ports.iter().filter(|p| p.protocol == Protocol::Udp).map(|p| (p.name.clone(), p.clone())).collect()
    };
    let (old, new) = (udp(old), udp(new));
    let mut commands = Vec::new();
    for (name, before) in &old {
        let now = new.get(name);
        // One that took no flows before is not gone again with every change.
        for (endpoint, _) in in_use(before).difference(&now.map(in_use).unwrap_or_default()) {
            for address in addresses(before) {
                commands.push(words(&["--orig-dst", &address.to_string(), "--dst-nat", &endpoint.to_string()]));
            }
            if let Some(port) = before.node_port {
                commands.push(words(&["--orig-port-dst", &port.to_string(), "--dst-nat", &endpoint.to_string()]));
            }
        }
    }
    for (name, now) in &new {
        // Flows that began while there was nothing to lead to were recorded without a rewrite.
        commands.extend(ways_in(now).difference(&old.get(name).map(ways_in).unwrap_or_default()).cloned());
    }
    commands
}

fn in_use(port: &ServicePort) -> BTreeSet<(Ipv4Addr, u16)> {
    port.endpoints.iter().filter(|e| e.serving || e.ready).map(|e| (e.ip, e.port)).collect()
}

/// Where flows come in that lead to a ready endpoint, as conntrack's arguments.
fn ways_in(port: &ServicePort) -> BTreeSet<Vec<String>> {
    let by_address = addresses(port).map(|address| words(&["--orig-dst", &address.to_string(), "--orig-port-dst", &port.port.to_string()]));
    let by_node = port.node_port.map(|number| words(&["--orig-port-dst", &number.to_string()]));
    if port.endpoints.iter().any(|e| e.ready) { by_address.chain(by_node).collect() } else { BTreeSet::new() }
}

fn addresses(port: &ServicePort) -> impl Iterator<Item = Ipv4Addr> {
    [port.cluster_ip].into_iter().chain(port.external_ips.iter().copied()).chain(port.load_balancer_ips.iter().copied())
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|w| (*w).to_owned()).collect()
}

/// Forgets them. Without the conntrack program that is said once.
pub(crate) async fn forget(commands: Vec<Vec<String>>) {
    static SAID: AtomicBool = AtomicBool::new(false);
    for command in commands {
        let mut args = vec!["-D", "-p", "udp"];
        args.extend(command.iter().map(String::as_str));
        match run("forget UDP flows", "conntrack", &args, None).await {
            Ok(_) => {}
            // There were none.
            Err(error) if error.to_string().contains("0 flow entries") => {}
            Err(error) => {
                if !SAID.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%error, "UDP flows to endpoints that are gone stay until they time out");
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

    /// A Service of UDP with one endpoint.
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
    fn flows_are_forgotten_when_an_endpoint_goes_or_the_first_comes_and_only_then() {
        let forgotten = |before, now| stale(&dns(before), &dns(now)).concat().join(" ");
        assert_eq!(forgotten(true, false), "--orig-dst 10.43.0.10 --dst-nat 10.42.0.2");
        assert_eq!(forgotten(false, true), "--orig-dst 10.43.0.10 --orig-port-dst 53");
        assert_eq!([forgotten(true, true), forgotten(false, false)], ["", ""]);
    }

    #[test]
    fn so_they_are_when_an_endpoint_has_another_port_or_there_is_a_new_way_in() {
        let forgotten = |change: fn(&mut ServicePort)| {
            let mut now = dns(true);
            change(&mut now[0]);
            stale(&dns(true), &now).concat().join(" ")
        };
        assert_eq!(forgotten(|port| port.endpoints[0].port = 5353), "--orig-dst 10.43.0.10 --dst-nat 10.42.0.2");
        assert_eq!(forgotten(|port| port.node_port = Some(30053)), "--orig-port-dst 30053");
    }
}
