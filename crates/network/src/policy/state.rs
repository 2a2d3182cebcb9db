//! Takes changes of policies, pods and namespaces, and yields the writes that make the kernel follow them. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use tricorn_client::Key;
use tricorn_meta::IpFamily;

use super::PolicyConfig;
use super::addresses::{Addresses, Endpoints, Transition};
use super::compile::{DNS_NAMESPACE, compile};
use super::pod::{Endpoint, Labels, PodInfo, version_number};
use super::rules::{SOURCE, source_rules};
use super::sets::PolicySets;
pub use super::sets::SetChange;
use super::targets::Policies;
use crate::kernel::iptables::{Ruleset, Table};

/// One write to the kernel.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Changes that are safe in any order.
    Sets(Vec<SetChange>),
    /// All rules of a family. Without chains, the family needs none.
    Rules(IpFamily, Ruleset),
}

pub struct State {
    config: PolicyConfig,
    addresses: Addresses,
    policies: Policies,
    endpoints: Endpoints,
    sets: PolicySets,
    /// The rules of the last steps. Empty before the first.
    rules: BTreeMap<IpFamily, Ruleset>,
    binds_sources: bool,
    released: BTreeSet<IpAddr>,
}

impl State {
    pub fn new(config: &PolicyConfig) -> Self {
        Self {
            config: config.clone(),
            addresses: Addresses::new(&config.node_name),
            policies: Policies::default(),
            endpoints: Endpoints::default(),
            sets: PolicySets::default(),
            rules: BTreeMap::new(),
            binds_sources: false,
            released: BTreeSet::new(),
        }
    }

    pub fn set_policy(&mut self, policy: &NetworkPolicy) {
        self.policies.set(version_number(policy.metadata.resource_version.as_deref()), policy.into(), &self.endpoints);
    }

    pub fn remove_policy(&mut self, key: &Key) {
        self.policies.remove(key);
    }

    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    pub fn set_namespace(&mut self, name: &str, labels: Labels) {
        self.addresses.set_namespace(name, Some(labels));
    }

    pub fn remove_namespace(&mut self, name: &str) {
        self.addresses.set_namespace(name, None);
    }

    pub fn set_pod(&mut self, pod: Arc<PodInfo>) {
        self.addresses.set_pod(pod);
    }

    pub fn remove_pod(&mut self, uid: &str) {
        self.addresses.remove_pod(uid);
    }

    /// Forgets the namespaces, and the pods of other nodes.
    pub fn forget_peers(&mut self) {
        self.addresses.forget_peers();
    }

    /// Records the addresses of a local pod's sandbox. From now on, those in its status are ignored.
    pub fn attach(&mut self, pod: Arc<PodInfo>, addresses: &[IpAddr], bridge_port: Option<String>) {
        if !pod.host_network {
            self.addresses.attach(pod, addresses, bridge_port);
        }
    }

    pub fn detach(&mut self, uid: &str) {
        self.addresses.detach(uid);
    }

    /// Keeps an address bound to the bridge port that the kernel's rules have for it, until its pod is attached.
    pub fn adopt_bridge_port(&mut self, address: IpAddr, port: String) {
        self.addresses.adopt_bridge_port(address, port);
    }

    /// Forgets what the kernel holds, so that the next steps write everything.
    pub fn reset(&mut self) {
        let old = std::mem::replace(self, Self::new(&self.config));
        (self.addresses, self.released) = (old.addresses, old.released);
        self.addresses.touch_all();
        old.policies.into_all().for_each(|(version, policy)| self.policies.set(version, policy, &self.endpoints));
    }

    /// The addresses that left a set with a pod of another node since the last call. Their next pod must not inherit its connections.
    pub fn take_released(&mut self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.released)
    }

    /// The writes for all changes since the last call, in order. Up to the rules, they only take away from what was allowed. From the
    /// rules on, they only add up to what is allowed now.
    pub fn take_steps(&mut self) -> Vec<Step> {
        let namespaces = self.addresses.take_changed_namespaces();
        let transitions = self.take_transitions(&namespaces);
        self.policies.update(&transitions);
        let must_compile = self.policies.take_active_changed() || self.rules.is_empty() || namespaces.contains(DNS_NAMESPACE);
        let compiled = must_compile.then(|| compile(&self.config, &self.policies.active(), self.addresses.namespace_labels(DNS_NAMESPACE)));
        let (rules, wanted_sets) = compiled.map(|compiled| (compiled.rules, compiled.sets)).unzip();

        let removed = wanted_sets.as_ref().map(|wanted| self.sets.remove_others(wanted)).unwrap_or_default();
        let (mut deleted, mut added) = (Vec::new(), Vec::new());
        for transition in &transitions {
            let (deletes, adds) = self.sets.changes(transition);
            if !deletes.is_empty() && is_released(transition) {
                self.released.insert(transition.address);
            }
            deleted.extend(deletes);
            added.extend(adds);
        }
        let created = wanted_sets.map(|wanted| self.sets.create_missing(wanted, &self.endpoints)).unwrap_or_default();

        let sets = |changes: Vec<SetChange>| (!changes.is_empty()).then_some(Step::Sets(changes));
        let mut steps: Vec<Step> = [deleted, created].into_iter().filter_map(sets).collect();
        steps.extend(self.rule_steps(rules, &transitions));
        steps.extend([added, removed].into_iter().filter_map(sets));
        steps
    }

    fn take_transitions(&mut self, changed_namespaces: &BTreeSet<String>) -> Vec<Transition> {
        let mut changed = self.addresses.take_changed();
        changed.extend(changed_namespaces.iter().flat_map(|name| self.endpoints.in_namespace(name)).map(|(address, _)| address));
        let transition = |address| {
            let new = self.addresses.endpoint(address);
            let old = self.endpoints.replace(address, new.clone());
            (old != new).then_some(Transition { address, old, new })
        };
        changed.into_iter().filter_map(transition).collect()
    }

    /// Completes the newly `compiled` rules, or else the current ones, with the source checks, and yields those that differ.
    fn rule_steps(&mut self, compiled: Option<BTreeMap<IpFamily, Ruleset>>, transitions: &[Transition]) -> Vec<Step> {
        // A forged address can borrow the rights of a pod on any node, so one policy anywhere is enough.
        let binds_sources = !self.policies.is_empty();
        let bindings_changed = binds_sources && transitions.iter().any(|transition| binding(&transition.old) != binding(&transition.new));
        if compiled.is_none() && !bindings_changed && binds_sources == self.binds_sources {
            return Vec::new();
        }
        self.binds_sources = binds_sources;
        let mut steps = Vec::new();
        for (family, mut rules) in compiled.unwrap_or_else(|| self.rules.clone()) {
            if self.config.range(family).is_some() {
                *rules.chain(Table::Raw, SOURCE) = if binds_sources { source_rules(family, self.endpoints.local()) } else { Vec::new() };
            }
            if self.rules.get(&family) != Some(&rules) {
                self.rules.insert(family, rules.clone());
                steps.push(Step::Rules(family, rules));
            }
        }
        steps
    }
}

/// What the source check knows about an address: whether it is local, and if so, its bridge port.
fn binding(endpoint: &Option<Endpoint>) -> Option<Option<&str>> {
    endpoint.as_ref().filter(|endpoint| endpoint.is_local).map(|endpoint| endpoint.bridge_port.as_deref())
}

fn is_released(Transition { old, new, .. }: &Transition) -> bool {
    old.as_ref().is_some_and(|old| !old.is_local && new.as_ref().is_none_or(|new| new.pod.uid != old.pod.uid && !new.is_local))
}

#[cfg(test)]
mod tests;
