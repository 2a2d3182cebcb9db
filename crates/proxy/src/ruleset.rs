//! iptables rules as data, and the `iptables-restore` input that turns one ruleset into another.

use std::collections::BTreeMap;
use std::fmt::Write;

/// The rules of one chain, in order, each without its `-A CHAIN`.
pub type Chain = Vec<String>;

/// The proxy's chains in one table. The jumps in the built-in chains are handled by the `jumps` module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    chains: BTreeMap<String, Chain>,
}

impl Table {
    /// Returns a chain, which is created empty if it does not exist.
    pub fn chain(&mut self, name: &str) -> &mut Chain {
        self.chains.entry(name.to_owned()).or_default()
    }

    /// Appends a rule to a chain.
    pub fn rule(&mut self, chain: &str, rule: impl Into<String>) {
        self.chain(chain).push(rule.into());
    }

    /// The rules of a chain, if it exists.
    pub fn get(&self, name: &str) -> Option<&Chain> {
        self.chains.get(name)
    }

    /// The names of its chains.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.chains.keys().map(String::as_str)
    }

    /// The input for `iptables-restore --noflush` that turns `old` into this table. It rewrites each changed chain, and then deletes the
    /// removed chains. Empty if nothing changed.
    fn difference(&self, name: &str, old: &Table) -> String {
        let changed: Vec<_> = self.chains.iter().filter(|(name, rules)| old.chains.get(*name) != Some(rules)).collect();
        let gone: Vec<_> = old.chains.keys().filter(|name| !self.chains.contains_key(*name)).collect();
        if changed.is_empty() && gone.is_empty() {
            return String::new();
        }
        let mut text = format!("*{name}\n");
        // Declaring a chain flushes it, so that it can then be filled or deleted.
        for chain in changed.iter().map(|(name, _)| *name).chain(gone.iter().copied()) {
            let _ = writeln!(text, ":{chain} - [0:0]");
        }
        for (chain, rules) in &changed {
            for rule in *rules {
                let _ = writeln!(text, "-A {chain} {rule}");
            }
        }
        for chain in gone {
            let _ = writeln!(text, "-X {chain}");
        }
        text.push_str("COMMIT\n");
        text
    }
}

/// All rules of the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// DNAT and SNAT.
    pub nat: Table,
    /// Rejecting, dropping and accepting.
    pub filter: Table,
}

impl Ruleset {
    /// The `iptables-restore` input that turns `old` into this ruleset, with one transaction per table. Empty if nothing changed.
    pub fn difference(&self, old: &Ruleset) -> String {
        // The filter table goes first, so that a Service that lost its last endpoint rejects traffic before its DNAT rules are removed.
        self.filter.difference("filter", &old.filter) + &self.nat.difference("nat", &old.nat)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn set(chains: &[(&str, &[&str])]) -> Ruleset {
        let mut set = Ruleset::default();
        for (chain, rules) in chains {
            set.nat.chain(chain).extend(rules.iter().map(|r| (*r).to_owned()));
        }
        set
    }

    #[test]
    fn only_what_changed_is_written() {
        let old = set(&[("A", &["-j B"]), ("B", &["-j ACCEPT"]), ("C", &[])]);
        assert_eq!(old.difference(&old), "");
        let new = set(&[("A", &["-j D"]), ("C", &[]), ("D", &["-j DROP"])]);
        let text = new.difference(&old);
        assert_eq!(text, "*nat\n:A - [0:0]\n:D - [0:0]\n:B - [0:0]\n-A A -j D\n-A D -j DROP\n-X B\nCOMMIT\n");
    }
}
