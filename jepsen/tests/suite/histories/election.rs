//! Histories for the election checker.

use super::{HistoryBuilder, invalid, valid};
use tricorn_jepsen::check::election::{FOLLOW, Followed, PROCLAIM, Proclaim, Seen, check};
use tricorn_jepsen::check::lock::{self, ACQUIRE, Acquire, Acquired, Guarded};

fn election(value: &str) -> Acquire {
    Acquire { lock: "a".into(), value: value.into() }
}

impl HistoryBuilder {
    fn won(&mut self, process: u64, token: i64, value: &str) -> &mut Self {
        self.call(process, ACQUIRE, election(value), Acquired { token, revision: 0 })
    }

    fn proclaimed(&mut self, process: u64, token: i64, value: &str, revision: i64, succeeded: bool) -> &mut Self {
        self.call(process, PROCLAIM, Proclaim { lock: "a".into(), token, value: value.into() }, Guarded { revision, succeeded })
    }

    fn followed(&mut self, process: u64, seen: &[(i64, i64, &str)]) -> &mut Self {
        let seen = seen.iter().map(|(token, revision, value)| Seen { token: *token, revision: *revision, value: (*value).into() });
        self.call(process, FOLLOW, election(""), Followed { seen: seen.collect() })
    }
}

#[test]
fn leaders_observed_in_order_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder.won(1, 10, "x").proclaimed(1, 10, "y", 14, true).won(2, 12, "z").proclaimed(1, 10, "w", 15, false);
    // The second candidate campaigned before the first one's last proclamation.
    builder.followed(3, &[(10, 10, "x"), (10, 14, "y"), (12, 12, "z"), (13, 13, "from an unacknowledged campaign")]);
    valid(&check(&builder.history()));
    valid(&lock::check(&builder.history()));
}

#[test]
fn out_of_order_observations_are_invalid() {
    let mut back = HistoryBuilder::new();
    back.followed(3, &[(12, 12, "z"), (10, 10, "x")]);
    invalid(&check(&back.history()), "leader 10 was observed after 12");
    let mut twice = HistoryBuilder::new();
    twice.followed(3, &[(10, 14, "y"), (10, 14, "y")]);
    invalid(&check(&twice.history()), "the announcement of 10 at revision 14 was observed after");
}

#[test]
fn misattributed_and_rejected_proclamations_are_invalid() {
    let mut other = HistoryBuilder::new();
    other.won(1, 10, "x").followed(3, &[(12, 12, "x")]);
    invalid(&check(&other.history()), "observed from token 12, but 10 announced it");
    let mut refused = HistoryBuilder::new();
    refused.won(1, 10, "x").proclaimed(1, 10, "y", 14, false).followed(3, &[(10, 14, "y")]);
    invalid(&check(&refused.history()), "y was rejected but observed");
}

#[test]
fn deposed_leader_cannot_proclaim() {
    let mut builder = HistoryBuilder::new();
    builder.won(1, 10, "x").won(2, 12, "z").proclaimed(2, 12, "zz", 13, true).proclaimed(1, 10, "y", 14, true);
    invalid(&lock::check(&builder.history()), "10 wrote at revision 14, after 12");
}
