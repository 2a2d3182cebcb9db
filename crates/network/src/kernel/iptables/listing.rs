//! Reads the rules that one owner needs to see: its own chains, the built-in ones, and the host's chains that those lead to.

use std::collections::BTreeSet;

use super::backend::{Backend, Tools};
use super::jumps::{MAX_HOST_CHAIN_DEPTH, Owner, unconditional_target};
use super::nftables;
use super::ruleset::{Ruleset, Table};
use crate::error::{Error, Result};

pub(super) const BUILT_IN_CHAINS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
/// The time that the nft back end takes grows with the square of the number of chains that one command names.
const CHAINS_PER_COMMAND: usize = 1000;

/// Chains as the kernel prints them.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) rules: Ruleset,
    /// The built-in chains whose policy is DROP.
    dropping: BTreeSet<(Table, String)>,
}

impl Listing {
    pub(super) async fn read(tools: &Tools, owner: &Owner) -> Result<Self> {
        let mut listing = Self::default();
        if tools.backend == Backend::Legacy {
            // This back end copies a whole table for any command, and does that quickly.
            listing.parse(None, &tools.save().await?);
            return Ok(listing);
        }
        // `iptables-nft-save` takes seconds with 10,000 Services, even for an owner that has three rules.
        let chains = nftables::chains(tools.family).await;
        let chains = chains.map_err(|source| Error::Io { operation: "list the chains of nftables over netlink".into(), source })?;
        for table in Table::ALL {
            let names: BTreeSet<&str> = chains.iter().filter(|chain| chain.table == Some(table)).map(|chain| chain.name.as_str()).collect();
            let own: Vec<&str> = names.iter().copied().filter(|name| (owner.owns)(name)).collect();
            if own.is_empty() && owner.jumps.iter().all(|jump| jump.table != table) {
                continue;
            }
            let built_in: Vec<&str> = BUILT_IN_CHAINS.into_iter().filter(|name| names.contains(name)).collect();
            for chunk in [built_in.as_slice(), &own].concat().chunks(CHAINS_PER_COMMAND) {
                listing.parse(Some(table), &tools.list(table, chunk).await?);
            }
            if table == Table::Filter {
                listing.read_host_chains(tools, built_in, &names).await;
            }
        }
        Ok(listing)
    }

    /// Adds the filter chains that all packets in `chains` are sent to, where the host's final DROP or REJECT may be.
    async fn read_host_chains<'a>(&mut self, tools: &Tools, mut chains: Vec<&'a str>, existing: &BTreeSet<&'a str>) {
        for _ in 0..MAX_HOST_CHAIN_DEPTH {
            let rules = chains.iter().filter_map(|chain| self.rules.get(Table::Filter, chain)).flatten();
            let targets: BTreeSet<&'a str> = rules.filter_map(|rule| existing.get(unconditional_target(rule)?).copied()).collect();
            chains = targets.into_iter().filter(|name| !is_cluster_chain(name) && self.rules.get(Table::Filter, name).is_none()).collect();
            // A chain with rules that only `nft` can print stays unknown.
            if !chains.is_empty()
                && let Ok(text) = tools.list(Table::Filter, &chains).await
            {
                self.parse(Some(Table::Filter), &text);
            }
        }
    }

    /// Adds the output of `iptables-save`, or that of `iptables -S` for `table`.
    pub(super) fn parse(&mut self, mut table: Option<Table>, text: &str) {
        for line in text.lines() {
            if let Some(name) = line.strip_prefix('*') {
                table = Table::named(name);
            }
            let Some(table) = table else { continue };
            let split = |text: &str| text.split_once(' ').map_or((text.to_owned(), String::new()), |(a, b)| (a.to_owned(), b.to_owned()));
            if let Some((chain, rule)) = line.strip_prefix("-A ").map(split) {
                self.rules.rule(table, &chain, rule.trim_end());
            } else if let Some((chain, policy)) = [":", "-N ", "-P "].into_iter().find_map(|start| line.strip_prefix(start)).map(split) {
                self.rules.chain(table, &chain);
                if policy.starts_with("DROP") {
                    self.dropping.insert((table, chain));
                }
            }
        }
    }

    /// Whether the chain exists, and `matches` holds for each written rule and the listed one in its place.
    pub(super) fn has_chain(&self, table: Table, chain: &str, written: &[String], matches: fn(&str, &str) -> bool) -> bool {
        let listed = self.rules.get(table, chain);
        listed.is_some_and(|listed| listed.len() == written.len() && written.iter().zip(listed).all(|(a, b)| matches(a, b)))
    }

    pub(super) fn drops_by_default(&self, table: Table, chain: &str) -> bool {
        self.dropping.contains(&(table, chain.to_owned()))
    }
}

/// Whether a chain is Tricorn's, or that of a Kubernetes component.
pub(super) fn is_cluster_chain(name: &str) -> bool {
    name.starts_with("TRICORN-") || name.starts_with("KUBE-")
}
