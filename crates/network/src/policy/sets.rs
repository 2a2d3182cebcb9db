//! The IP sets that the rules refer to, and their entries.
//!
//! Being in a set only ever allows traffic, and a set's name is a hash of its definition. So a missing entry opens nothing, and rules
//! that are about to be replaced keep their meaning while entries change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use tricorn_meta::IpFamily;

use super::addresses::{Endpoints, Transition};
use super::index::Index;
use super::pod::{Endpoint, PortName};
use super::spec::{Namespaces, Selector};
use crate::kernel::ipset::{Entry, SetKind};
use crate::kernel::iptables::hashed_name;

/// The names of all sets start with this.
pub const SET_PREFIX: &str = "tricorn-np-";

/// A change to the kernel's sets.
#[derive(Clone, Debug, PartialEq)]
pub enum SetChange {
    /// Creates a set, or replaces the entries of one that exists.
    Create {
        name: String,
        kind: SetKind,
        family: IpFamily,
        entries: BTreeSet<Entry>,
    },
    Add(String, Entry),
    Delete(String, Entry),
    Remove(String),
}

/// Some pods.
#[derive(Clone, Debug)]
pub enum Pods {
    /// The pods of any node that one of the selectors matches.
    Anywhere(Vec<Selector>),
    /// The pods of this node that the selector matches.
    Local(Selector),
    /// The pods of this node that none of the selectors matches.
    LocalExcept(Vec<Selector>),
}

impl Pods {
    fn contains(&self, endpoint: &Endpoint) -> bool {
        match self {
            Self::Anywhere(selectors) => selectors.iter().any(|selector| selector.matches(endpoint)),
            Self::Local(selector) => endpoint.is_local && selector.matches(endpoint),
            Self::LocalExcept(selectors) => endpoint.is_local && !selectors.iter().any(|selector| selector.matches(endpoint)),
        }
    }

    /// Every pod that it contains, and perhaps others.
    fn candidates<'a>(&self, endpoints: &'a Endpoints) -> Vec<(IpAddr, &'a Endpoint)> {
        let Self::Anywhere(selectors) = self else { return endpoints.local().collect() };
        let mut namespaces = BTreeSet::new();
        for selector in selectors {
            let Namespaces::Named(name) = &selector.namespaces else { return endpoints.all().collect() };
            namespaces.insert(name);
        }
        namespaces.into_iter().flat_map(|name| endpoints.in_namespace(name)).collect()
    }
}

/// What a set holds.
#[derive(Clone, Debug)]
pub enum Contents {
    Addresses(Pods),
    /// The address and number of each port of the pods that has one of these names.
    NamedPorts(Pods, BTreeSet<PortName>),
    Networks(Vec<IpNet>),
}

/// All that decides a set's entries, apart from the pods and namespaces.
#[derive(Clone, Debug)]
pub struct Definition {
    pub family: IpFamily,
    pub contents: Contents,
}

impl Definition {
    pub fn name(&self) -> String {
        hashed_name(SET_PREFIX, &format!("{self:?}"))
    }

    fn pods(&self) -> Option<&Pods> {
        match &self.contents {
            Contents::Addresses(pods) | Contents::NamedPorts(pods, _) => Some(pods),
            Contents::Networks(_) => None,
        }
    }

    /// The entries that one address contributes.
    fn entries_of(&self, address: IpAddr, endpoint: Option<&Endpoint>) -> BTreeSet<Entry> {
        match (&self.contents, endpoint.filter(|_| IpFamily::of(address) == self.family)) {
            (Contents::Addresses(pods), Some(endpoint)) if pods.contains(endpoint) => BTreeSet::from([Entry::Address(address)]),
            (Contents::NamedPorts(pods, names), Some(endpoint)) if pods.contains(endpoint) => {
                let ports = endpoint.pod.ports.iter().filter(|(name, _)| names.contains(name));
                ports.map(|((protocol, _), port)| Entry::AddressPort(address, *protocol as u8, *port)).collect()
            }
            _ => BTreeSet::new(),
        }
    }

    fn create(&self, name: String, endpoints: &Endpoints) -> SetChange {
        let of_pods = |pods: &Pods| -> BTreeSet<Entry> {
            pods.candidates(endpoints).into_iter().flat_map(|(address, endpoint)| self.entries_of(address, Some(endpoint))).collect()
        };
        let (kind, entries) = match &self.contents {
            Contents::Addresses(pods) => (SetKind::Address, of_pods(pods)),
            Contents::NamedPorts(pods, _) => (SetKind::AddressPort, of_pods(pods)),
            Contents::Networks(networks) => (SetKind::Network, networks.iter().copied().map(Entry::Network).collect()),
        };
        SetChange::Create { name, kind, family: self.family, entries }
    }
}

/// The sets that exist. Their entries follow from the endpoints, so they are not stored.
#[derive(Default)]
pub struct PolicySets {
    definitions: HashMap<Arc<str>, Definition>,
    index: Index,
}

impl PolicySets {
    /// Removes the sets that are not `wanted`.
    pub fn remove_others(&mut self, wanted: &BTreeMap<String, Definition>) -> Vec<SetChange> {
        let unwanted = self.definitions.extract_if(|name, _| !wanted.contains_key(&**name));
        unwanted.inspect(|(name, _)| self.index.remove(name)).map(|(name, _)| SetChange::Remove(name.to_string())).collect()
    }

    /// Creates the `wanted` sets that do not exist.
    pub fn create_missing(&mut self, wanted: BTreeMap<String, Definition>, endpoints: &Endpoints) -> Vec<SetChange> {
        let mut created = Vec::new();
        for (name, definition) in wanted {
            if self.definitions.contains_key(name.as_str()) {
                continue;
            }
            let key: Arc<str> = name.as_str().into();
            match definition.pods() {
                Some(Pods::Anywhere(selectors)) => selectors.iter().for_each(|selector| self.index.insert(&key, selector)),
                Some(Pods::Local(selector)) => self.index.insert(&key, selector),
                Some(Pods::LocalExcept(_)) => self.index.insert(&key, &Selector::everything()),
                None => {}
            }
            created.push(definition.create(name, endpoints));
            self.definitions.insert(key, definition);
        }
        created
    }

    /// The entries that a transition deletes, and those that it adds.
    pub fn changes(&self, Transition { address, old, new }: &Transition) -> (Vec<SetChange>, Vec<SetChange>) {
        let (mut deleted, mut added) = (Vec::new(), Vec::new());
        let names: BTreeSet<Arc<str>> = old.iter().chain(new).flat_map(|endpoint| self.index.candidates(endpoint)).collect();
        for (name, definition) in names.iter().filter_map(|name| self.definitions.get_key_value(name)) {
            let (before, after) = (definition.entries_of(*address, old.as_ref()), definition.entries_of(*address, new.as_ref()));
            deleted.extend(before.difference(&after).cloned().map(|entry| SetChange::Delete(name.to_string(), entry)));
            added.extend(after.difference(&before).cloned().map(|entry| SetChange::Add(name.to_string(), entry)));
        }
        (deleted, added)
    }
}
