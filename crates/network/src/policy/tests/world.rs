//! A random cluster that changes step by step, with the compiler of each node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::json;
use tricorn_client::Key;
use tricorn_meta::IpFamily;

use super::draw::{Draw, NAMESPACES, PORTS};
use crate::policy::PolicyConfig;
use crate::policy::explain::{Cluster, Connection, ConnectionReport, Endpoint, Protocol};
use crate::policy::pod::PodInfo;
use crate::policy::state::State;

pub const NODES: usize = 3;
/// How many pod addresses a node has. They are few, so that they are often reused.
pub const SLOTS: usize = 3;
const POLICY_NAMES: [&str; 3] = ["one", "two", "three"];

/// Something that has an address in each family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// A pod address of a node, which may be unused.
    Pod {
        node: usize,
        slot: usize,
    },
    Node(usize),
    /// The DNS server on the sender's node. Only the address of the primary family is served.
    Dns,
    /// A machine outside the cluster.
    Outside(u8),
}

impl Host {
    pub fn pods() -> impl Iterator<Item = Self> {
        (0..NODES).flat_map(|node| (0..SLOTS).map(move |slot| Self::Pod { node, slot }))
    }

    pub fn all() -> Vec<Self> {
        Self::pods().chain((0..NODES).map(Self::Node)).chain([Self::Dns, Self::Outside(1), Self::Outside(200)]).collect()
    }

    pub fn address(self, family: IpFamily) -> IpAddr {
        let (v4, v6) = match self {
            Self::Pod { node, slot } => (format!("10.42.{node}.{}", slot + 2), format!("fd42:0:0:{node}::{}", slot + 2)),
            Self::Node(node) => (format!("172.30.0.2{node}"), format!("fd30::2{node}")),
            Self::Dns => ("10.43.0.10".to_owned(), "fd43::10".to_owned()),
            Self::Outside(host) => (format!("192.0.2.{host}"), format!("2001:db8::{host:x}")),
        };
        if family == IpFamily::V4 { v4 } else { v6 }.parse().unwrap()
    }

    /// The node's end of a pod's veth pair, if the pod is on `node`.
    pub fn bridge_port(self, node: usize) -> Option<String> {
        match self {
            Self::Pod { node: own, slot } if own == node => Some(format!("veth{slot}")),
            _ => None,
        }
    }
}

/// The first packet of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    pub from: Host,
    pub to: Host,
    pub family: IpFamily,
    pub protocol: Protocol,
    pub port: u16,
}

pub struct World {
    pub draw: Draw,
    pub cluster: Cluster,
    /// The pods that have an address of their own.
    pub pods: BTreeMap<Host, Pod>,
    pub compilers: Vec<State>,
    families: &'static [IpFamily],
    /// Pods that list an address which is not theirs: they have ended, or are in their node's network.
    other_pods: Vec<Pod>,
    pods_created: usize,
}

impl World {
    pub fn new(seed: u64, families: &'static [IpFamily]) -> Self {
        let mut draw = Draw::new(seed);
        let namespaces = NAMESPACES.map(|name| draw.namespace(name)).into();
        let cluster = Cluster { namespaces, policies: Vec::new(), dns_address: Some(Host::Dns.address(families[0])) };
        let mut world =
            Self { draw, cluster, pods: BTreeMap::new(), compilers: Vec::new(), families, other_pods: Vec::new(), pods_created: 0 };
        world.restart_agents();
        Host::pods().for_each(|host| world.start_pod(host));
        (0..world.draw.below(8)).for_each(|_| world.set_policy());
        world
    }

    fn addresses(&self, host: Host) -> Vec<IpAddr> {
        self.families.iter().map(|family| host.address(*family)).collect()
    }

    /// New compilers learn everything again. No kubelet has attached a pod yet, so they go by the pods' statuses.
    pub fn restart_agents(&mut self) {
        let range = |family: &IpFamily| if *family == IpFamily::V4 { "10.42.0.0/16" } else { "fd42::/48" }.parse().unwrap();
        let start = |node| {
            let mut state = State::new(&PolicyConfig {
                node_name: format!("node-{node}"),
                cluster_ranges: self.families.iter().map(range).collect(),
                dns_address: self.cluster.dns_address,
            });
            self.cluster.policies.iter().for_each(|policy| state.set_policy(policy));
            self.pods.values().chain(&self.other_pods).for_each(|pod| state.set_pod(info(pod)));
            self.cluster.namespaces.iter().for_each(|namespace| state.set_namespace(&namespace.name_any(), namespace.labels().clone()));
            state
        };
        self.compilers = (0..NODES).map(start).collect();
    }

    /// Makes one random change, and tells every compiler.
    pub fn change(&mut self) {
        let host = self.draw.pick(&Host::pods().collect::<Vec<_>>());
        match self.draw.below(12) {
            0..=2 => {
                self.stop_pod(host);
                self.start_pod(host);
            }
            3 => self.stop_pod(host),
            4 | 5 => {
                let Some(pod) = self.pods.get_mut(&host) else { return self.start_pod(host) };
                pod.metadata.labels = Some(self.draw.labels());
                announce(&mut self.compilers, pod);
            }
            6 => {
                let index = self.draw.below(NAMESPACES.len());
                let namespace = self.draw.namespace(NAMESPACES[index]);
                self.compilers.iter_mut().for_each(|state| state.set_namespace(NAMESPACES[index], namespace.labels().clone()));
                self.cluster.namespaces[index] = namespace;
            }
            7 => {
                let node = self.draw.below(NODES);
                let mut pod = self.new_pod(node, Host::Node(node));
                pod.spec.as_mut().unwrap().host_network = Some(true);
                announce(&mut self.compilers, &pod);
                self.other_pods.push(pod);
            }
            8 if !self.cluster.policies.is_empty() => {
                let policy = self.cluster.policies.remove(self.draw.below(self.cluster.policies.len()));
                self.compilers.iter_mut().for_each(|state| state.remove_policy(&Key::of(&policy)));
            }
            _ => self.set_policy(),
        }
    }

    fn set_policy(&mut self) {
        let (namespace, name) = (self.draw.pick(&NAMESPACES), self.draw.pick(&POLICY_NAMES));
        let policy = self.draw.policy(namespace, name);
        self.compilers.iter_mut().for_each(|state| state.set_policy(&policy));
        self.cluster.policies.retain(|other| Key::of(other) != Key::of(&policy));
        self.cluster.policies.push(policy);
    }

    fn new_pod(&mut self, node: usize, host: Host) -> Pod {
        self.pods_created += 1;
        let mut pod = self.draw.pod(&format!("pod-{}", self.pods_created), &format!("node-{node}"));
        let listed = |host| self.addresses(host).iter().map(|address| json!({"ip": address})).collect::<Vec<_>>();
        let status = json!({"phase": "Running", "podIPs": listed(host), "hostIPs": listed(Host::Node(node))});
        pod.status = Some(serde_json::from_value(status).unwrap());
        pod
    }

    fn start_pod(&mut self, host: Host) {
        let Host::Pod { node, .. } = host else { unreachable!() };
        let (pod, addresses) = (self.new_pod(node, host), self.addresses(host));
        self.compilers[node].attach(info(&Pod { status: None, ..pod.clone() }), &addresses, host.bridge_port(node));
        // A node must not need the status of its own pod.
        let late = self.draw.one_in(2).then_some(node);
        self.compilers.iter_mut().enumerate().filter(|(node, _)| Some(*node) != late).for_each(|(_, state)| state.set_pod(info(&pod)));
        self.pods.insert(host, pod);
    }

    /// The pod is deleted, or ends and keeps its address in its status.
    fn stop_pod(&mut self, host: Host) {
        let (Some(mut pod), Host::Pod { node, .. }) = (self.pods.remove(&host), host) else { return };
        let uid = pod.uid().unwrap();
        self.compilers[node].detach(&uid);
        if self.draw.one_in(2) {
            self.compilers.iter_mut().for_each(|state| state.remove_pod(&uid));
        } else {
            pod.status.as_mut().unwrap().phase = Some(self.draw.pick(&["Succeeded", "Failed"]).to_owned());
            announce(&mut self.compilers, &pod);
            self.other_pods.push(pod);
        }
    }

    /// A packet between a pod address and another host.
    pub fn probe(&mut self) -> Probe {
        let hosts = Host::all();
        loop {
            let (from, to) = (self.draw.pick(&hosts), self.draw.pick(&hosts));
            if from != to && from != Host::Dns && [from, to].iter().any(|host| matches!(host, Host::Pod { .. })) {
                let port = if to == Host::Dns && !self.draw.one_in(4) { 53 } else { self.draw.pick(&PORTS) };
                return Probe { from, to, family: self.draw.pick(self.families), protocol: self.draw.protocol(), port };
            }
        }
    }

    /// What the evaluator says.
    pub fn evaluate(&self, probe: &Probe) -> ConnectionReport {
        let end = |host: Host| Endpoint { address: host.address(probe.family), pod: self.pods.get(&host) };
        let connection = Connection { source: end(probe.from), destination: end(probe.to), protocol: probe.protocol, port: probe.port };
        ConnectionReport::new(&connection, &self.cluster)
    }

    /// Whether `node` must let the packet pass. It answers only for its own pods, and closes addresses that have no pod yet.
    pub fn must_pass(&self, node: usize, probe: &Probe, report: &ConnectionReport) -> bool {
        let allows = |host: Host, allowed: bool| host.bridge_port(node).is_none() || (allowed && self.pods.contains_key(&host));
        probe.from == Host::Node(node) || (allows(probe.from, report.egress.allows()) && allows(probe.to, report.ingress.allows()))
    }

    /// The objects that decide about a packet, for the message of a failed test.
    pub fn describe(&self, probe: &Probe) -> String {
        let pods = [probe.from, probe.to].map(|host| self.pods.get(&host));
        json!({"pods": pods, "namespaces": self.cluster.namespaces, "policies": self.cluster.policies}).to_string()
    }
}

fn info(pod: &Pod) -> Arc<PodInfo> {
    Arc::new(PodInfo::from(pod))
}

fn announce(compilers: &mut [State], pod: &Pod) {
    let info = info(pod);
    compilers.iter_mut().for_each(|state| state.set_pod(info.clone()));
}
