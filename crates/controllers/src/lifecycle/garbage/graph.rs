//! Who owns whom, over all kinds.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

/// Finalizer: the owner goes after those dependents that block it.
pub(super) const FOREGROUND: &str = "foregroundDeletion";
/// Finalizer: dependents stay and lose this owner.
pub(super) const ORPHAN: &str = "orphan";

/// Where an object is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) api_version: Arc<str>,
    pub(super) kind: Arc<str>,
    /// Empty for cluster-scoped objects.
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
}

impl Identity {
    /// Where the owner of an object in `namespace` is said to be.
    pub(super) fn of_owner(owner: &OwnerReference, namespace: &str) -> Self {
        let (api_version, kind) = (owner.api_version.as_str().into(), owner.kind.as_str().into());
        Self { api_version, kind, namespace: namespace.to_owned(), name: owner.name.clone(), uid: owner.uid.clone() }
    }
}

/// Who has told of an object: a watch, in one of its lists or behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sighting {
    pub(super) watch: u32,
    /// How many lists that watch had begun.
    pub(super) list: u32,
}

/// An object in the graph.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) id: Identity,
    pub(super) owners: Vec<OwnerReference>,
    pub(super) dependents: BTreeSet<String>,
    /// Owners that were seen to be deleted. Their kind may go next, and then nobody can be asked for them.
    pub(super) lost: Vec<String>,
    pub(super) deleting: bool,
    /// It is being deleted and waits for its dependents.
    pub(super) foreground: bool,
    orphaning: bool,
    seen: Option<Sighting>,
}

impl Item {
    fn rumoured(id: Identity) -> Box<Self> {
        let (owners, dependents, lost) = Default::default();
        Box::new(Self { id, owners, dependents, lost, deleting: false, foreground: false, orphaning: false, seen: None })
    }

    /// Whether it is only known from the references of others so far.
    pub(super) fn is_rumoured(&self) -> bool {
        self.seen.is_none()
    }
}

/// Objects, by uid, that have to be looked at.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Wake {
    pub(super) delete: Vec<String>,
    pub(super) orphan: Vec<String>,
}

/// All objects by uid. Nothing else is kept of them.
#[derive(Debug, Default)]
pub(super) struct Graph {
    /// In boxes, since up to half of a map's places are empty.
    items: HashMap<String, Box<Item>>,
}

fn has_finalizer(meta: &ObjectMeta, name: &str) -> bool {
    meta.finalizers.iter().flatten().any(|finalizer| finalizer == name)
}

impl Graph {
    /// One object.
    pub(super) fn get(&self, uid: &str) -> Option<&Item> {
        self.items.get(uid).map(Box::as_ref)
    }

    /// An object is new or has changed.
    pub(super) fn upsert(&mut self, id: Identity, meta: &ObjectMeta, seen: Sighting) -> Wake {
        let mut wake = Wake::default();
        let uid = id.uid.clone();
        let owners = meta.owner_references.clone().unwrap_or_default();
        let before = self.items.get_mut(&uid).map(|item| std::mem::take(&mut item.owners)).unwrap_or_default();
        let (had, has): (HashSet<_>, HashSet<_>) =
            (before.iter().map(|old| &old.uid).collect(), owners.iter().map(|new| new.uid.clone()).collect());
        for gone in before.iter().filter(|old| !has.contains(&old.uid)) {
            self.unlink(&gone.uid, &uid, &mut wake);
        }
        let blocks = |owner: &&OwnerReference| owner.block_owner_deletion == Some(true);
        let blocked: HashSet<_> = before.iter().filter(blocks).map(|old| &old.uid).collect();
        for unblocked in owners.iter().filter(|new| !blocks(new) && blocked.contains(&new.uid)) {
            if self.items.get(&unblocked.uid).is_some_and(|owner| owner.foreground) {
                wake.delete.push(unblocked.uid.clone());
            }
        }
        for owner in owners.iter().filter(|new| !had.contains(&new.uid)) {
            let known = self.items.entry(owner.uid.clone()).or_insert_with(|| {
                wake.delete.push(owner.uid.clone());
                Item::rumoured(Identity::of_owner(owner, &id.namespace))
            });
            known.dependents.insert(uid.clone());
        }
        let item = self.items.entry(uid.clone()).or_insert_with(|| Item::rumoured(id.clone()));
        let mistaken = item.is_rumoured() && item.id != id;
        item.seen = Some(seen);
        item.id = id;
        item.lost.retain(|lost| has.contains(lost));
        item.owners = owners;
        item.deleting = meta.deletion_timestamp.is_some();
        if mistaken {
            // Some dependents name this uid under other coordinates; they have to find out by asking.
            wake.delete.extend(item.dependents.iter().cloned());
        }
        if item.deleting && has_finalizer(meta, FOREGROUND) && !item.foreground {
            item.foreground = true;
            wake.delete.extend(item.dependents.iter().cloned());
            wake.delete.push(uid.clone());
        }
        if item.deleting && has_finalizer(meta, ORPHAN) && !item.orphaning {
            item.orphaning = true;
            wake.orphan.push(uid);
        }
        wake
    }

    /// `dependent` is no longer one of the object `uid`.
    fn unlink(&mut self, uid: &str, dependent: &str, wake: &mut Wake) {
        let Some(owner) = self.items.get_mut(uid) else { return };
        owner.dependents.remove(dependent);
        if owner.foreground {
            wake.delete.push(uid.to_owned());
        } else if owner.is_rumoured() && owner.dependents.is_empty() {
            // Of an unknown kind it would be asked for without end.
            self.items.remove(uid);
        }
    }

    /// An object was seen to be deleted.
    pub(super) fn deleted(&mut self, uid: &str) -> Wake {
        for dependent in self.get(uid).map(|item| item.dependents.clone()).unwrap_or_default() {
            self.items.entry(dependent).and_modify(|dependent| dependent.lost.push(uid.to_owned()));
        }
        self.remove(uid)
    }

    /// An object is gone, or nothing is known of it any more.
    pub(super) fn remove(&mut self, uid: &str) -> Wake {
        let mut wake = Wake::default();
        let Some(item) = self.items.remove(uid) else { return wake };
        for reference in &item.owners {
            self.unlink(&reference.uid, uid, &mut wake);
        }
        wake.delete.extend(item.dependents);
        wake
    }

    /// What a watch has told of before the list `now`, and not since, is gone.
    pub(super) fn remove_before(&mut self, now: Sighting) -> Wake {
        let is_gone = |item: &Item| item.seen.is_some_and(|seen| seen.watch == now.watch && seen.list < now.list);
        let gone: Vec<String> = self.items.values().filter(|item| is_gone(item)).map(|item| item.id.uid.clone()).collect();
        Wake { delete: gone.iter().flat_map(|uid| self.remove(uid).delete).collect(), orphan: Vec::new() }
    }

    /// Dependents that keep their owner, which is being deleted, from going.
    pub(super) fn blocking(&self, uid: &str) -> Vec<&Item> {
        let Some(owner) = self.items.get(uid) else { return Vec::new() };
        let blocks = |item: &&Item| item.owners.iter().any(|owner| owner.uid == uid && owner.block_owner_deletion == Some(true));
        owner.dependents.iter().filter_map(|dependent| self.get(dependent)).filter(blocks).collect()
    }

    /// Whether a dependent is being deleted, and waits for dependents of its own.
    pub(super) fn has_waiting_dependent(&self, uid: &str) -> bool {
        self.get(uid).is_some_and(|owner| owner.dependents.iter().filter_map(|dependent| self.get(dependent)).any(|item| item.foreground))
    }

    /// All dependents.
    pub(super) fn dependents(&self, uid: &str) -> Vec<Item> {
        let Some(owner) = self.items.get(uid) else { return Vec::new() };
        owner.dependents.iter().filter_map(|dependent| self.get(dependent)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use k8s_openapi::jiff::Timestamp;

    const SEEN: Sighting = Sighting { watch: 1, list: 1 };

    fn id(name: &str) -> Identity {
        Identity { api_version: "v1".into(), kind: "ConfigMap".into(), namespace: "default".into(), name: name.into(), uid: name.into() }
    }

    fn owned_by(owners: &[(&str, bool)]) -> ObjectMeta {
        let reference = |(name, blocks): &(&str, bool)| OwnerReference {
            api_version: "v1".into(),
            kind: "ConfigMap".into(),
            name: (*name).into(),
            uid: (*name).into(),
            block_owner_deletion: Some(*blocks),
            ..Default::default()
        };
        ObjectMeta { owner_references: Some(owners.iter().map(reference).collect()), ..Default::default() }
    }

    fn deleting(finalizer: &str) -> ObjectMeta {
        ObjectMeta { deletion_timestamp: Some(Time(Timestamp::UNIX_EPOCH)), finalizers: Some(vec![finalizer.into()]), ..Default::default() }
    }

    #[test]
    fn dependents_of_what_is_gone_are_looked_at() {
        let mut graph = Graph::default();
        graph.upsert(id("owner"), &ObjectMeta::default(), SEEN);
        assert_eq!(graph.upsert(id("child"), &owned_by(&[("owner", false)]), SEEN), Wake::default());
        assert_eq!(graph.remove("owner").delete, ["child"]);
    }

    #[test]
    fn a_dependent_remembers_an_owner_that_was_seen_to_go_while_it_names_it() {
        let mut graph = Graph::default();
        let both = owned_by(&[("seen", false), ("unseen", false)]);
        graph.upsert(id("child"), &both, SEEN);
        assert_eq!(graph.deleted("seen").delete, ["child"]);
        graph.remove("unseen");
        graph.upsert(id("child"), &both, SEEN);
        assert_eq!(graph.get("child").unwrap().lost, ["seen"]);
        graph.upsert(id("child"), &ObjectMeta::default(), SEEN);
        assert!(graph.get("child").unwrap().lost.is_empty());
    }

    #[test]
    fn what_a_new_list_lacks_is_gone() {
        let mut graph = Graph::default();
        let (again, other) = (Sighting { list: 2, ..SEEN }, Sighting { watch: 2, ..SEEN });
        for (name, seen) in [("gone", SEEN), ("stays", SEEN), ("stays", again), ("other", other)] {
            graph.upsert(id(name), &ObjectMeta::default(), seen);
        }
        graph.upsert(id("child"), &owned_by(&[("gone", false), ("rumoured", false)]), other);
        assert_eq!(graph.remove_before(again).delete, ["child"]);
        assert_eq!(["gone", "stays", "other", "rumoured"].map(|uid| graph.get(uid).is_some()), [false, true, true, true]);
    }

    #[test]
    fn an_unknown_owner_is_asked_for() {
        let mut graph = Graph::default();
        assert_eq!(graph.upsert(id("child"), &owned_by(&[("owner", false)]), SEEN).delete, ["owner"]);
        assert!(graph.get("owner").unwrap().is_rumoured());
        graph.upsert(id("owner"), &ObjectMeta::default(), SEEN);
        assert!(!graph.get("owner").unwrap().is_rumoured());
        assert_eq!(graph.dependents("owner").len(), 1);
    }

    #[test]
    fn a_foreground_owner_waits_for_those_that_block() {
        let mut graph = Graph::default();
        graph.upsert(id("owner"), &ObjectMeta::default(), SEEN);
        graph.upsert(id("a"), &owned_by(&[("owner", true)]), SEEN);
        graph.upsert(id("b"), &owned_by(&[("owner", false)]), SEEN);
        assert_eq!(graph.upsert(id("owner"), &deleting(FOREGROUND), SEEN).delete, ["a", "b", "owner"]);
        assert_eq!(graph.blocking("owner").len(), 1);
        assert_eq!(graph.upsert(id("a"), &owned_by(&[("owner", false)]), SEEN).delete, ["owner"], "it no longer blocks");
        assert!(graph.blocking("owner").is_empty());
        assert_eq!(graph.remove("a").delete, ["owner"]);
    }

    #[test]
    fn orphaning_is_asked_for_once() {
        let mut graph = Graph::default();
        assert_eq!(graph.upsert(id("owner"), &deleting(ORPHAN), SEEN).orphan, ["owner"]);
        assert!(graph.upsert(id("owner"), &deleting(ORPHAN), SEEN).orphan.is_empty());
    }

    #[test]
    fn a_rumour_ends_with_the_last_who_tells_it() {
        let mut graph = Graph::default();
        graph.upsert(id("child"), &owned_by(&[("first", false)]), SEEN);
        graph.upsert(id("child"), &owned_by(&[("second", false)]), SEEN);
        assert_eq!(["first", "second"].map(|uid| graph.get(uid).is_some()), [false, true]);
        graph.deleted("child");
        assert!(graph.items.is_empty());
    }
}
