//! Keeps the chains and jumps of one owner and family in the kernel.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tricorn_meta::IpFamily;

use super::backend::{Backend, Tools};
use super::jumps::{self, Owner};
use super::listing::Listing;
use super::namespace::Namespace;
use super::ruleset::{Ruleset, Table, is_same_rule, target};
use super::script::Transaction;
use crate::error::Result;

/// What is known about the kernel's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Nothing: every chain has to be compared with the kernel's.
    Unknown,
    /// The chains are as they were written, but jumps are missing or out of place.
    WrongJumps,
    /// All is as it was written.
    Synced,
}

/// The wanted chains of one owner and family, and their difference from the kernel's.
#[derive(Debug)]
pub struct Applier {
    family: IpFamily,
    owner: Owner,
    backend: Option<Backend>,
    /// Set on first use, which is in the network namespace that the rules are for.
    kernel: Option<(Arc<Namespace>, Tools)>,
    wanted: Ruleset,
    /// The chains that changed since the last commit, each with the rules that it had then, if it existed.
    changed: BTreeMap<(Table, String), Option<Vec<String>>>,
    state: State,
    /// The namespace's epoch when the rules were last found intact.
    verified_epoch: Option<u64>,
    rule_counts: [usize; Table::ALL.len()],
    last_written: [usize; Table::ALL.len()],
    last_was_full: bool,
}

impl Applier {
    /// An applier without chains, for the back end that the host uses.
    pub fn new(family: IpFamily, owner: Owner) -> Self {
        Self {
            family,
            owner,
            backend: None,
            kernel: None,
            wanted: Ruleset::default(),
            changed: BTreeMap::new(),
            state: State::Unknown,
            verified_epoch: None,
            rule_counts: Default::default(),
            last_written: Default::default(),
            last_was_full: false,
        }
    }

    /// An applier for the given back end, whichever the host uses.
    pub fn with_backend(family: IpFamily, owner: Owner, backend: Backend) -> Self {
        Self { backend: Some(backend), ..Self::new(family, owner) }
    }

    /// The wanted chains.
    pub fn wanted(&self) -> &Ruleset {
        &self.wanted
    }

    /// The number of wanted rules in a table.
    pub fn rule_count(&self, table: Table) -> usize {
        self.rule_counts[table as usize]
    }

    /// The number of rules that the last commit wrote to its chains in a table.
    pub fn last_written(&self, table: Table) -> usize {
        self.last_written[table as usize]
    }

    /// Whether the last commit read the kernel's rules: it was the first, or a repair.
    pub fn last_was_full(&self) -> bool {
        self.last_was_full
    }

    /// Adds a chain, or replaces its rules.
    pub fn set_chain(&mut self, table: Table, name: &str, rules: Vec<String>) {
        if self.wanted.get(table, name) != Some(rules.as_slice()) {
            self.remove_chain(table, name);
            self.changed.entry((table, name.to_owned())).or_insert(None);
            self.rule_counts[table as usize] += rules.len();
            *self.wanted.chain(table, name) = rules;
        }
    }

    /// Removes a chain. No rule may lead to it at the next commit.
    pub fn remove_chain(&mut self, table: Table, name: &str) {
        if let Some(rules) = self.wanted.remove(table, name) {
            self.rule_counts[table as usize] -= rules.len();
            self.changed.entry((table, name.to_owned())).or_insert(Some(rules));
        }
    }

    /// Sets the chains of `new`, and removes those that are only in `old`.
    pub fn replace(&mut self, old: &Ruleset, new: &Ruleset) {
        for (table, name, _) in old.chains().filter(|(table, name, _)| new.get(*table, name).is_none()) {
            self.remove_chain(table, name);
        }
        for (table, name, rules) in new.chains() {
            if self.wanted.get(table, name) != Some(rules) {
                self.set_chain(table, name, rules.to_vec());
            }
        }
    }

    /// Writes the changes, with one transaction for each table, and returns whether there were any.
    ///
    /// The first commit, and one after a failure, compares all chains and jumps with the kernel's, and deletes the owner's other chains.
    pub fn commit(&mut self) -> BoxFuture<'_, Result<bool>> {
        async move {
            (self.last_written, self.last_was_full) = Default::default();
            if self.state == State::Synced && self.changed.is_empty() {
                return Ok(false);
            }
            let (namespace, tools) = self.kernel().await?;
            let mut writes = namespace.writes.lock().await;
            // If a write fails or is cancelled, the kernel's rules are unknown.
            let mut state = std::mem::replace(&mut self.state, State::Unknown);
            let changed = std::mem::take(&mut self.changed);
            let is_jump_target = |table: Table, name: &str| self.owner.jumps.iter().any(|jump| jump.table == table && jump.to == name);
            if changed
                .iter()
                .any(|((table, name), old)| old.is_some() != self.wanted.get(*table, name).is_some() && is_jump_target(*table, name))
            {
                state = State::Unknown;
            }
            let mut written = false;
            if state != State::Unknown {
                let transactions = self.plan_chains(|transaction, table, wanted| plan_changes(transaction, table, wanted, &changed));
                written = !transactions.is_empty();
                match tools.write(&transactions).await {
                    Ok(()) if tools.backend == Backend::Nft => writes.record_routine(transactions.len()),
                    Ok(()) => {}
                    Err(error) => {
                        tracing::warn!(family = %self.family, %error, "failed to change iptables rules; writing all of them");
                        state = State::Unknown;
                    }
                }
            }
            if state != State::Synced {
                written |= self.sync(&tools, state == State::Unknown).await?;
            }
            self.state = State::Synced;
            Ok(written)
        }
        .boxed()
    }

    /// Compares with the kernel's rules: writes the chains if `rewrite` is set, then the jumps, and then deletes stale chains.
    async fn sync(&mut self, tools: &Tools, rewrite: bool) -> Result<bool> {
        self.verified_epoch = None;
        self.last_was_full = true;
        let listing = Listing::read(tools, &self.owner).await?;
        let mut chains = Vec::new();
        if rewrite {
            // A rewritten chain loses its counters. The lists of `-m recent` survive, since the new rules hold them before the old ones go.
            chains = self.plan_chains(|transaction, table, wanted| {
                for (name, rules) in wanted.chains_in(table).filter(|(name, rules)| !listing.has_chain(table, name, rules, is_same_rule)) {
                    transaction.write_chain(name, rules);
                }
            });
        }
        tools.write(&chains).await?;
        let jumps = self.plan_jumps(&listing);
        tools.write(&jumps).await?;
        let plan_stale = |remove: fn(&mut Transaction, &str)| {
            transactions(|transaction, table| self.stale_chains(table, &listing).for_each(|name| remove(transaction, name)))
        };
        let deletions = plan_stale(Transaction::delete_chain);
        if let Err(error) = tools.write(&deletions).await {
            tracing::warn!(family = %self.family, %error, "failed to delete unused iptables chains; emptying them instead");
            tools.write(&plan_stale(|transaction, name| transaction.write_chain(name, &[]))).await?;
        }
        Ok(!(chains.is_empty() && jumps.is_empty() && deletions.is_empty()))
    }

    /// Whether the kernel has the committed chains, and all jumps in their places. If not, the next commit repairs them.
    ///
    /// Rules are compared by their number and their targets. With the nft back end, this reads no rule unless another program has
    /// written one since the last call.
    pub fn verify(&mut self) -> BoxFuture<'_, Result<bool>> {
        async move {
            if self.state != State::Synced {
                return Ok(false);
            }
            let (namespace, tools) = self.kernel().await?;
            let mut writes = namespace.writes.lock().await;
            let epoch = if tools.backend == Backend::Nft { Some(writes.epoch().await) } else { None };
            if epoch.is_some() && epoch == self.verified_epoch {
                return Ok(true);
            }
            // Other owners need not wait while a large table is read. Their transactions keep the order of the jumps.
            drop(writes);
            let listing = Listing::read(&tools, &self.owner).await?;
            if let Some((table, chain)) = self.find_damaged_chain(&listing) {
                tracing::warn!(family = %self.family, %table, chain, "another program changed an iptables chain; restoring the rules");
                self.state = State::Unknown;
            } else if !self.plan_jumps(&listing).is_empty() {
                tracing::warn!(family = %self.family, "jumps in the built-in iptables chains are missing or out of order; restoring them");
                self.state = State::WrongJumps;
            } else {
                self.verified_epoch = epoch;
            }
            Ok(self.state == State::Synced)
        }
        .boxed()
    }

    fn find_damaged_chain(&self, listing: &Listing) -> Option<(Table, String)> {
        let unchanged = self.wanted.chains().filter(|(table, name, _)| !self.changed.contains_key(&(*table, (*name).to_owned())));
        let changed = self.changed.iter().filter_map(|((table, name), old)| Some((*table, name.as_str(), old.as_deref()?)));
        let is_intact = |table, name: &str, rules: &[String]| listing.has_chain(table, name, rules, |a, b| target(a) == target(b));
        unchanged
            .chain(changed)
            .find(|(table, name, rules)| !is_intact(*table, name, rules))
            .map(|(table, name, _)| (table, name.to_owned()))
    }

    fn stale_chains<'a>(&'a self, table: Table, listing: &'a Listing) -> impl Iterator<Item = &'a str> {
        listing
            .rules
            .chains_in(table)
            .map(|(name, _)| name)
            .filter(move |name| (self.owner.owns)(name) && self.wanted.get(table, name).is_none())
    }

    fn plan_chains(&mut self, plan: impl Fn(&mut Transaction, Table, &Ruleset)) -> Vec<Transaction> {
        transactions(|transaction, table| {
            plan(transaction, table, &self.wanted);
            self.last_written[table as usize] = transaction.added;
        })
    }

    fn plan_jumps(&self, listing: &Listing) -> Vec<Transaction> {
        transactions(|transaction, table| *transaction = jumps::plan(table, &self.owner, &self.wanted, listing))
    }

    async fn kernel(&mut self) -> Result<(Arc<Namespace>, Tools)> {
        if let Some(kernel) = &self.kernel {
            return Ok(kernel.clone());
        }
        let namespace = Namespace::current()?;
        let backend = match self.backend {
            Some(backend) => backend,
            None => namespace.backend().await?,
        };
        let tools = Tools::new(backend, self.family).await;
        Ok(self.kernel.insert((namespace, tools)).clone())
    }
}

/// The transactions that `plan` fills, one for each table that has changes.
fn transactions(mut plan: impl FnMut(&mut Transaction, Table)) -> Vec<Transaction> {
    let planned = Table::ALL.into_iter().map(|table| {
        let mut transaction = Transaction::new(table);
        plan(&mut transaction, table);
        transaction
    });
    planned.filter(|transaction| !transaction.is_empty()).collect()
}

fn plan_changes(transaction: &mut Transaction, table: Table, wanted: &Ruleset, changed: &BTreeMap<(Table, String), Option<Vec<String>>>) {
    for ((_, name), old) in changed.iter().filter(|((of, _), _)| *of == table) {
        match (old, wanted.get(table, name)) {
            (Some(old), Some(new)) => transaction.update_chain(name, old, new),
            (None, Some(new)) => transaction.write_chain(name, new),
            (Some(_), None) => transaction.delete_chain(name),
            (None, None) => {}
        }
    }
}
