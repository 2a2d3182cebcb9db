//! Histories for the watch checker.

use super::kv::{all, delete, deleted, done, event, gone, kv, message, put};
use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::kv::Options;
use tricorn_jepsen::check::watch::{check, check_with};
use tricorn_jepsen::history::Entry;
use tricorn_jepsen::kv::{Event, Watch, WatchMessage};

/// a is written at 2 and 3, b at 4, a is deleted at 5.
fn builder() -> HistoryBuilder {
    let mut builder = HistoryBuilder::new();
    builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3)).kv(1, put("b", "1"), done(4)).kv(1, delete("a"), deleted(5, 1));
    builder
}

fn events() -> [Event; 4] {
    [event(kv("a", "1", 2, 2, 1)), event(kv("a", "2", 2, 3, 2)), event(kv("b", "1", 4, 4, 1)), gone("a", 5)]
}

fn check_watch(watch: Watch, created_at: i64, messages: &[WatchMessage]) -> super::Verdict {
    let mut builder = builder();
    builder.watched(9, watch, created_at, messages);
    check(&builder.history())
}

#[test]
fn complete_ordered_watch_is_valid() {
    let [one, two, three, four] = events();
    let messages = [message(9, 3, &[one, two]), message(9, 3, &[]), message(9, 5, &[three, four]), message(9, 5, &[])];
    valid(&check_watch(all(1), 5, &messages));
}

#[test]
fn watch_without_a_start_revision_begins_after_its_creation() {
    let [_, two, three, four] = events();
    valid(&check_watch(all(0), 2, &[message(9, 5, &[two.clone(), three.clone(), four.clone()])]));
    invalid(&check_watch(all(0), 3, &[message(9, 5, &[two, three, four])]), "before the start revision");
}

#[test]
fn missing_events_are_invalid() {
    let [one, two, three, four] = events();
    invalid(&check_watch(all(1), 5, &[message(9, 5, &[one.clone(), three.clone(), four])]), "a at revision 3 was not delivered");
    invalid(
        &check_watch(all(1), 5, &[message(9, 4, &[one.clone(), two.clone(), three]), message(9, 5, &[])]),
        "a at revision 5 was not delivered",
    );
    invalid(&check_watch(all(3), 5, &[message(9, 4, &[events()[2].clone()])]), "a at revision 3 was not delivered");
    let only_a = Watch { key: "a".into(), from: 1, ..Watch::default() };
    valid(&check_watch(only_a, 5, &[message(9, 5, &[one, two, gone("a", 5)])]));
}

#[test]
fn events_must_be_ordered_and_unique() {
    let [one, two, three, four] = events();
    invalid(
        &check_watch(all(1), 5, &[message(9, 5, &[two.clone(), one.clone(), three.clone(), four.clone()])]),
        "was delivered after revision 3",
    );
    invalid(&check_watch(all(1), 5, &[message(9, 5, &[one.clone(), one.clone(), two, three, four])]), "was delivered twice");
}

#[test]
fn revision_must_arrive_in_one_message() {
    let (one, two) = (event(kv("c", "1", 6, 6, 1)), event(kv("d", "1", 6, 6, 1)));
    valid(&check_watch(all(6), 5, &[message(9, 6, &[one.clone(), two.clone()])]));
    invalid(&check_watch(all(6), 5, &[message(9, 6, &[one]), message(9, 6, &[two])]), "split across two messages");
}

#[test]
fn prev_kv_must_be_the_predecessor() {
    let watch = || Watch { prev_kv: true, ..all(3) };
    let was = |prev| {
        let [_, two, three, four] = events();
        [Event { prev: Some(prev), ..two }, three, Event { prev: Some(kv("a", "2", 2, 3, 2)), ..four }]
    };
    valid(&check_watch(watch(), 5, &[message(9, 5, &was(kv("a", "1", 2, 2, 1)))]));
    invalid(&check_watch(watch(), 5, &[message(9, 5, &was(kv("a", "0", 1, 1, 1)))]), "is not its predecessor");
    let [_, two, three, four] = events();
    invalid(&check_watch(watch(), 5, &[message(9, 5, &[two, three, four])]), "prev_kv is missing");
}

#[test]
fn only_a_watch_before_the_compacted_revision_is_canceled() {
    let compacted = |at| WatchMessage { time: 9, revision: 5, events: Vec::new(), compact_revision: at };
    valid(&check_watch(all(2), 5, &[compacted(4)]));
    invalid(&check_watch(all(4), 5, &[compacted(4)]), "4 was still available");
}

#[test]
fn watches_must_agree_on_an_event() {
    let mut builder = builder();
    builder.watched(9, all(1), 1, &[message(9, 3, &[event(kv("a", "1", 2, 2, 1)), event(kv("a", "2", 2, 3, 2))])]);
    builder.watched(8, all(1), 1, &[message(9, 3, &[event(kv("a", "1", 2, 2, 1)), event(kv("a", "3", 2, 3, 2))])]);
    invalid(&check(&builder.history()), "delivered with two different values");
}

#[test]
fn stalled_watch_is_detected_when_a_bound_is_given() {
    let [one, two, ..] = events();
    let mut builder = builder();
    builder.invoke(9, "watch", all(1)).wait(60.0);
    let watched = tricorn_jepsen::kv::WatchResult { created_at: 5, messages: vec![message(9, 3, &[one, two])], error: None };
    builder.ok(9, "watch", watched);
    valid(&check(&builder.history()));
    // Only observed revisions are required; the last response was at revision 5.
    builder.entries.iter_mut().filter(|entry| entry.f == "watch").for_each(|entry| entry.time += 10);
    invalid(&check_with(&builder.history(), Some(20.0), Options::default()), "b at revision 4 was not delivered");
    // A member that was partitioned the whole time is excused.
    let mut cut_off = HistoryBuilder::new();
    cut_off.nemesis("partition-leader", json!({ "begin": {} }));
    let entries = std::mem::take(&mut builder.entries);
    cut_off.entries.extend(entries.into_iter().map(|entry| Entry { index: entry.index + 1, ..entry }));
    valid(&check_with(&cut_off.history(), Some(20.0), Options::default()));
}

#[test]
fn watch_must_not_claim_a_compaction_that_never_happened() {
    let ended = |compacted_at| {
        let mut builder = builder();
        builder.invoke(1, "kv", json!({"compact": {"revision": compacted_at}})).info(1, "kv");
        builder.watched(9, all(2), 5, &[WatchMessage { time: 9, revision: 5, events: Vec::new(), compact_revision: 4 }]);
        check_with(&builder.history(), None, Options { exclusive: true })
    };
    valid(&ended(4));
    invalid(&ended(3), "compacted at 4, but no compaction reached");
}

#[test]
fn only_the_final_watch_must_not_fail() {
    let failed = |watcher: &str| {
        let mut builder = builder();
        builder.watched(9, all(1), 1, &[]).invoke(9, "watch", Watch { watcher: watcher.into(), ..all(1) }).fail(9, "watch");
        check(&builder.history())
    };
    valid(&failed("w1"));
    invalid(&failed("the last look at s1"), "the last look at s1 has failed");
}
