//! Histories of the virtual IP.

use super::{HistoryBuilder, invalid, valid};
use serde_json::{Value, json};
use tricorn_jepsen::check::Verdict;
use tricorn_jepsen::check::availability::HEAL;
use tricorn_jepsen::check::vip::{HOLDERS, check};

/// Reads the holders once a second: each word is the numbers of the servers that have the address.
fn read(history: &mut HistoryBuilder, holders: &str) {
    for word in holders.split(' ') {
        let holders: Vec<String> = word.chars().filter(char::is_ascii_digit).map(|number| format!("s{number}")).collect();
        history.call(0, HOLDERS, (), json!({"holders": holders, "servers": ["s1", "s2", "s3"]})).wait(1.0);
    }
}

fn during(fault: &str, what: &Value, holders: &str) -> Verdict {
    let mut history = HistoryBuilder::new();
    history.nemesis(fault, json!({"begin": what}));
    read(&mut history, holders);
    history.nemesis(fault, json!("healing"));
    read(&mut history, "1");
    history.nemesis(fault, json!({"end": {}}));
    check(&history.history())
}

#[test]
fn a_server_without_a_quorum_must_give_the_address_up() {
    for (fault, what) in [
        ("partition-leader", json!({"minority": ["s1"], "majority": ["s2", "s3"]})),
        ("partition-one-way", json!({"mute": "s1"})),
        ("pause-leader", json!({"members": ["s1"]})),
        ("kill-majority", json!({"members": ["s2", "s3"]})),
    ] {
        valid(&during(fault, &what, "1 1 1 - - - -"));
        invalid(&during(fault, &what, "1 1 1 1 1 1 -"), "s1 held the address without a quorum");
    }
    valid(&during("kill-one", &json!({"members": ["s3"]}), "1 1 1 1 1 1 1"));
}

#[test]
fn two_holders_may_overlap_only_briefly() {
    valid(&during("slow-links", &json!({}), "1 12 12 12 2 23 23 23 3"));
    invalid(&during("slow-links", &json!({}), "1 12 12 123 12 12 12"), "s1 and s2 both held");
}

#[test]
fn a_healed_cluster_must_have_a_holder() {
    let after_heal = |holders| {
        let mut history = HistoryBuilder::new();
        history.nemesis(HEAL, json!({"end": {}}));
        read(&mut history, holders);
        check(&history.history())
    };
    valid(&after_heal("- - 2 2 2 2"));
    invalid(&after_heal("- - - - - -"), "no single server");
}
