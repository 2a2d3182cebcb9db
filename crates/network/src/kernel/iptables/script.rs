//! The input of `iptables-restore --noflush`. Pure.

use std::collections::HashSet;
use std::fmt::Write;

use super::ruleset::Table;

/// A chain is edited in place if it has this many rules for each edit. An edit makes iptables read the chain, which costs a tenth as
/// much as writing it.
const RULES_PER_EDIT: usize = 4;

/// The changes to one table. The kernel applies all of them at once, or none.
#[derive(Debug)]
pub(super) struct Transaction {
    table: Table,
    /// Declaring a chain creates or empties it.
    declared: Vec<String>,
    rules: String,
    deleted: Vec<String>,
    /// The number of rules that it adds.
    pub(super) added: usize,
}

impl Transaction {
    pub(super) fn new(table: Table) -> Self {
        Self { table, declared: Vec::new(), rules: String::new(), deleted: Vec::new(), added: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.declared.is_empty() && self.rules.is_empty()
    }

    /// Creates a chain, or replaces all its rules.
    pub(super) fn write_chain(&mut self, chain: &str, rules: &[String]) {
        self.declared.push(chain.to_owned());
        for rule in rules {
            self.add_rule(chain, None, rule);
        }
    }

    /// Turns a chain that holds `old` into `new`. If few rules differ, the others stay in place and keep their counters.
    pub(super) fn update_chain(&mut self, chain: &str, old: &[String], new: &[String]) {
        let Some(edits) = edits(old, new, new.len() / RULES_PER_EDIT) else { return self.write_chain(chain, new) };
        let mut length = old.len();
        for (index, inserted) in edits {
            if let Some(rule) = inserted {
                self.add_rule(chain, (index < length).then_some(index), rule);
                length += 1;
            } else {
                self.delete_rule(chain, &(index + 1).to_string());
                length -= 1;
            }
        }
    }

    pub(super) fn delete_chain(&mut self, chain: &str) {
        self.declared.push(chain.to_owned());
        self.deleted.push(chain.to_owned());
    }

    /// Inserts a rule so that it has `index`, counted from 0, or else appends it.
    pub(super) fn add_rule(&mut self, chain: &str, index: Option<usize>, rule: &str) {
        // A line break would start another command.
        let rule = rule.replace('\n', " ");
        let _ = match index {
            Some(index) => writeln!(self.rules, "-I {chain} {} {rule}", index + 1),
            None => writeln!(self.rules, "-A {chain} {rule}"),
        };
        self.added += 1;
    }

    /// Deletes a rule, given by its text or its number.
    pub(super) fn delete_rule(&mut self, chain: &str, rule: &str) {
        let _ = writeln!(self.rules, "-D {chain} {rule}");
    }

    /// The number of chains that it may name.
    pub(super) fn size(&self) -> usize {
        self.declared.len().max(self.added)
    }

    /// Appends the transaction to `script`. With `list_first`, it starts by listing the table.
    pub(super) fn render(&self, list_first: bool, script: &mut String) {
        let _ = writeln!(script, "*{}{}", self.table, if list_first { "\n-S" } else { "" });
        for chain in &self.declared {
            let _ = writeln!(script, ":{chain} - [0:0]");
        }
        script.push_str(&self.rules);
        for chain in &self.deleted {
            let _ = writeln!(script, "-X {chain}");
        }
        script.push_str("COMMIT\n");
    }
}

/// The edits that turn `old` into `new`, in order: an index, and the rule to insert there or `None` to delete the one that is there.
/// `None` if that takes more than `limit`.
fn edits<'a>(old: &[String], new: &'a [String], limit: usize) -> Option<Vec<(usize, Option<&'a str>)>> {
    let prefix = old.iter().zip(new).take_while(|(old, new)| old == new).count();
    let (old, new) = (&old[prefix..], &new[prefix..]);
    let suffix = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
    let (old, new) = (&old[..old.len() - suffix], &new[..new.len() - suffix]);
    let (in_old, in_new): (HashSet<&String>, HashSet<&String>) = (old.iter().collect(), new.iter().collect());
    let (mut edits, mut from, mut to) = (Vec::new(), 0, 0);
    while edits.len() <= limit {
        match (old.get(from), new.get(to)) {
            (None, None) => return Some(edits),
            (Some(old), Some(new)) if old == new => (from, to) = (from + 1, to + 1),
            (old, Some(new)) if old.is_none_or(|old| in_new.contains(old) && !in_old.contains(new)) => {
                edits.push((prefix + to, Some(new.as_str())));
                to += 1;
            }
            _ => {
                edits.push((prefix + to, None));
                from += 1;
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_long_chain_is_edited_and_a_short_one_rewritten() {
        let rules = |numbers: &mut dyn Iterator<Item = u32>| numbers.map(|number| format!("r{number}")).collect::<Vec<_>>();
        let mut transaction = Transaction::new(Table::Nat);
        transaction.update_chain("LONG", &rules(&mut (0..100).filter(|n| *n != 90)), &rules(&mut (0..101).filter(|n| *n != 9)));
        transaction.update_chain("SHORT", &rules(&mut (0..1)), &rules(&mut (0..2)));
        transaction.delete_chain("GONE");
        let mut script = String::new();
        transaction.render(false, &mut script);
        let commands = "-D LONG 10\n-I LONG 90 r90\n-A LONG r100\n-A SHORT r0\n-A SHORT r1\n-X GONE\n";
        assert_eq!(script, format!("*nat\n:SHORT - [0:0]\n:GONE - [0:0]\n{commands}COMMIT\n"));
    }

    proptest! {
        #[test]
        fn edits_turn_any_chain_into_any_other(old in prop::collection::vec("[a-h]", 0..12), new in prop::collection::vec("[a-h]", 0..12)) {
            let mut chain = old.clone();
            for (index, inserted) in edits(&old, &new, usize::MAX).unwrap() {
                match inserted {
                    Some(rule) => chain.insert(index, rule.to_owned()),
                    None => drop(chain.remove(index)),
                }
            }
            prop_assert_eq!(chain, new);
        }
    }
}
