//! Histories for the object, informer, hash and availability checkers.

use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::availability::{self, Bounds, HEAL};
use tricorn_jepsen::check::hash::{self, HASH, HashOf, Hashed};
use tricorn_jepsen::check::kubernetes::informer::{self, Cache, FINAL_LIST, FinalList, INFORMER, Informer};
use tricorn_jepsen::check::kubernetes::object::{CREATE, Create, DELETE, Delete, Found, GET, UPDATE, Update, Written, check};
use tricorn_jepsen::check::{Validity, Verdict, unexpected_response};

impl HistoryBuilder {
    fn created(&mut self, by: &str, version: i64) -> &mut Self {
        self.call(1, CREATE, Create { name: "a".into(), by: by.into() }, Written { resource_version: version })
    }

    fn updated(&mut self, process: u64, from: i64, version: i64, value: i64) -> &mut Self {
        let update = Update { name: "a".into(), resource_version: from, value };
        self.call(process, UPDATE, update, Written { resource_version: version })
    }

    fn found(&mut self, process: u64, version: i64, value: i64) -> &mut Self {
        self.call(process, GET, Delete { name: "a".into() }, Found { resource_version: version, value })
    }

    fn cache(&mut self, informer: &str, revision: i64, objects: &[(&str, i64)], seen: &[(&str, i64)]) -> &mut Self {
        let own = |(key, version): &(&str, i64)| ((*key).to_owned(), *version);
        let cache =
            Cache { revision, objects: objects.iter().map(own).collect(), seen: seen.iter().map(own).collect(), watched: Vec::new() };
        self.call(5, INFORMER, Informer { informer: informer.into(), resource: "pods".into() }, cache)
    }

    fn final_list(&mut self, revision: i64, objects: &[(&str, i64)]) -> &mut Self {
        let objects = objects.iter().map(|(key, version)| ((*key).to_owned(), *version)).collect();
        self.call(6, FINAL_LIST, FinalList { resource: "pods".into() }, Cache { revision, objects, ..Cache::default() })
    }

    fn hashed(&mut self, member: &str, revision: i64, compact_revision: i64, hash: u32) -> &mut Self {
        self.call(7, HASH, HashOf { member: member.into() }, Hashed { revision, compact_revision, hash })
    }
}

#[test]
fn sequential_updates_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder.created("one", 2).updated(1, 2, 3, 7).updated(2, 3, 4, 8).invoke(
        3,
        UPDATE,
        json!({"name": "a", "resourceVersion": 3, "value": 9}),
    );
    builder.fail(3, UPDATE).found(1, 4, 8);
    valid(&check(&builder.history()));
}

#[test]
fn lost_update_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.created("one", 2).updated(1, 2, 3, 7).updated(2, 2, 4, 8);
    invalid(&check(&builder.history()), "two updates of version 2 both succeeded");
}

#[test]
fn versions_and_values_are_what_was_written() {
    let mut value = HistoryBuilder::new();
    value.created("one", 2).updated(1, 2, 3, 7).found(1, 3, 6);
    invalid(&check(&value.history()), "at version 3 holds 6, but 7 was observed before");
    let mut stale = HistoryBuilder::new();
    stale.created("one", 2).updated(1, 2, 3, 7).found(2, 2, 0);
    invalid(&check(&stale.history()), "read at version 2, after 3 was known");
    let mut back = HistoryBuilder::new();
    back.updated(1, 5, 4, 7);
    invalid(&check(&back.history()), "an update of version 5 made 4");
}

#[test]
fn second_create_needs_a_deletion() {
    let mut builder = HistoryBuilder::new();
    builder.created("one", 2).call(1, DELETE, Delete { name: "a".into() }, json!({})).created("two", 4);
    valid(&check(&builder.history()));
    builder.created("three", 5);
    invalid(&check(&builder.history()), "created by two and by three with no deletion in between");
}

#[test]
fn slow_deletion_is_matched_to_the_later_object() {
    let mut builder = HistoryBuilder::new();
    let name = || Delete { name: "a".into() };
    // The first deletion starts first but completes last, so it deletes the second object and the short one deletes the first.
    builder.created("one", 2).invoke(2, DELETE, json!({"name": "a"}));
    builder.call(3, DELETE, name(), json!({})).created("two", 4).ok(2, DELETE, json!({})).created("three", 6);
    valid(&check(&builder.history()));
    builder.created("four", 7);
    invalid(&check(&builder.history()), "created by three and by four with no deletion in between");
}

#[test]
fn informers_must_end_equal_to_the_store() {
    let mut builder = HistoryBuilder::new();
    builder.cache("one", 3, &[("a", 2), ("b", 3)], &[("a", 2), ("b", 3)]).final_list(5, &[("a", 4)]);
    builder.cache("one", 5, &[("a", 4)], &[("a", 4), ("b", 5)]).cache("two", 5, &[("a", 4)], &[]);
    valid(&informer::check(&builder.history()));
    let mut missing = HistoryBuilder::new();
    missing.final_list(5, &[("a", 4), ("b", 5)]).cache("one", 4, &[("a", 4), ("c", 3)], &[]);
    let verdict = informer::check(&missing.history());
    invalid(&verdict, "not b");
    invalid(&verdict, "c, which is gone");
    let mut early = HistoryBuilder::new();
    early.cache("one", 4, &[("a", 4)], &[]).final_list(5, &[("a", 5)]);
    assert_eq!(informer::check(&early.history()).valid, Validity::Unknown);
}

#[test]
fn informers_must_not_go_back() {
    let mut builder = HistoryBuilder::new();
    builder.cache("one", 4, &[("a", 4)], &[("a", 4), ("a", 3)]).final_list(4, &[("a", 4)]);
    invalid(&informer::check(&builder.history()), "saw a at 3 after it saw it at 4");
}

#[test]
fn members_at_one_revision_have_one_hash() {
    let mut builder = HistoryBuilder::new();
    builder.hashed("s1", 3, -1, 7).hashed("s2", 4, -1, 9).hashed("s1", 4, 0, 9).hashed("etcd", 4, -1, 9);
    valid(&hash::check(&builder.history()));
    builder.hashed("s3", 4, -1, 8);
    invalid(&hash::check(&builder.history()), "s3 has 00000008");
    let mut behind = HistoryBuilder::new();
    behind.hashed("s1", 4, -1, 7).hashed("s2", 3, -1, 6);
    invalid(&hash::check(&behind.history()), "not at one revision");
    let mut silent = HistoryBuilder::new();
    silent.hashed("s1", 4, -1, 7).invoke(7, HASH, HashOf { member: "s2".into() });
    assert_eq!(hash::check(&silent.history()).valid, Validity::Unknown);
}

fn healed(seconds: f64) -> Verdict {
    let mut builder = HistoryBuilder::new();
    builder.on("s1").call(1, "add", json!({}), json!({})).nemesis(HEAL, json!({})).invoke(1, "add", json!({})).wait(seconds);
    builder.ok(1, "add", json!({}));
    availability::check_with(&builder.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: None })
}

#[test]
fn after_healing_all_serve_soon() {
    valid(&healed(1.0));
    invalid(&healed(11.0), "s1 served its first add 11.0 s after the heal");
}

/// A rejection from before the member recovered is not counted, and a request that is first sent late is not late.
#[test]
fn requests_sent_before_recovery_or_long_after_are_not_counted() {
    let builder = |again: bool| {
        let mut builder = HistoryBuilder::new();
        builder.on("s1").call(1, "add", json!({}), json!({})).nemesis(HEAL, json!({}));
        builder.invoke(1, "add", json!({})).failed(1, "add", "connection refused").wait(8.0).call(2, "read", json!({}), json!({}));
        if again {
            builder.invoke(1, "add", json!({})).failed(1, "add", "connection refused");
        }
        builder.wait(1.0).invoke(3, "hash", json!({})).wait(2.0).ok(3, "hash", json!({}));
        availability::check_with(&builder.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: None })
    };
    valid(&builder(false));
    invalid(&builder(true), "s1 served no add after the heal in 1 attempts");
}

#[test]
fn a_majority_serves_while_it_is_cut_off() {
    let cut = |seconds| {
        let mut builder = HistoryBuilder::new();
        builder.nemesis("partition", json!({"begin": {"majority": ["s1", "s2"]}})).on("s1").invoke(1, "add", json!({})).wait(seconds);
        builder.ok(1, "add", json!({})).wait(20.0).nemesis("partition", json!({"end": {}}));
        availability::check_with(&builder.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: Some(5.0) })
    };
    valid(&cut(1.0));
    invalid(&cut(6.0), "s1 and s2 served nothing within 5 s of partition");
    // Requests served before the partition was in place do not count.
    let mut made = HistoryBuilder::new();
    made.nemesis("partition", json!({"begin": {}})).on("s1").call(1, "add", json!({}), json!({}));
    made.nemesis("partition", json!({"done": {"majority": ["s1", "s2"]}})).invoke(1, "add", json!({})).wait(9.0);
    made.ok(1, "add", json!({})).nemesis("partition", json!({"end": {}}));
    let bounds = Bounds { after_heal_seconds: 10.0, majority_seconds: Some(5.0) };
    invalid(&availability::check_with(&made.history(), bounds), "s1 and s2 served nothing within 5 s of partition");
}

/// A partitioned cluster with slow disks may take longer.
#[test]
fn partition_bound_applies_only_without_other_faults() {
    let cut = |also: bool| {
        let mut builder = HistoryBuilder::new();
        builder.nemesis("slow-disk", json!({"begin": {}}));
        if !also {
            builder.nemesis("slow-disk", json!({"end": {}}));
        }
        builder.nemesis("partition", json!({"begin": {}})).nemesis("partition", json!({"done": {"majority": ["s1", "s2"]}}));
        builder.on("s1").invoke(1, "add", json!({})).wait(6.0).ok(1, "add", json!({})).nemesis("partition", json!({"end": {}}));
        builder.nemesis("slow-disk", json!({"end": {}}));
        availability::check_with(&builder.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: Some(5.0) })
    };
    invalid(&cut(false), "s1 and s2 served nothing within 5 s of partition");
    assert_eq!(cut(true).valid, Validity::NothingToCheck);
}

#[test]
fn application_error_counts_as_available_and_connection_error_does_not() {
    let end = |why: &str, seconds| {
        let mut builder = HistoryBuilder::new();
        builder.on("s1").call(1, "create", json!({}), json!({})).nemesis(HEAL, json!({}));
        builder.invoke(1, "create", json!({})).failed(1, "create", why).wait(seconds).invoke(2, "watch", json!({}));
        availability::check_with(&builder.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: None })
    };
    valid(&end("pods \"a\" already exists", 11.0));
    invalid(&end("connection refused", 11.0), "s1 served no create after the heal");
    assert_eq!(end("connection refused", 1.0).valid, Validity::Unknown);
}

#[test]
fn only_deleted_objects_are_missing() {
    let deleted = || {
        let mut builder = HistoryBuilder::new();
        builder.created("one", 2).call(1, DELETE, Delete { name: "a".into() }, json!({}));
        builder
    };
    valid(&check(&deleted().found(1, 0, 0).created("two", 4).found(1, 4, 0).history()));
    invalid(&check(&deleted().found(1, 2, 0).history()), "read at version 2, after that version was deleted");
    invalid(&check(&deleted().updated(1, 2, 4, 7).history()), "updated at version 2, after that version was deleted");
    invalid(&check(&deleted().created("two", 4).found(1, 0, 0).history()), "not found but was never deleted");
    let mut unknown = HistoryBuilder::new();
    unknown.invoke(2, DELETE, json!({"name": "a"})).info(2, DELETE).created("one", 2).found(1, 2, 0).found(1, 0, 0);
    valid(&check(&unknown.history()));
}

#[test]
fn a_refused_update_has_written_nothing() {
    let mut builder = HistoryBuilder::new();
    builder.created("one", 2).invoke(3, UPDATE, json!({"name": "a", "resourceVersion": 2, "value": 9})).fail(3, UPDATE).found(1, 5, 9);
    invalid(&check(&builder.history()), "holds 9, which was rejected");
}

#[test]
fn informers_skip_changes_only_on_relist() {
    let skipping = |watched| {
        let mut builder = HistoryBuilder::new();
        builder.created("one", 2).updated(1, 2, 3, 7).updated(1, 3, 4, 8).final_list(4, &[("a", 4)]);
        let cache = json!({"revision": 4, "objects": {"a": 4}, "seen": [["a", 2], ["a", 4]], "watched": watched});
        informer::check(&builder.call(5, INFORMER, json!({"informer": "one", "resource": "pods"}), cache).history())
    };
    valid(&skipping(vec![(2, 2), (4, 4)]));
    invalid(&skipping(vec![(2, 4)]), "did not see a at 3");
}

#[test]
fn cluster_that_only_serves_reads_after_the_heal_does_not_pass() {
    let mut builder = HistoryBuilder::new();
    builder.on("s1").nemesis(HEAL, json!({})).call(1, "read", json!({}), json!({}));
    (2..5).for_each(|process| _ = builder.invoke(process, "add", json!({})).info(process, "add"));
    assert_eq!(availability::check(&builder.history()).valid, Validity::Unknown);
    valid(&availability::check(&builder.call(1, "add", json!({}), json!({})).history()));
}

#[test]
fn timeouts_during_recovery_are_not_counted() {
    let mut builder = HistoryBuilder::new();
    builder.on("s1").nemesis(HEAL, json!({}));
    (2..5).for_each(|process| _ = builder.invoke(process, "add", json!({})).info(process, "add"));
    valid(&availability::check(&builder.call(1, "read", json!({}), json!({})).history()));
}

#[test]
fn serializable_read_does_not_show_a_majority() {
    let cut = |serializable: bool| {
        let mut builder = HistoryBuilder::new();
        builder.nemesis("partition", json!({"begin": {"majority": ["s1", "s2"]}})).on("s1").invoke(1, "add", json!({}));
        builder.call(2, "kv", json!({"range": {"key": "a", "serializable": serializable}}), json!({})).wait(9.0);
        availability::check_with(&builder.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: Some(5.0) })
    };
    valid(&cut(false));
    invalid(&cut(true), "served nothing within 5 s");
}

#[test]
fn unexpected_response_is_invalid() {
    let answered = |what: &str| {
        unexpected_response::check(
            &HistoryBuilder::new()
                .invoke(1, "read", json!({}))
                .failed(1, "read", &format!("{}: {what}", unexpected_response::UNEXPECTED_RESPONSE))
                .history(),
        )
    };
    assert_eq!(answered("Refused(\"lease not found\")").valid, Validity::NothingToCheck);
    invalid(&answered("\"x7\""), "unexpected response");
}
