//! The cluster's policies, and which of them are active: those that select a pod of this node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tricorn_client::Key;

use super::addresses::{Endpoints, Transition};
use super::index::Index;
use super::pod::Endpoint;
use super::spec::{Policy, Selector};

/// A `podSelector`, shared by the policies that have it.
struct Target {
    selector: Selector,
    policies: BTreeSet<Key>,
    /// How many local addresses it selects.
    selected: usize,
}

#[derive(Default)]
pub struct Policies {
    /// Each with its resource version.
    all: BTreeMap<Key, (u64, Policy)>,
    /// By the selector's id.
    targets: HashMap<Arc<str>, Target>,
    index: Index,
    active: BTreeSet<Arc<str>>,
    needing_peers: usize,
    active_changed: bool,
}

impl Policies {
    pub fn set(&mut self, version: u64, policy: Policy, endpoints: &Endpoints) {
        if let Some((known_version, known)) = self.all.get_mut(&policy.key)
            && *known == policy
        {
            *known_version = version;
            return;
        }
        self.remove(&policy.key);
        let id: Arc<str> = policy.target.id().into();
        let target = self.targets.entry(id.clone()).or_insert_with(|| {
            self.index.insert(&id, &policy.target);
            let selected = endpoints.local().filter(|(_, endpoint)| policy.target.matches(endpoint)).count();
            Target { selector: policy.target.clone(), policies: BTreeSet::new(), selected }
        });
        target.policies.insert(policy.key.clone());
        if target.selected > 0 {
            self.active.insert(id);
            self.active_changed = true;
        }
        self.needing_peers += usize::from(policy.needs_peers());
        self.all.insert(policy.key.clone(), (version, policy));
    }

    pub fn remove(&mut self, key: &Key) {
        let Some((_, policy)) = self.all.remove(key) else { return };
        self.needing_peers -= usize::from(policy.needs_peers());
        let id = policy.target.id();
        self.active_changed |= self.active.contains(id.as_str());
        if let Some(target) = self.targets.get_mut(id.as_str())
            && target.policies.remove(key)
            && target.policies.is_empty()
        {
            self.targets.remove(id.as_str());
            self.active.remove(id.as_str());
            self.index.remove(&id);
        }
    }

    /// Takes account of the pods that came, went or changed.
    pub fn update(&mut self, transitions: &[Transition]) {
        let mut touched = BTreeSet::new();
        let mut count = |endpoint: Option<&Endpoint>, change: isize| {
            let Some(endpoint) = endpoint.filter(|endpoint| endpoint.is_local) else { return };
            for id in self.index.candidates(endpoint) {
                if let Some(target) = self.targets.get_mut(&id)
                    && target.selector.matches(endpoint)
                {
                    target.selected = target.selected.saturating_add_signed(change);
                    touched.insert(id);
                }
            }
        };
        for transition in transitions {
            count(transition.old.as_ref(), -1);
            count(transition.new.as_ref(), 1);
        }
        for id in touched {
            let is_active = self.targets.get(&id).is_some_and(|target| target.selected > 0);
            self.active_changed |= if is_active { self.active.insert(id) } else { self.active.remove(&id) };
        }
    }

    /// Whether an active policy came, went or changed since the last call.
    pub fn take_active_changed(&mut self) -> bool {
        std::mem::take(&mut self.active_changed)
    }

    pub fn active(&self) -> Vec<&Policy> {
        let keys = self.active.iter().filter_map(|id| self.targets.get(id)).flat_map(|target| &target.policies);
        keys.filter_map(|key| self.all.get(key)).map(|(_, policy)| policy).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether any policy, active or not, needs peers. Otherwise a pod that starts could have to wait for a list of all pods.
    pub fn need_peers(&self) -> bool {
        self.needing_peers > 0
    }

    /// Whether the policies of `namespace` are at least as new as a list of their names and versions that was read at `list_version`.
    pub fn are_as_new_as(&self, namespace: &str, listed: &BTreeMap<String, u64>, list_version: u64) -> bool {
        let mut known = self.all.range(Key::new(namespace, "")..).take_while(|(key, _)| key.namespace == namespace);
        known.all(|(key, (version, _))| listed.contains_key(&key.name) || *version > list_version)
            && listed.iter().all(|(name, listed)| self.all.get(&Key::new(namespace, name)).is_some_and(|(version, _)| version >= listed))
    }

    /// Every policy, with its resource version.
    pub fn into_all(self) -> impl Iterator<Item = (u64, Policy)> {
        self.all.into_values()
    }
}
