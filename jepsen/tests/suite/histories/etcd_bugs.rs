//! A small history for each bug that etcd's robustness tests list, with and without the bug. The numbers are issues or pull requests of
//! etcd-io/etcd.

use super::kv::{all, delete, deleted, done, event, get, get_at, gone, kv, message, put, put_op, read, refused, stale};
use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::hash::{HASH, HashOf, Hashed};
use tricorn_jepsen::check::{availability, hash, kv as keys, revisions, watch};
use tricorn_jepsen::kv::{Op, Request, Response, Result, Txn, Watch};

impl HistoryBuilder {
    fn hash(&mut self, member: &str, revision: i64, hash: u32) -> &mut Self {
        self.call(50, HASH, HashOf { member: member.into() }, Hashed { revision, compact_revision: -1, hash })
    }
}

/// 13766: after a kill under load, a member's consistent index is ahead of its data. It skips entries, and its revisions diverge.
#[test]
fn issue_13766_a_member_skips_writes() {
    let builder = |on_s3, hash_s3| {
        let mut builder = HistoryBuilder::new();
        builder.on("s1").kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3)).kv(1, put("b", "1"), done(4));
        builder.on("s3").kv(2, stale("b"), read(4, &[on_s3])).hash("s1", 4, 1).hash("s3", 4, hash_s3);
        builder.history()
    };
    let bad = builder(kv("b", "1", 3, 3, 1), 2);
    invalid(&keys::check(&bad), "revision 3 showed b=\"1\"");
    invalid(&hash::check(&bad), "s1 has the hash 00000001 and s3 has 00000002");
    let good = builder(kv("b", "1", 4, 4, 1), 1);
    valid(&keys::check(&good));
    valid(&hash::check(&good));
}

/// 14370: a single-member cluster acknowledges a write before it is durable, and loses it in a crash.
#[test]
fn issue_14370_an_acknowledged_write_is_lost() {
    let builder = |revision, found| {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3));
        builder.nemesis("kill", json!({"begin": {}})).nemesis("kill", json!({"end": {}}));
        builder.kv(1, get("a"), read(revision, &[found]));
        builder.history()
    };
    let bad = builder(2, kv("a", "1", 2, 2, 1));
    invalid(&keys::check(&bad), "a response has revision 2, but revision 3 was observed");
    invalid(&revisions::check(&bad), "after revision 3");
    valid(&keys::check(&builder(3, kv("a", "2", 2, 3, 2))));
}

/// 14571: a member that got its auth data from a snapshot does not load it, rejects writes that the others apply, and diverges.
#[test]
fn issue_14571_a_member_refuses_what_others_do() {
    let builder = |revision, on_s3, hash_s3| {
        let mut builder = HistoryBuilder::new();
        builder.on("s1").kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3));
        builder.on("s3").kv(2, get("a"), read(revision, &[on_s3])).hash("s1", 3, 1).hash("s3", revision, hash_s3);
        builder.history()
    };
    let bad = builder(2, kv("a", "1", 2, 2, 1), 9);
    invalid(&keys::check(&bad), "a response has revision 2");
    invalid(&hash::check(&bad), "not at one revision: s1 at 3");
    let good = builder(3, kv("a", "2", 2, 3, 2), 1);
    valid(&keys::check(&good));
    valid(&hash::check(&good));
}

/// 14685: after a kill during defragmentation, a member applies entries twice, and its revision runs ahead.
#[test]
fn issue_14685_a_member_does_a_write_twice() {
    let builder = |on_s2| {
        let mut builder = HistoryBuilder::new();
        builder.on("s1").kv(1, put("a", "1"), done(2)).kv(1, Request::Defragment, Response { revision: 2, result: Result::Done });
        builder.kv(1, put("a", "2"), done(3)).on("s2").kv(2, stale("a"), on_s2);
        builder.history()
    };
    let bad = builder(read(4, &[kv("a", "2", 2, 4, 3)]));
    invalid(&keys::check(&bad), "no write explains the change observed at revision 4");
    valid(&keys::check(&builder(read(3, &[kv("a", "2", 2, 3, 2)]))));
}

/// 15220: a requested progress notification overtakes events that are still queued.
#[test]
fn issue_15220_progress_overtakes_events() {
    let builder = |early| {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3));
        let (one, two) = (message(9, 2, &[event(kv("a", "1", 2, 2, 1))]), message(9, 3, &[event(kv("a", "2", 2, 3, 2))]));
        let progress = message(9, 3, &[]);
        let messages = if early { [one, progress, two] } else { [one, two, progress] };
        builder.watched(9, all(1), 1, &messages);
        builder.history()
    };
    invalid(&watch::check(&builder(true)), "a at revision 3 was delivered after progress up to 3");
    valid(&watch::check(&builder(false)));
}

/// 15271: a partitioned member that receives a snapshot delivers old events again.
#[test]
fn issue_15271_a_watch_goes_back_in_time() {
    let builder = |again| {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3)).kv(1, put("b", "1"), done(4));
        let (one, two, three) = (event(kv("a", "1", 2, 2, 1)), event(kv("a", "2", 2, 3, 2)), event(kv("b", "1", 4, 4, 1)));
        let second = if again { message(9, 4, &[two.clone(), three]) } else { message(9, 4, &[three]) };
        builder.watched(9, all(1), 1, &[message(9, 3, &[one, two]), second]);
        builder.history()
    };
    invalid(&watch::check(&builder(true)), "a at revision 3 was delivered twice");
    valid(&watch::check(&builder(false)));
}

/// 17247: a key written in a transaction is delivered twice.
#[test]
fn issue_17247_an_event_is_delivered_twice() {
    let builder = |times| {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, put("a", "1"), done(2));
        builder.watched(9, all(1), 1, &[message(9, 2, &vec![event(kv("a", "1", 2, 2, 1)); times])]);
        builder.history()
    };
    invalid(&watch::check(&builder(2)), "a at revision 2 was delivered twice");
    valid(&watch::check(&builder(1)));
}

/// 17529: a stream that is too slow for its events loses some of them.
#[test]
fn issue_17529_a_slow_watch_loses_events() {
    let builder = |lost| {
        let mut builder = HistoryBuilder::new();
        let mut events = Vec::new();
        for n in 1..=20 {
            builder.kv(1, put("a", &n.to_string()), done(n + 1));
            events.push(event(kv("a", &n.to_string(), 2, n + 1, n)));
        }
        if lost {
            events.drain(5..12);
        }
        let messages: Vec<_> = events.into_iter().map(|event| message(9, 21, &[event])).collect();
        builder.watched(9, all(1), 1, &messages);
        builder.history()
    };
    invalid(&watch::check(&builder(true)), "a at revision 7 was not delivered");
    valid(&watch::check(&builder(false)));
}

/// 17780: after a kill while compacting tombstones, a member takes the highest remaining revision as the current one.
#[test]
fn issue_17780_revisions_go_back_after_a_compaction() {
    let builder = |written| {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, put("a", "1"), done(2)).kv(1, put("b", "1"), done(3)).kv(1, delete("b"), deleted(4, 1));
        builder.kv(1, Request::Compact { revision: 4 }, Response { revision: 4, result: Result::Done });
        builder.nemesis("kill", json!({"begin": {}})).nemesis("kill", json!({"end": {}}));
        builder.kv(1, put("c", "1"), done(written));
        builder.history()
    };
    let bad = builder(3);
    invalid(&keys::check(&bad), "a write has revision 3, but revision 4 was observed");
    invalid(&revisions::check(&bad), "after revision 4");
    valid(&keys::check(&builder(5)));
}

/// 18055: a member deletes a received snapshot before applying it, and never starts again.
#[test]
fn issue_18055_a_member_does_not_come_back() {
    let builder = |serves| {
        let mut builder = HistoryBuilder::new();
        builder.on("s3").kv(1, put("a", "1"), done(2)).nemesis("partition", json!({"begin": {"majority": ["s1", "s2"]}}));
        builder.on("s1").kv(1, put("a", "2"), done(3)).nemesis("partition", json!({"end": {}})).nemesis(availability::HEAL, json!({}));
        builder.on("s3");
        for n in 4..20 {
            builder.wait(2.5).invoke(1, "kv", put("a", "3"));
            if serves {
                builder.ok(1, "kv", done(n))
            } else {
                builder.info(1, "kv")
            };
        }
        builder.history()
    };
    invalid(&availability::check(&builder(false)), "s3 served no kv txn after the heal");
    valid(&availability::check(&builder(true)));
}

/// 18089: a compaction at the revision of a deletion drops that tombstone, so watches miss it.
#[test]
fn issue_18089_a_deletion_is_compacted_away() {
    let builder = |delivered| {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, put("a", "1"), done(2)).kv(1, delete("a"), deleted(3, 1));
        builder.kv(1, Request::Compact { revision: 3 }, Response { revision: 3, result: Result::Done }).kv(1, put("b", "1"), done(4));
        let events = [gone("a", 3), event(kv("b", "1", 4, 4, 1))];
        builder.watched(9, all(3), 4, &[message(9, 4, if delivered { &events } else { &events[1..] })]);
        builder.history()
    };
    invalid(&watch::check(&builder(false)), "a at revision 3 was not delivered");
    valid(&watch::check(&builder(true)));
}

/// 18667: a transaction reads a compacted revision. The member that serves it rejects it, while the others skip the read and apply the
/// write.
#[test]
fn issue_18667_a_refused_transaction_is_done_elsewhere() {
    let builder = |on_s2: Response| {
        let Request::Range(at) = get_at("a", 2) else { unreachable!() };
        let txn = Txn { then: vec![Op::Range(at), put_op("b", "1", 0)], ..Txn::default() };
        let mut builder = HistoryBuilder::new();
        builder.on("s1").kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3));
        builder.kv(1, Request::Compact { revision: 3 }, Response { revision: 3, result: Result::Done });
        builder.kv(1, Request::Txn(txn), refused("etcdserver: mvcc: required revision has been compacted"));
        builder.on("s2").kv(2, stale("b"), on_s2);
        builder.history()
    };
    invalid(&keys::check(&builder(read(4, &[kv("b", "1", 4, 4, 1)]))), "b=\"1\" was rejected but observed");
    valid(&keys::check(&builder(read(3, &[]))));
}

/// 19179: a watch that starts at the revision being compacted misses a deletion at that revision.
#[test]
fn issue_19179_a_watch_from_a_compaction_misses_its_deletion() {
    let builder = |delivered| {
        let mut builder = HistoryBuilder::new();
        for (n, key) in ["a", "b", "c", "d"].into_iter().enumerate() {
            builder.kv(1, put(key, "1"), done(n as i64 + 2));
        }
        builder.kv(1, delete("a"), deleted(6, 1)).unknown(2, Request::Compact { revision: 6 });
        let watch = Watch { prev_kv: true, ..all(6) };
        let events = [tricorn_jepsen::kv::Event { prev: Some(kv("a", "1", 2, 2, 1)), ..gone("a", 6) }];
        builder.watched(9, watch, 6, &[message(9, 6, if delivered { &events } else { &[] })]);
        builder.history()
    };
    invalid(&watch::check(&builder(false)), "a at revision 6 was not delivered");
    valid(&watch::check(&builder(true)));
}

/// 20221: on a member that receives a snapshot, a watch on a future revision gets earlier events.
#[test]
fn issue_20221_a_future_watch_gets_old_events() {
    let builder = |from| {
        let mut builder = HistoryBuilder::new();
        builder.kv(1, put("a", "1"), done(2)).kv(1, put("a", "2"), done(3)).kv(1, put("a", "3"), done(4));
        let events: Vec<_> =
            (2..=4).map(|n| event(kv("a", &(n - 1).to_string(), 2, n, n - 1))).filter(|event| event.kv.mod_revision >= from).collect();
        builder.watched(9, all(4), 2, &[message(9, 4, &events)]);
        builder.history()
    };
    invalid(&watch::check(&builder(3)), "a at revision 3 was delivered from before the start revision");
    valid(&watch::check(&builder(4)));
    let mut early = HistoryBuilder::new();
    early.kv(1, put("a", "1"), done(2)).watched(9, all(9), 2, &[message(9, 2, &[])]);
    invalid(&watch::check(&early.history()), "progress was reported at 2, before the start revision");
}

/// 20271: a member that is defragmented while it applies a snapshot keeps writing to a deleted file, and loses those writes at restart.
#[test]
fn issue_20271_a_member_writes_into_a_deleted_file() {
    let builder = |on_s3: Response, hash_s3| {
        let mut builder = HistoryBuilder::new();
        builder.on("s1").kv(1, put("a", "1"), done(2)).on("s3").kv(3, Request::Defragment, Response { revision: 2, result: Result::Done });
        builder.on("s1").kv(1, put("a", "2"), done(3)).kv(1, put("b", "1"), done(4));
        builder.nemesis("kill", json!({"begin": {"host": "s3"}})).nemesis("kill", json!({"end": {}}));
        builder.kv(1, put("c", "1"), done(5));
        let revision = on_s3.revision;
        builder.on("s3").kv(2, stale("a"), on_s3).hash("s1", 5, 1).hash("s3", revision, hash_s3);
        builder.history()
    };
    // It applies what comes after the restart, on top of what it lost.
    let bad = builder(read(5, &[kv("a", "1", 2, 2, 1)]), 7);
    invalid(&keys::check(&bad), "the response at revision 5 does not fit");
    invalid(&hash::check(&bad), "s3 has 00000007");
    let good = builder(read(5, &[kv("a", "2", 2, 3, 2)]), 1);
    valid(&keys::check(&good));
    valid(&hash::check(&good));
}

/// 20418: a paused member retries a read-index request and accepts the old response for a new read.
#[test]
fn issue_20418_a_paused_member_serves_a_stale_read() {
    let builder = |revision, found| {
        let mut builder = HistoryBuilder::new();
        builder.on("s1").kv(1, put("a", "1"), done(2)).nemesis("pause", json!({"begin": {"host": "s3"}}));
        builder.kv(1, put("a", "2"), done(3)).nemesis("pause", json!({"end": {"host": "s3"}}));
        builder.on("s3").kv(2, get("a"), read(revision, &[found]));
        builder.history()
    };
    invalid(&keys::check(&builder(2, kv("a", "1", 2, 2, 1))), "a response has revision 2, but revision 3");
    valid(&keys::check(&builder(3, kv("a", "2", 2, 3, 2))));
}
