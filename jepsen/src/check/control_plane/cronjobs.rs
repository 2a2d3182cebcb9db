//! A CronJob makes at most one Job for a scheduled time, also when that Job is long gone, and records no time for which it made none.
//!
//! Times may be skipped: of several missed ones only the last is run. A Job is named after its minute, so with a schedule of seconds one
//! Job may stand for several times of that minute.

use super::Kind;
use super::replay::{Findings, Invariant, Step};
use jiff::Timestamp;
use std::collections::{BTreeSet, HashMap};

#[derive(Default)]
pub(super) struct Slots {
    /// The times, in Unix seconds, for which each CronJob has made a Job.
    started: HashMap<String, BTreeSet<i64>>,
}

fn parse(time: Option<&str>) -> Option<Timestamp> {
    time?.parse().ok()
}

impl Invariant for Slots {
    fn required(&self) -> &'static [&'static str] {
        &["first-slots", "later-slots"]
    }

    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        let object = step.object;
        if let (Kind::Job, None, Some(cronjob)) = (object.kind, step.before, object.controller(Kind::CronJob)) {
            let Some(time) = parse(object.tag("batch.kubernetes.io/cronjob-scheduled-timestamp")) else {
                return findings.anomaly(format!("{object} does not say for which time it was made"));
            };
            let started = self.started.entry(cronjob.to_owned()).or_default();
            findings.count(if started.is_empty() { "first-slots" } else { "later-slots" });
            if !started.insert(time.as_second()) {
                findings.anomaly(format!("{object} is the second Job for {time}"));
            }
        }
        let last = &object.status["lastScheduleTime"];
        if let Some(time) = parse(last.as_str()).filter(|_| step.became(|cronjob| cronjob.status["lastScheduleTime"] == *last)) {
            let mut started = self.started.get(object.uid()).into_iter().flatten();
            if !started.any(|second| second / 60 == time.as_second() / 60) {
                findings.anomaly(format!("{object} records {time}, for which it made no Job"));
            }
        }
    }
}
