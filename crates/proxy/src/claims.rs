//! An index of what each Service or Node contributes to something that they share.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// `NAMESPACE/NAME` of a Service, or the name of a Node.
pub(crate) type Name = Arc<str>;

/// Values by key and owner. Several owners may claim one key, so the content does not depend on the order of events.
#[derive(Debug)]
pub(crate) struct Claims<K, V> {
    values: BTreeMap<(K, Name), V>,
    keys: HashMap<Name, Vec<K>>,
    changed: BTreeSet<K>,
}

impl<K, V> Default for Claims<K, V> {
    fn default() -> Self {
        Self { values: BTreeMap::new(), keys: HashMap::new(), changed: BTreeSet::new() }
    }
}

impl<K: Copy + Ord, V: PartialEq> Claims<K, V> {
    /// Replaces all claims of `owner`.
    pub(crate) fn set(&mut self, owner: &Name, claims: BTreeMap<K, V>) {
        for key in self.keys.remove(owner).into_iter().flatten().filter(|key| !claims.contains_key(key)) {
            self.values.remove(&(key, owner.clone()));
            self.changed.insert(key);
        }
        if !claims.is_empty() {
            self.keys.insert(owner.clone(), claims.keys().copied().collect());
        }
        for (key, value) in claims {
            let entry = (key, owner.clone());
            if self.values.get(&entry) != Some(&value) {
                self.values.insert(entry, value);
                self.changed.insert(key);
            }
        }
    }

    /// The keys whose claims have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<K> {
        std::mem::take(&mut self.changed)
    }

    /// The claims from `first` on, in order of key and owner.
    pub(crate) fn starting_at(&self, first: K) -> impl Iterator<Item = (K, &Name, &V)> {
        self.values.range((first, Name::default())..).map(|((key, owner), value)| (*key, owner, value))
    }

    /// The claims of one key, in order of owner.
    pub(crate) fn get(&self, key: K) -> impl Iterator<Item = (&Name, &V)> {
        self.starting_at(key).take_while(move |(found, ..)| *found == key).map(|(_, owner, value)| (owner, value))
    }

    pub(crate) fn contains(&self, key: K) -> bool {
        self.get(key).next().is_some()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = K> {
        self.values.keys().map(|(key, _)| *key)
    }

    pub(crate) fn keys_of(&self, owner: &str) -> &[K] {
        self.keys.get(owner).map(Vec::as_slice).unwrap_or_default()
    }
}
