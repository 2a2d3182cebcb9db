//! Objects, informers, members, and who serves when.

use super::{Scene, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::available::{self, Bounds, HEAL};
use tricorn_jepsen::check::hash::{self, HASH, HashOf, Hashed};
use tricorn_jepsen::check::informer::{self, Cache, INFORMER, Informer, TRUTH, Truth};
use tricorn_jepsen::check::object::{CREATE, Create, DELETE, Delete, Found, GET, UPDATE, Update, Written, check};
use tricorn_jepsen::check::{Validity, Verdict, sense};

impl Scene {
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

    fn truth(&mut self, revision: i64, objects: &[(&str, i64)]) -> &mut Self {
        let objects = objects.iter().map(|(key, version)| ((*key).to_owned(), *version)).collect();
        self.call(6, TRUTH, Truth { resource: "pods".into() }, Cache { revision, objects, ..Cache::default() })
    }

    fn hashed(&mut self, member: &str, revision: i64, compact_revision: i64, hash: u32) -> &mut Self {
        self.call(7, HASH, HashOf { member: member.into() }, Hashed { revision, compact_revision, hash })
    }
}

#[test]
fn updates_that_follow_one_another_are_good() {
    let mut scene = Scene::new();
    scene.created("one", 2).updated(1, 2, 3, 7).updated(2, 3, 4, 8).invoke(
        3,
        UPDATE,
        json!({"name": "a", "resourceVersion": 3, "value": 9}),
    );
    scene.fail(3, UPDATE).found(1, 4, 8);
    valid(&check(&scene.history()));
}

#[test]
fn a_lost_update_is_bad() {
    let mut scene = Scene::new();
    scene.created("one", 2).updated(1, 2, 3, 7).updated(2, 2, 4, 8);
    invalid(&check(&scene.history()), "two updates of version 2 were both done");
}

#[test]
fn versions_and_values_are_what_was_written() {
    let mut value = Scene::new();
    value.created("one", 2).updated(1, 2, 3, 7).found(1, 3, 6);
    invalid(&check(&value.history()), "at version 3 holds 6, and 7 was there");
    let mut stale = Scene::new();
    stale.created("one", 2).updated(1, 2, 3, 7).found(2, 2, 0);
    invalid(&check(&stale.history()), "read at version 2, after 3 was known");
    let mut back = Scene::new();
    back.updated(1, 5, 4, 7);
    invalid(&check(&back.history()), "an update of version 5 made 4");
}

#[test]
fn a_name_is_made_once_a_life() {
    let mut scene = Scene::new();
    scene.created("one", 2).call(1, DELETE, Delete { name: "a".into() }, json!({})).created("two", 4);
    valid(&check(&scene.history()));
    scene.created("three", 5);
    invalid(&check(&scene.history()), "made by two and by three, and nobody deleted it");
}

#[test]
fn a_long_deletion_is_kept_for_the_life_it_can_end() {
    let mut scene = Scene::new();
    let name = || Delete { name: "a".into() };
    // The first deletion is begun first and ends last: it ends the second life, and the short one the first.
    scene.created("one", 2).invoke(2, DELETE, json!({"name": "a"}));
    scene.call(3, DELETE, name(), json!({})).created("two", 4).ok(2, DELETE, json!({})).created("three", 6);
    valid(&check(&scene.history()));
    scene.created("four", 7);
    invalid(&check(&scene.history()), "made by three and by four, and nobody deleted it");
}

#[test]
fn informers_end_with_the_truth() {
    let mut scene = Scene::new();
    scene.cache("one", 3, &[("a", 2), ("b", 3)], &[("a", 2), ("b", 3)]).truth(5, &[("a", 4)]);
    scene.cache("one", 5, &[("a", 4)], &[("a", 4), ("b", 5)]).cache("two", 5, &[("a", 4)], &[]);
    valid(&informer::check(&scene.history()));
    let mut missing = Scene::new();
    missing.truth(5, &[("a", 4), ("b", 5)]).cache("one", 4, &[("a", 4), ("c", 3)], &[]);
    let verdict = informer::check(&missing.history());
    invalid(&verdict, "not b");
    invalid(&verdict, "c, which is gone");
    let mut early = Scene::new();
    early.cache("one", 4, &[("a", 4)], &[]).truth(5, &[("a", 5)]);
    assert_eq!(informer::check(&early.history()).valid, Validity::Unknown);
}

#[test]
fn informers_go_one_way() {
    let mut scene = Scene::new();
    scene.cache("one", 4, &[("a", 4)], &[("a", 4), ("a", 3)]).truth(4, &[("a", 4)]);
    invalid(&informer::check(&scene.history()), "saw a at 3 after it saw it at 4");
}

#[test]
fn members_at_one_revision_have_one_hash() {
    let mut scene = Scene::new();
    scene.hashed("s1", 3, -1, 7).hashed("s2", 4, -1, 9).hashed("s1", 4, 0, 9).hashed("etcd", 4, -1, 9);
    valid(&hash::check(&scene.history()));
    scene.hashed("s3", 4, -1, 8);
    invalid(&hash::check(&scene.history()), "s3 has 00000008");
    let mut behind = Scene::new();
    behind.hashed("s1", 4, -1, 7).hashed("s2", 3, -1, 6);
    invalid(&hash::check(&behind.history()), "not at one revision");
    let mut silent = Scene::new();
    silent.hashed("s1", 4, -1, 7).invoke(7, HASH, HashOf { member: "s2".into() });
    assert_eq!(hash::check(&silent.history()).valid, Validity::Unknown);
}

fn healed(seconds: f64) -> Verdict {
    let mut scene = Scene::new();
    scene.on("s1").call(1, "add", json!({}), json!({})).nemesis(HEAL, json!({})).invoke(1, "add", json!({})).wait(seconds);
    scene.ok(1, "add", json!({}));
    available::check_with(&scene.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: None })
}

#[test]
fn after_healing_all_serve_soon() {
    valid(&healed(1.0));
    invalid(&healed(11.0), "s1 served its first add 11.0 s after the heal");
}

/// Who was turned away once, before the member served anybody, does not show that it never served; who asks late is not answered late.
#[test]
fn who_asked_too_early_or_late_says_nothing() {
    let scene = |again: bool| {
        let mut scene = Scene::new();
        scene.on("s1").call(1, "add", json!({}), json!({})).nemesis(HEAL, json!({}));
        scene.invoke(1, "add", json!({})).failed(1, "add", "connection refused").wait(8.0).call(2, "read", json!({}), json!({}));
        if again {
            scene.invoke(1, "add", json!({})).failed(1, "add", "connection refused");
        }
        scene.wait(1.0).invoke(3, "hash", json!({})).wait(2.0).ok(3, "hash", json!({}));
        available::check_with(&scene.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: None })
    };
    valid(&scene(false));
    invalid(&scene(true), "s1 served no add after the heal, asked 1 times");
}

#[test]
fn a_majority_serves_while_it_is_cut_off() {
    let cut = |seconds| {
        let mut scene = Scene::new();
        scene.nemesis("partition", json!({"begin": {"majority": ["s1", "s2"]}})).on("s1").invoke(1, "add", json!({})).wait(seconds);
        scene.ok(1, "add", json!({})).wait(20.0).nemesis("partition", json!({"end": {}}));
        available::check_with(&scene.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: Some(5.0) })
    };
    valid(&cut(1.0));
    invalid(&cut(6.0), "s1 and s2 served nothing within 5 s of partition");
    // What was served while the cut was still being made does not count.
    let mut made = Scene::new();
    made.nemesis("partition", json!({"begin": {}})).on("s1").call(1, "add", json!({}), json!({}));
    made.nemesis("partition", json!({"done": {"majority": ["s1", "s2"]}})).invoke(1, "add", json!({})).wait(9.0);
    made.ok(1, "add", json!({})).nemesis("partition", json!({"end": {}}));
    let bounds = Bounds { after_heal_seconds: 10.0, majority_seconds: Some(5.0) };
    invalid(&available::check_with(&made.history(), bounds), "s1 and s2 served nothing within 5 s of partition");
}

/// Who is cut off and has slow disks too may take longer.
#[test]
fn a_cut_is_held_to_its_bound_only_while_nothing_else_is_broken() {
    let cut = |also: bool| {
        let mut scene = Scene::new();
        scene.nemesis("slow-disk", json!({"begin": {}}));
        if !also {
            scene.nemesis("slow-disk", json!({"end": {}}));
        }
        scene.nemesis("partition", json!({"begin": {}})).nemesis("partition", json!({"done": {"majority": ["s1", "s2"]}}));
        scene.on("s1").invoke(1, "add", json!({})).wait(6.0).ok(1, "add", json!({})).nemesis("partition", json!({"end": {}}));
        scene.nemesis("slow-disk", json!({"end": {}}));
        available::check_with(&scene.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: Some(5.0) })
    };
    invalid(&cut(false), "s1 and s2 served nothing within 5 s of partition");
    assert_eq!(cut(true).valid, Validity::NothingToCheck);
}

#[test]
fn a_refusal_for_a_reason_is_service_and_silence_is_none() {
    let end = |why: &str, seconds| {
        let mut scene = Scene::new();
        scene.on("s1").call(1, "create", json!({}), json!({})).nemesis(HEAL, json!({}));
        scene.invoke(1, "create", json!({})).failed(1, "create", why).wait(seconds).invoke(2, "watch", json!({}));
        available::check_with(&scene.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: None })
    };
    valid(&end("pods \"a\" already exists", 11.0));
    invalid(&end("connection refused", 11.0), "s1 served no create after the heal");
    assert_eq!(end("connection refused", 1.0).valid, Validity::Unknown);
}

#[test]
fn what_is_deleted_is_gone_and_nothing_else_is() {
    let deleted = || {
        let mut scene = Scene::new();
        scene.created("one", 2).call(1, DELETE, Delete { name: "a".into() }, json!({}));
        scene
    };
    valid(&check(&deleted().found(1, 0, 0).created("two", 4).found(1, 4, 0).history()));
    invalid(&check(&deleted().found(1, 2, 0).history()), "read at version 2, after that was deleted");
    invalid(&check(&deleted().updated(1, 2, 4, 7).history()), "updated at version 2, after that was deleted");
    invalid(&check(&deleted().created("two", 4).found(1, 0, 0).history()), "not found, and nobody had deleted it");
    let mut unknown = Scene::new();
    unknown.invoke(2, DELETE, json!({"name": "a"})).info(2, DELETE).created("one", 2).found(1, 2, 0).found(1, 0, 0);
    valid(&check(&unknown.history()));
}

#[test]
fn a_refused_update_has_written_nothing() {
    let mut scene = Scene::new();
    scene.created("one", 2).invoke(3, UPDATE, json!({"name": "a", "resourceVersion": 2, "value": 9})).fail(3, UPDATE).found(1, 5, 9);
    invalid(&check(&scene.history()), "holds 9, which was refused");
}

#[test]
fn informers_pass_over_changes_only_when_they_list() {
    let skipping = |watched| {
        let mut scene = Scene::new();
        scene.created("one", 2).updated(1, 2, 3, 7).updated(1, 3, 4, 8).truth(4, &[("a", 4)]);
        let cache = json!({"revision": 4, "objects": {"a": 4}, "seen": [["a", 2], ["a", 4]], "watched": watched});
        informer::check(&scene.call(5, INFORMER, json!({"informer": "one", "resource": "pods"}), cache).history())
    };
    valid(&skipping(vec![(2, 2), (4, 4)]));
    invalid(&skipping(vec![(2, 4)]), "did not see a at 3");
}

#[test]
fn a_group_that_only_reads_after_the_heal_does_not_pass() {
    let mut scene = Scene::new();
    scene.on("s1").nemesis(HEAL, json!({})).call(1, "read", json!({}), json!({}));
    (2..5).for_each(|process| _ = scene.invoke(process, "add", json!({})).info(process, "add"));
    assert_eq!(available::check(&scene.history()).valid, Validity::Unknown);
    valid(&available::check(&scene.call(1, "add", json!({}), json!({})).history()));
}

#[test]
fn what_went_unanswered_while_a_member_recovered_is_not_held_against_it() {
    let mut scene = Scene::new();
    scene.on("s1").nemesis(HEAL, json!({}));
    (2..5).for_each(|process| _ = scene.invoke(process, "add", json!({})).info(process, "add"));
    valid(&available::check(&scene.call(1, "read", json!({}), json!({})).history()));
}

#[test]
fn what_a_member_answers_alone_shows_no_majority() {
    let cut = |serializable: bool| {
        let mut scene = Scene::new();
        scene.nemesis("partition", json!({"begin": {"majority": ["s1", "s2"]}})).on("s1").invoke(1, "add", json!({}));
        scene.call(2, "kv", json!({"range": {"key": "a", "serializable": serializable}}), json!({})).wait(9.0);
        available::check_with(&scene.history(), Bounds { after_heal_seconds: 10.0, majority_seconds: Some(5.0) })
    };
    valid(&cut(false));
    invalid(&cut(true), "served nothing within 5 s");
}

#[test]
fn an_answer_without_sense_is_bad() {
    let answered = |what: &str| {
        sense::check(&Scene::new().invoke(1, "read", json!({})).failed(1, "read", &format!("{}: {what}", sense::STRANGE)).history())
    };
    assert_eq!(answered("Refused(\"lease not found\")").valid, Validity::NothingToCheck);
    invalid(&answered("\"x7\""), "not an answer");
}
