//! The jumps from the built-in chains to each owner's chains, and their order. Pure.
//!
//! A comment on each jump records its position, so the order follows from the kernel's rules alone: an owner can place its jumps among
//! those of an owner that has not started yet.

use super::listing::Listing;
use super::ruleset::{Ruleset, Table, comment, hashed_name, target, words};
use super::script::Transaction;

/// How many levels of the host's own chains are searched for its final DROP or REJECT.
pub(super) const MAX_HOST_CHAIN_DEPTH: usize = 3;

/// Where a jump stands in its built-in chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Position {
    /// Before every other rule.
    Policy,
    /// Before every rule but those of `Policy`.
    Guard,
    /// Inserted after those of `Guard`. Rules that another program inserts later stay ahead of it.
    Services,
    /// Behind the host's own rules, but before its final DROP or REJECT and the rules that log what those refuse.
    Accept,
}

impl Position {
    const ALL: [Self; 4] = [Self::Policy, Self::Guard, Self::Services, Self::Accept];

    /// The start of the comment on a jump.
    fn label(self) -> &'static str {
        match self {
            Self::Policy => "tricorn policy ",
            Self::Guard => "tricorn guard ",
            Self::Services => "tricorn services ",
            Self::Accept => "tricorn accept ",
        }
    }

    /// The position of a listed rule, if it is a jump of any owner.
    fn of(rule: &str) -> Option<Self> {
        words(rule).find_map(|word| {
            Self::ALL.into_iter().find(|position| word.strip_prefix('"').is_some_and(|text| text.starts_with(position.label())))
        })
    }
}

/// A rule in a built-in chain. It is in the kernel while its owner has the chain `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Jump {
    /// The table of both chains.
    pub table: Table,
    /// The built-in chain.
    pub from: &'static str,
    /// What a packet must match. May be empty.
    pub matches: &'static str,
    /// The owner's chain.
    pub to: &'static str,
    /// Its place in `from`. An owner's jumps with one position are in the order in which it lists them.
    pub position: Position,
}

impl Jump {
    /// The kernel prints matches in its own way, so a hash in the comment identifies them.
    fn comment(&self) -> String {
        comment(&hashed_name(self.position.label(), &format!("{} -j {}", self.matches, self.to)))
    }

    fn rule(&self) -> String {
        format!("{} {} -j {}", self.matches, self.comment(), self.to).trim_start().to_owned()
    }
}

/// A component that has chains.
#[derive(Clone, Copy, Debug)]
pub struct Owner {
    /// The jumps to its chains.
    pub jumps: &'static [Jump],
    /// Whether a chain of this name, in any table, is its own. Such a chain is deleted unless it is wanted.
    pub owns: fn(chain: &str) -> bool,
}

/// The transaction that adds, removes and moves the jumps in a table. Empty if all are in place.
pub(super) fn plan(table: Table, owner: &Owner, wanted: &Ruleset, listing: &Listing) -> Transaction {
    let mut transaction = Transaction::new(table);
    for chain in super::listing::BUILT_IN_CHAINS {
        let declared = || owner.jumps.iter().filter(|jump| jump.table == table && jump.from == chain);
        let jumps: Vec<&Jump> = declared().filter(|jump| wanted.get(table, jump.to).is_some()).collect();
        // The host's own rule may use a chain such as KUBE-MARK-MASQ. It stays as long as the chain does.
        let is_own = |rule: &str| {
            target(rule)
                .filter(|to| (owner.owns)(to))
                .is_some_and(|to| Position::of(rule).is_some() || declared().any(|jump| jump.to == to) || wanted.get(table, to).is_none())
        };
        let present = listing.rules.get(table, chain).unwrap_or_default();
        if jumps.is_empty() && !present.iter().any(|rule| is_own(rule)) {
            continue;
        }
        let arranged = arrange(with_jumps(present, &jumps, &is_own), table, chain, listing);
        if arranged == present {
            continue;
        }
        // Rules are deleted by their text: a number could hit a rule that another program has added since the listing.
        for rule in present.iter().filter(|rule| Position::of(rule).is_some() || is_own(rule)) {
            transaction.delete_rule(chain, rule);
        }
        let last_host_rule = arranged.iter().rposition(|rule| Position::of(rule).is_none());
        for (index, rule) in arranged.iter().enumerate().filter(|(_, rule)| Position::of(rule).is_some()) {
            transaction.add_rule(chain, last_host_rule.is_some_and(|last| index < last).then_some(index), rule);
        }
    }
    transaction
}

/// `present`, with the owner's rules replaced by `jumps` unless they are those already.
fn with_jumps(present: &[String], jumps: &[&Jump], is_own: &dyn Fn(&str) -> bool) -> Vec<String> {
    let mut jumps = jumps.to_vec();
    jumps.sort_by_key(|jump| jump.position);
    let mut own: Vec<&String> = present.iter().filter(|rule| is_own(rule)).collect();
    own.sort_by_key(|rule| Position::of(rule));
    if own.len() == jumps.len() && own.iter().zip(&jumps).all(|(rule, jump)| rule.contains(&jump.comment())) {
        return present.to_vec();
    }
    jumps.iter().map(|jump| jump.rule()).chain(present.iter().filter(|rule| !is_own(rule)).cloned()).collect()
}

/// Moves the jumps of all owners to their positions. The host's rules keep their order.
fn arrange(rules: Vec<String>, table: Table, chain: &str, listing: &Listing) -> Vec<String> {
    let (mut first, mut middle, mut accept) = (Vec::new(), Vec::new(), Vec::new());
    for rule in rules {
        match Position::of(&rule) {
            Some(Position::Policy | Position::Guard) => first.push(rule),
            Some(Position::Services) | None => middle.push(rule),
            Some(Position::Accept) => accept.push(rule),
        }
    }
    first.sort_by_key(|rule| Position::of(rule));
    let effects: Vec<Effect> = middle.iter().map(|rule| effect(rule, table, listing, 0)).collect();
    let refusal = effects.iter().position(|effect| *effect == Effect::RefusesAll);
    let end = refusal.or(listing.drops_by_default(table, chain).then_some(middle.len())).map_or(middle.len(), |end| {
        let start = effects[..end].iter().rposition(|effect| *effect == Effect::Other).map_or(0, |index| index + 1);
        (start..end).find(|index| effects[*index] == Effect::Logs).unwrap_or(end)
    });
    let (services, refusing): (Vec<String>, Vec<String>) = middle.split_off(end).into_iter().partition(|rule| Position::of(rule).is_some());
    [first, middle, services, accept, refusing].concat()
}

/// What one of the host's rules does to the packets that reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Nothing,
    Logs,
    Other,
    /// No packet gets past it: each is dropped or rejected, unless a chain that it leads to accepts the packet first.
    RefusesAll,
}

fn effect(rule: &str, table: Table, listing: &Listing, depth: usize) -> Effect {
    if matches!(target(rule), Some("LOG" | "NFLOG")) {
        return Effect::Logs;
    }
    let Some(to) = unconditional_target(rule).filter(|_| Position::of(rule).is_none()) else { return Effect::Other };
    if to == "DROP" || to == "REJECT" {
        return Effect::RefusesAll;
    }
    let Some(rules) = listing.rules.get(table, to).filter(|_| depth < MAX_HOST_CHAIN_DEPTH) else { return Effect::Other };
    let mut strongest = Effect::Nothing;
    for rule in rules {
        // Some packets get past a chain that returns before its DROP. It is a filter, and must see the pods' packets too.
        if target(rule) == Some("RETURN") {
            return strongest.max(Effect::Other);
        }
        strongest = strongest.max(effect(rule, table, listing, depth + 1));
    }
    strongest
}

/// The target of a listed rule that matches every packet.
pub(super) fn unconditional_target(rule: &str) -> Option<&str> {
    match words(rule).collect::<Vec<_>>()[..] {
        ["-j" | "-g", target, ..] | ["-m", "comment", "--comment", _, "-j" | "-g", target, ..] => Some(target),
        _ => None,
    }
}
