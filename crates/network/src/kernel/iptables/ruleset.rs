//! iptables rules as text, and the names and comments in them. Pure.

use std::collections::BTreeMap;
use std::fmt;

use data_encoding::BASE32;
use sha2::{Digest, Sha256};

const MAX_COMMENT_BYTES: usize = 255;

/// An iptables table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// Sees packets before connection tracking.
    Raw,
    /// Marks and alters packets.
    Mangle,
    /// Translates addresses.
    Nat,
    /// Accepts, drops and rejects.
    Filter,
}

impl Table {
    /// All tables, in the order in which they are written. Each is a transaction of its own. The filter table precedes NAT, so that a
    /// Service is restricted before it is reachable, and rejects connections before its last endpoint is removed.
    pub const ALL: [Self; 4] = [Self::Raw, Self::Mangle, Self::Filter, Self::Nat];

    /// Its name in iptables.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Mangle => "mangle",
            Self::Nat => "nat",
            Self::Filter => "filter",
        }
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|table| table.as_str() == name)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

/// Chains of rules. A rule is text without its `-A CHAIN`.
///
/// Each must be one rule in the kernel too, so it must not list several addresses after `-s` or `-d`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    tables: [BTreeMap<String, Vec<String>>; Table::ALL.len()],
}

impl Ruleset {
    /// Returns a chain, which is created empty if it does not exist.
    pub fn chain(&mut self, table: Table, name: &str) -> &mut Vec<String> {
        self.tables[table as usize].entry(name.to_owned()).or_default()
    }

    /// Appends a rule to a chain.
    pub fn rule(&mut self, table: Table, chain: &str, rule: impl Into<String>) {
        self.chain(table, chain).push(rule.into());
    }

    /// The rules of a chain, if it exists.
    pub fn get(&self, table: Table, name: &str) -> Option<&[String]> {
        self.tables[table as usize].get(name).map(Vec::as_slice)
    }

    /// Removes a chain, and returns its rules.
    pub fn remove(&mut self, table: Table, name: &str) -> Option<Vec<String>> {
        self.tables[table as usize].remove(name)
    }

    /// All chains with their rules.
    pub fn chains(&self) -> impl Iterator<Item = (Table, &str, &[String])> {
        Table::ALL.into_iter().flat_map(move |table| self.chains_in(table).map(move |(name, rules)| (table, name, rules)))
    }

    pub(super) fn chains_in(&self, table: Table) -> impl Iterator<Item = (&str, &[String])> {
        self.tables[table as usize].iter().map(|(name, rules)| (name.as_str(), rules.as_slice()))
    }
}

/// The match that adds a comment to a rule. Any text is safe: what iptables could read as syntax is replaced by `_`.
pub fn comment(text: &str) -> String {
    let is_plain = |index: usize, c: char| match c {
        '"' | '\'' | '\\' => false,
        // iptables-restore takes a word for an option even in quotes.
        '-' | '!' => index > 0,
        c => c == ' ' || c.is_ascii_graphic(),
    };
    let text: String =
        text.chars().take(MAX_COMMENT_BYTES).enumerate().map(|(index, c)| if is_plain(index, c) { c } else { '_' }).collect();
    format!("-m comment --comment \"{}\"", if text.is_empty() { "_" } else { &text })
}

/// `prefix` and sixteen base32 characters of the SHA-256 of `text`, as in kube-proxy. A chain's name has at most 28 characters.
pub fn hashed_name(prefix: &str, text: &str) -> String {
    // Ten bytes make sixteen characters.
    format!("{prefix}{}", BASE32.encode(&Sha256::digest(text.as_bytes())[..10]))
}

/// The words of a rule. Text in quotes is one word, and keeps its quotes.
pub(super) fn words(rule: &str) -> impl Iterator<Item = &str> {
    let (mut quoted, mut escaped) = (false, false);
    let is_separator = move |c: char| {
        quoted ^= c == '"' && !escaped;
        escaped = c == '\\' && !escaped;
        c == ' ' && !quoted
    };
    rule.split(is_separator).filter(|word| !word.is_empty())
}

/// The chain or verdict that a rule leads to.
pub(super) fn target(rule: &str) -> Option<&str> {
    let target = words(rule).skip_while(|word| !["-j", "-g", "--jump", "--goto"].contains(word)).nth(1)?;
    // Some versions print one as the other.
    Some(if target == "NOTRACK" { "CT" } else { target })
}

/// Whether a listed rule is the one that was written. The kernel prints options in its own order. It also fills in defaults and has
/// other names for some options, and such a rule is taken for a different one.
pub(super) fn is_same_rule(written: &str, listed: &str) -> bool {
    written == listed || options(written) == options(listed)
}

/// The options of a rule, each with its `!` and its values, sorted.
fn options(rule: &str) -> Vec<Vec<&str>> {
    let mut options: Vec<Vec<&str>> = Vec::new();
    let mut previous = "";
    for word in words(rule) {
        let starts_option = word == "!" || word.starts_with('-');
        match options.last_mut() {
            Some(option) if !starts_option || previous == "!" => option.push(normalize(previous, word)),
            _ => options.push(vec![word]),
        }
        previous = word;
    }
    options.sort_unstable();
    options
}

fn normalize<'a>(option: &str, word: &'a str) -> &'a str {
    match option {
        "-s" | "-d" => word.strip_suffix(if word.contains(':') { "/128" } else { "/32" }).unwrap_or(word),
        // The kernel rounds it to 31 bits.
        "--probability" => word.get(..10).unwrap_or(word),
        _ => word.trim_matches('"'),
    }
}

/// Takes the counters, `-c PACKETS BYTES`, out of a listed rule.
pub(super) fn split_packet_count(rule: &str) -> Option<(String, u64)> {
    let mut words: Vec<&str> = words(rule).collect();
    let start = words.iter().rposition(|word| *word == "-c")?;
    let packets = words.get(start..start + 3)?[1].parse().ok()?;
    words.drain(start..start + 3);
    Some((words.join(" "), packets))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashed_names_match_kube_proxy() {
        assert_eq!(hashed_name("KUBE-SVC-", "default/kubernetes:httpstcp"), "KUBE-SVC-NPX46M4PTMTKRN6Y");
        assert_eq!(hashed_name("KUBE-SVC-", "kube-system/kube-dns:dnsudp"), "KUBE-SVC-TCOU7JCQXEZGVUNU");
    }

    #[test]
    fn a_rule_is_recognized_in_the_kernels_form_and_no_other_is() {
        let written = r#"-m comment --comment "a" -m tcp -p tcp -d 10.0.0.1 ! -s 10.0.0.0/8 -m statistic --probability 0.3333333333 -j X"#;
        let listed = "! -s 10.0.0.0/8 -d 10.0.0.1/32 -p tcp -m comment --comment a -m tcp -m statistic --probability 0.33333333349 -j X";
        assert!(is_same_rule(written, listed));
        for (from, to) in [("! -s 10.0.0.0/8 -d", "-s 10.0.0.0/8 ! -d"), ("/32", "/31"), ("0.333", "0.334"), ("-j X", "-j Y")] {
            assert!(!is_same_rule(written, &listed.replace(from, to)), "{to}");
        }
        assert!(!is_same_rule("-s 2001:db8:: -j X", "-s 2001:db8::/32 -j X"));
    }

    #[test]
    fn quoted_text_is_not_taken_for_an_option() {
        let rule = r#"-m comment --comment "a \" -j ACCEPT -c 1 2" -c 7 420 -j DROP"#;
        assert_eq!(target(rule), Some("DROP"));
        assert_eq!(split_packet_count(rule), Some((rule.replace(" -c 7 420", ""), 7)));
    }
}
