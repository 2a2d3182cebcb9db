//! IP sets, over netlink. A rule that matches a set stays the same when the set's entries change.

mod protocol;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;
use tricorn_meta::IpFamily;

use self::protocol::{Change, Header};
use crate::error::{Error, Result};

/// The kernel releases the sets of deleted rules in the background.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a set holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SetKind {
    /// `hash:ip`, of [`Entry::Address`].
    Address,
    /// `hash:net`, of [`Entry::Network`] and [`Entry::Address`].
    Network,
    /// `hash:ip,port`, of [`Entry::AddressPort`].
    AddressPort,
}

/// An entry of a set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Entry {
    /// An address.
    Address(IpAddr),
    /// A range of addresses, which may be `/0`.
    Network(IpNet),
    /// An address, an IP protocol number and a port.
    AddressPort(IpAddr, u8, u16),
}

impl Entry {
    fn address(&self) -> IpAddr {
        match self {
            Self::Address(address) | Self::AddressPort(address, ..) => *address,
            Self::Network(network) => network.addr(),
        }
    }

    /// The entries that stand for this one in the kernel. `hash:net` cannot hold a `/0`, so that is stored as its two halves.
    fn stored(&self) -> Vec<Entry> {
        match self {
            Self::Network(all) if all.prefix_len() == 0 => all.subnets(1).into_iter().flatten().map(Self::Network).collect(),
            entry => vec![entry.clone()],
        }
    }
}

#[derive(Debug)]
struct Set {
    kind: SetKind,
    family: IpFamily,
    entries: BTreeSet<Entry>,
}

impl Set {
    /// The entry as the kernel lists it. `None` if no packet could match it in this set: the kernel would refuse it and its whole batch.
    fn normalize(&self, entry: Entry) -> Option<Entry> {
        if IpFamily::of(entry.address()) != self.family {
            return None;
        }
        match (self.kind, entry) {
            (SetKind::Address, Entry::Address(address)) => (!address.is_unspecified()).then_some(Entry::Address(address)),
            (SetKind::Network, Entry::Address(address)) => Some(Entry::Network(address.into())),
            (SetKind::Network, Entry::Network(network)) => Some(Entry::Network(network.trunc())),
            (SetKind::AddressPort, entry @ Entry::AddressPort(..)) => Some(entry),
            (kind, entry) => {
                tracing::error!(kind = protocol::type_name(kind), address = %entry.address(), "an entry does not fit its IP set");
                None
            }
        }
    }

    /// Whether the kernel's set should have this entry.
    fn stores(&self, entry: &Entry) -> bool {
        let is_half_of_all = match entry {
            Entry::Network(half) if half.prefix_len() == 1 => {
                half.supernet().is_some_and(|all| self.entries.contains(&Entry::Network(all)))
            }
            _ => false,
        };
        is_half_of_all || self.entries.contains(entry)
    }

    fn stored(&self) -> BTreeSet<Entry> {
        self.entries.iter().flat_map(Entry::stored).collect()
    }

    fn stored_count(&self) -> usize {
        if self.kind == SetKind::Network { self.stored().len() } else { self.entries.len() }
    }

    fn has_type_of(&self, header: &Header) -> bool {
        header.kind == Some(self.kind) && header.family == Some(self.family)
    }
}

/// How a set differs from the kernel's.
#[derive(Debug)]
enum Pending {
    /// The kernel may not have the set, or may have it with any entries.
    Unknown,
    /// These entries were added or deleted.
    Entries(BTreeSet<Entry>),
}

/// The wanted state of all sets whose names start with one prefix.
///
/// A name has at most 31 characters. Changes to a set that was not created are ignored, and so are entries of the other family.
#[derive(Debug)]
pub struct Sets {
    prefix: &'static str,
    sets: BTreeMap<String, Set>,
    pending: BTreeMap<String, Pending>,
    /// Sets that the kernel may still have, and that are no longer wanted.
    removed: BTreeSet<String>,
    /// Whether the kernel differs from `sets` only by `pending` and `removed`.
    synced: bool,
}

impl Sets {
    /// No sets yet. The first commit adopts those that the kernel has.
    pub fn new(prefix: &'static str) -> Self {
        Self { prefix, sets: BTreeMap::new(), pending: BTreeMap::new(), removed: BTreeSet::new(), synced: false }
    }

    /// Adds an empty set. One that exists with this kind and family keeps its entries.
    pub fn create(&mut self, name: &str, kind: SetKind, family: IpFamily) {
        if self.sets.get(name).is_none_or(|set| (set.kind, set.family) != (kind, family)) {
            self.sets.insert(name.to_owned(), Set { kind, family, entries: BTreeSet::new() });
            self.pending.insert(name.to_owned(), Pending::Unknown);
            self.removed.remove(name);
        }
    }

    /// Removes a set. The kernel keeps it, with its entries, until [`Sets::destroy_removed`].
    pub fn remove(&mut self, name: &str) {
        if self.sets.remove(name).is_some() {
            self.pending.remove(name);
            self.removed.insert(name.to_owned());
        }
    }

    /// The wanted entries of a set.
    pub fn get(&self, name: &str) -> Option<&BTreeSet<Entry>> {
        self.sets.get(name).map(|set| &set.entries)
    }

    /// Adds an entry.
    pub fn add(&mut self, name: &str, entry: Entry) {
        if let Some(set) = self.sets.get_mut(name)
            && let Some(entry) = set.normalize(entry)
            && set.entries.insert(entry.clone())
        {
            self.mark_changed(name, &entry);
        }
    }

    /// Deletes an entry.
    pub fn delete(&mut self, name: &str, entry: &Entry) {
        if let Some(set) = self.sets.get_mut(name)
            && let Some(entry) = set.normalize(entry.clone())
            && set.entries.remove(&entry)
        {
            self.mark_changed(name, &entry);
        }
    }

    /// Replaces all entries of a set. Only the difference is written.
    pub fn replace(&mut self, name: &str, entries: BTreeSet<Entry>) {
        let Some(set) = self.sets.get_mut(name) else { return };
        let entries: BTreeSet<Entry> = entries.into_iter().filter_map(|entry| set.normalize(entry)).collect();
        let changed: Vec<Entry> = set.entries.symmetric_difference(&entries).cloned().collect();
        set.entries = entries;
        for entry in &changed {
            self.mark_changed(name, entry);
        }
    }

    fn mark_changed(&mut self, name: &str, entry: &Entry) {
        if let Pending::Entries(changed) = self.pending.entry(name.to_owned()).or_insert_with(|| Pending::Entries(BTreeSet::new())) {
            changed.extend(entry.stored());
        }
    }

    /// Creates sets, then deletes entries from all sets, then adds entries. Call it before writing the rules that use the sets.
    ///
    /// The first commit, and one after a failure, compares each set with the kernel's. No set is emptied on the way.
    pub async fn commit(&mut self) -> Result<()> {
        // If the write fails or is cancelled, the kernel's state is unknown.
        let synced = std::mem::replace(&mut self.synced, false);
        if !synced || self.write_pending().await.is_err() {
            let present = protocol::headers(self.prefix).await?;
            self.removed = present.into_keys().filter(|name| !self.sets.contains_key(name)).collect();
            self.pending = self.sets.keys().map(|name| (name.clone(), Pending::Unknown)).collect();
            self.write_pending().await?;
        }
        self.synced = true;
        Ok(())
    }

    async fn write_pending(&mut self) -> Result<()> {
        let pending = std::mem::take(&mut self.pending);
        let unknown = pending.iter().filter(|(_, pending)| matches!(pending, Pending::Unknown)).map(|(name, _)| name.clone()).collect();
        let mut present = protocol::contents(unknown).await?;
        let (mut creations, mut deletions, mut additions) = (Vec::new(), Vec::new(), Vec::new());
        for (name, pending) in pending {
            let Some(set) = self.sets.get(&name) else { continue };
            let changed = match (pending, present.remove(&name)) {
                (Pending::Entries(changed), _) => changed,
                (Pending::Unknown, Some((header, entries))) if set.has_type_of(&header) => &entries ^ &set.stored(),
                (Pending::Unknown, other_type) => {
                    creations.extend(other_type.map(|_| Change::destroy(&name)));
                    creations.push(Change::create(&name, set.kind, set.family));
                    set.stored()
                }
            };
            let (added, deleted): (Vec<Entry>, Vec<Entry>) = changed.into_iter().partition(|entry| set.stores(entry));
            deletions.extend(Change::delete(&name, &deleted));
            additions.extend(Change::add(&name, &added));
        }
        protocol::execute(creations.into_iter().chain(deletions).chain(additions).collect()).await?.into_iter().collect()
    }

    /// Destroys the removed sets, and those that an earlier run left. Call it after writing the rules that no longer use them.
    /// A set that a rule still uses is left for the next call.
    pub async fn destroy_removed(&mut self) -> Result<()> {
        let results = protocol::execute(self.removed.iter().map(|name| Change::destroy(name)).collect()).await?;
        let mut outcome = Ok(());
        for (name, result) in std::mem::take(&mut self.removed).into_iter().zip(results) {
            match result {
                Ok(()) => continue,
                Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => continue,
                Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::ResourceBusy => {}
                Err(error) => outcome = Err(error),
            }
            self.removed.insert(name);
        }
        outcome
    }

    /// Whether the kernel has each committed set, with as many entries as it should. If not, the next commit repairs them.
    pub async fn verify(&mut self) -> Result<bool> {
        if !self.synced || self.sets.is_empty() {
            return Ok(self.synced);
        }
        let present = protocol::headers(self.prefix).await?;
        let is_intact = |name: &str, set: &Set| {
            present.get(name).is_some_and(|header| set.has_type_of(header) && header.count.is_none_or(|count| count == set.stored_count()))
        };
        if let Some((name, _)) = self.sets.iter().find(|(name, set)| !self.pending.contains_key(*name) && !is_intact(name, set)) {
            tracing::warn!(set = name, "another program changed an IP set; restoring it");
            self.synced = false;
        }
        Ok(self.synced)
    }
}

/// Destroys all sets whose names start with `prefix`. Delete the rules that use them first.
pub async fn cleanup(prefix: &str) -> Result<()> {
    let present = match protocol::headers(prefix).await {
        Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::Unsupported => return Ok(()),
        result => result?,
    };
    let mut sets = Sets { removed: present.into_keys().collect(), ..Sets::new("") };
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        sets.destroy_removed().await?;
        match sets.removed.first() {
            None => return Ok(()),
            Some(name) if Instant::now() >= deadline => {
                return Err(Error::Io { operation: format!("destroy the IP set {name}"), source: protocol::in_use() });
            }
            Some(_) => tokio::time::sleep(RELEASE_POLL_INTERVAL).await,
        }
    }
}
