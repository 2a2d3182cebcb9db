//! Histories for the backend quota checker.

use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::quota::{ALARM, Alarm, CLEAR, Clear, DISARM, Done, FILL, FULL, Fill, LIST_KEYS, StoredKeys, check};

impl HistoryBuilder {
    fn filled(&mut self, key: u64, revision: i64) -> &mut Self {
        self.call(1, FILL, Fill { key }, Done { revision })
    }

    fn quota_exceeded(&mut self, key: u64) -> &mut Self {
        self.invoke(1, FILL, Fill { key }).failed(1, FILL, FULL)
    }

    fn alarm(&mut self, on: bool) -> &mut Self {
        self.call(0, ALARM, json!({}), Alarm { on })
    }

    fn cleared(&mut self, below: u64, revision: i64) -> &mut Self {
        self.call(0, CLEAR, Clear { below }, Done { revision })
    }

    fn disarmed(&mut self) -> &mut Self {
        self.call(0, DISARM, json!({}), json!({}))
    }

    fn kept(&mut self, keys: &[u64]) -> &mut Self {
        self.call(0, LIST_KEYS, json!({}), StoredKeys { keys: keys.iter().copied().collect() })
    }
}

#[test]
fn successful_recovery_is_valid() {
    let mut builder = HistoryBuilder::new();
    builder.filled(1, 2).filled(2, 3).quota_exceeded(3).alarm(true).quota_exceeded(4).cleared(2, 4).disarmed().filled(5, 5).kept(&[2, 5]);
    valid(&check(&builder.history()));
}

#[test]
fn write_during_the_alarm_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.filled(1, 2).alarm(true).filled(2, 3).disarmed();
    invalid(&check(&builder.history()), "2 was written at revision 3, while the alarm was on");
    // A write that is in flight during the disarm may succeed.
    let mut under_way = HistoryBuilder::new();
    under_way.alarm(true).invoke(1, FILL, Fill { key: 1 }).disarmed().ok(1, FILL, Done { revision: 2 });
    valid(&check(&under_way.history()));
    // The disarm is indeterminate.
    let mut unknown = HistoryBuilder::new();
    unknown.invoke(0, DISARM, json!({})).info(0, DISARM).alarm(true).filled(1, 2);
    unknown.kept(&[1]);
    valid(&check(&unknown.history()));
}

#[test]
fn ineffective_recovery_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.alarm(true).disarmed();
    (0..6).for_each(|key| _ = builder.quota_exceeded(key));
    invalid(&check(&builder.history()), "6 writes exceeded the quota");
    builder.filled(7, 2);
    valid(&check(&builder.history()));
}

#[test]
fn lost_undeleted_and_unexpected_keys_are_invalid() {
    let mut lost = HistoryBuilder::new();
    lost.filled(1, 2).filled(2, 3).cleared(2, 4).kept(&[]);
    invalid(&check(&lost.history()), "2 was written at revision 3 and is lost");
    let mut too_soon = HistoryBuilder::new();
    too_soon.filled(1, 2).kept(&[]).cleared(2, 3);
    invalid(&check(&too_soon.history()), "1 was written at revision 2 and is lost");
    let mut there = HistoryBuilder::new();
    there.filled(1, 2).cleared(2, 3).kept(&[1]);
    invalid(&check(&there.history()), "1 was deleted but exists");
    let mut refused = HistoryBuilder::new();
    refused.quota_exceeded(1).kept(&[1, 9]);
    invalid(&check(&refused.history()), "1 was rejected but exists");
    invalid(&check(&refused.history()), "9 exists but was never written");
    let mut later = HistoryBuilder::new();
    later.cleared(5, 2).filled(1, 3).kept(&[]);
    invalid(&check(&later.history()), "is lost");
}

#[test]
fn alarm_that_always_returns_at_once_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.filled(1, 2);
    (2..4).for_each(|key| _ = builder.alarm(true).disarmed().alarm(true).quota_exceeded(key));
    valid(&check(&builder.history()));
    builder.disarmed().alarm(true).quota_exceeded(4);
    invalid(&check(&builder.history()), "disarmed 3 times, and no write succeeded");
    builder.disarmed().filled(5, 3);
    valid(&check(&builder.history()));
}
