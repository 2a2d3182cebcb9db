//! Draws random objects from a small vocabulary, so that selectors, blocks and ports match often but not always.

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::policy::explain::Protocol;

pub const NAMESPACES: [&str; 3] = ["shop", "data", "kube-system"];
/// Neighbours, so that a range that is off by one shows.
pub const PORTS: [u16; 7] = [1, 53, 79, 80, 81, 82, 65535];
const PORT_NAMES: [&str; 3] = ["http", "dns", "dns-tcp"];
const KEYS: [&str; 2] = ["k8s-app", "tier"];
const VALUES: [&str; 3] = ["kube-dns", "web", ""];

/// Each block is followed by exceptions that it may have.
const BLOCKS: [&[&str]; 10] = [
    &["0.0.0.0/0", "10.42.0.0/16", "10.42.1.0/24", "128.0.0.0/1", "192.0.2.1/32"],
    &["10.0.0.0/8", "10.42.0.2/31", "10.42.0.3/32", "10.43.0.0/16"],
    &["10.42.0.0/23", "10.42.1.4/32", "10.42.0.0/30"],
    &["10.42.0.3/32"],
    &["128.0.0.0/1", "172.30.0.21/32", "192.0.2.128/25"],
    &["::/0", "fd42::/48", "fd42:0:0:1::/64", "8000::/1", "2001:db8::1/128"],
    &["fd00::/8", "fd42::2/127", "fd42::3/128", "fd43::/112"],
    &["fd42::/63", "fd42:0:0:1::4/128", "fd42::/126"],
    &["fd42::3/128"],
    &["2001:db8::/32", "2001:db8::80/121"],
];

/// A seeded source of objects.
pub struct Draw(StdRng);

impl Draw {
    pub fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    pub fn below(&mut self, limit: usize) -> usize {
        self.0.random_range(0..limit)
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn some<T: Copy>(&mut self, choices: &[T]) -> Vec<T> {
        choices.iter().copied().filter(|_| self.one_in(2)).collect()
    }

    /// Null, or up to `most` items.
    fn list(&mut self, most: usize, mut item: impl FnMut(&mut Self) -> Value) -> Value {
        if self.one_in(6) { Value::Null } else { (0..self.below(most + 1)).map(|_| item(self)).collect() }
    }

    pub fn labels(&mut self) -> std::collections::BTreeMap<String, String> {
        self.some(&KEYS).into_iter().map(|key| (key.to_owned(), self.pick(&VALUES).to_owned())).collect()
    }

    pub fn protocol(&mut self) -> Protocol {
        self.pick(&[Protocol::Tcp, Protocol::Tcp, Protocol::Udp, Protocol::Udp, Protocol::Sctp])
    }

    fn protocol_field(&mut self) -> Option<Protocol> {
        Some(self.protocol()).filter(|protocol| *protocol != Protocol::Tcp || self.one_in(2))
    }

    pub fn namespace(&mut self, name: &str) -> Namespace {
        serde_json::from_value(json!({"metadata": {"name": name, "labels": self.labels()}})).unwrap()
    }

    /// A pod without a status.
    pub fn pod(&mut self, name: &str, node: &str) -> Pod {
        let mut ports = || {
            let port = |name| json!({"name": name, "containerPort": self.pick(&PORTS[1..5]), "protocol": self.protocol_field()});
            PORT_NAMES.map(port)
        };
        let (main, second, init) = (ports(), ports(), ports());
        let spec = json!({
            "nodeName": node,
            "containers": [{"name": "main", "ports": main}, {"name": "second", "ports": second[..self.below(2)]}],
            "initContainers": [{"name": "init", "ports": init, "restartPolicy": self.one_in(3).then_some("Always")}],
        });
        let metadata = json!({"namespace": self.pick(&NAMESPACES), "name": name, "uid": name, "labels": self.labels()});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn selector(&mut self) -> Value {
        let expression = |draw: &mut Self| match draw.pick(&["In", "NotIn", "Exists", "DoesNotExist"]) {
            operator @ ("In" | "NotIn") => {
                json!({"key": draw.pick(&KEYS), "operator": operator, "values": [draw.pick(&VALUES), draw.pick(&VALUES)]})
            }
            operator => json!({"key": draw.pick(&KEYS), "operator": operator}),
        };
        match self.below(6) {
            0 | 1 => json!({}),
            2 => json!({"matchLabels": self.labels()}),
            3 | 4 => json!({"matchExpressions": [expression(self)]}),
            _ => json!({"matchLabels": self.labels(), "matchExpressions": self.list(2, expression)}),
        }
    }

    fn peer(&mut self) -> Value {
        match self.below(5) {
            0 => json!({"podSelector": self.selector()}),
            1 => json!({"namespaceSelector": self.selector()}),
            2 => json!({"namespaceSelector": self.selector(), "podSelector": self.selector()}),
            _ => {
                let block = self.pick(&BLOCKS);
                json!({"ipBlock": {"cidr": block[0], "except": self.some(&block[1..])}})
            }
        }
    }

    fn port(&mut self) -> Value {
        let (protocol, one, other) = (self.protocol_field(), self.pick(&PORTS), self.pick(&PORTS));
        match self.below(6) {
            0 => json!({"protocol": protocol}),
            1 => json!({"protocol": protocol, "port": one}),
            2 => json!({"protocol": protocol, "port": one.min(other), "endPort": one.max(other)}),
            _ => json!({"protocol": protocol, "port": self.pick(&PORT_NAMES)}),
        }
    }

    fn rule(&mut self, peers: &str) -> Value {
        // Some rules have more ports than one multiport match can hold.
        let ports = if self.one_in(12) {
            (60..=80).step_by(2).map(|port| json!({"port": port, "endPort": port + 1})).collect()
        } else {
            self.list(4, Self::port)
        };
        json!({peers: self.list(4, Self::peer), "ports": ports})
    }

    /// A valid policy. It may have rules for a direction that is not among its types.
    pub fn policy(&mut self, namespace: &str, name: &str) -> NetworkPolicy {
        let spec = json!({
            "podSelector": self.selector(),
            "policyTypes": self.pick::<&[&str]>(&[&[], &["Ingress"], &["Egress"], &["Ingress", "Egress"]]),
            "ingress": self.list(3, |draw| draw.rule("from")),
            "egress": self.list(3, |draw| draw.rule("to")),
        });
        serde_json::from_value(json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec})).unwrap()
    }
}
