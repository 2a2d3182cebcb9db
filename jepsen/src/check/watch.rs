//! Watch checker: events must be ordered, unique, complete and atomic per revision, and a broken watch must be resumable.
//!
//! The operation is `watch`: a [`Watch`] that completes with a [`WatchResult`](crate::kv::WatchResult).
//! The expected events come from the `kv` responses and from all watches together.

use super::availability::{Interval, faults};
use super::kv::observations::{Calls, Observations, WatchCall};
use super::kv::store::{branch, changed, covers};
use super::kv::{self, Options};
use super::{Checker, Verdict};
use crate::history::{History, Outcome};
use crate::kv::{Event, Op, OpResult, Request, Response, Result, Watch, WatchMessage};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// The name prefix of the final attempt to watch recent changes, after all faults are healed.
pub const FINAL_WATCH: &str = "the last look";

/// Every known change: the keys by revision, each with the index of an entry that shows it.
struct KnownChanges {
    changes: BTreeMap<i64, BTreeMap<String, usize>>,
    of_key: HashMap<String, BTreeSet<i64>>,
    compacted: bool,
}

impl KnownChanges {
    fn of(history: &History, calls: &Calls, observations: &Observations) -> Self {
        let mut written = HashSet::new();
        let mut known = Self { changes: BTreeMap::new(), of_key: HashMap::new(), compacted: false };
        for (revision, observed) in &observations.observed {
            observed.iter().for_each(|(key, observed)| known.add(*revision, key, observed.index));
        }
        for call in &calls.kv {
            let Some(Response { revision, result }) = call.response() else { continue };
            let index = call.returned.unwrap_or(call.invoked);
            match (&call.request, result) {
                (Request::Txn(txn), Result::Txn { succeeded, results }) if changed(results) => {
                    written.insert(*revision);
                    for (op, result) in branch(txn, *succeeded).iter().zip(results) {
                        match (op, result) {
                            (Op::Put { key, .. }, _) | (Op::Delete { key, end: None }, OpResult::Deleted(1)) => {
                                known.add(*revision, key, index);
                            }
                            _ => {}
                        }
                    }
                }
                (Request::Compact { .. }, Result::Done) => known.compacted = true,
                _ => {}
            }
        }
        // Only the timeline knows which keys a range deletion removed.
        if let Ok(timeline) = kv::timeline(history, Options::default())
            && timeline.complete
        {
            for (revision, changes) in timeline.changes.iter().filter(|(revision, _)| written.contains(revision)) {
                changes.iter().for_each(|(key, _)| known.add(*revision, key, 0));
            }
        }
        known
    }

    fn add(&mut self, revision: i64, key: &str, index: usize) {
        self.changes.entry(revision).or_default().entry(key.to_owned()).or_insert(index);
        self.of_key.entry(key.to_owned()).or_default().insert(revision);
    }
}

/// The checker's state for one watch.
struct WatchState<'a> {
    watch: &'a Watch,
    name: String,
    index: usize,
    start: i64,
    /// The revision of the last event. `progress` is that of the last progress notification.
    last_event: i64,
    progress: i64,
    events: HashSet<(i64, &'a str)>,
}

/// Checks the watches of a history.
pub fn check(history: &History) -> Verdict {
    check_with(history, None, Options::default())
}

/// Checks the watches of a history. With `tail_seconds`, a watch that its client closed must have delivered every change observed that long
/// before, unless a fault was active.
pub fn check_with(history: &History, tail_seconds: Option<f64>, options: Options) -> Verdict {
    let calls = match Calls::of(history) {
        Ok(calls) => calls,
        Err(error) => return Verdict::malformed("watch", &error),
    };
    let mut checker = Checker::new("watch");
    let observations = Observations::of(&calls);
    let known = KnownChanges::of(history, &calls, &observations);
    let faults = faults(history);
    let mut events = 0;
    let compacted = if options.exclusive { compacted_at_most(&calls) } else { i64::MAX };
    for call in &calls.watches {
        check_end(&mut checker, call, compacted);
        let (Some(watched), Some(index)) = (call.response(), call.returned) else { continue };
        checker.checked(1);
        let start = if call.request.from > 0 { call.request.from } else { watched.created_at + 1 };
        let name = format!("{} from {start}", if call.request.watcher.is_empty() { "a watch" } else { call.request.watcher.as_str() });
        let mut state = WatchState { watch: &call.request, name, index, start, last_event: 0, progress: 0, events: HashSet::new() };
        for (position, message) in watched.messages.iter().enumerate() {
            // The cancel message of a watch is not a progress notification.
            let is_cancel = watched.error.is_some() && position + 1 == watched.messages.len() && message.events.is_empty();
            if !is_cancel || message.compact_revision > 0 {
                state.check_message(&mut checker, &known, message);
            }
        }
        events += state.events.len();
        let until = state.last_event.max(state.progress).max(tail(&faults, call, &observations, tail_seconds));
        state.check_complete(&mut checker, &known, until);
    }
    for contradiction in &observations.contradictions {
        let what = format!("{} at revision {} was delivered with two different values", contradiction.key, contradiction.revision);
        checker.anomaly(what, [contradiction.one.index, contradiction.other.index]);
    }
    checker.stat("events", events);
    checker.verdict()
}

/// The highest revision at which a client may have compacted.
fn compacted_at_most(calls: &Calls) -> i64 {
    let may_have = calls.kv.iter().filter(|call| match &call.outcome {
        Outcome::Ok(response) => response.result == Result::Done,
        Outcome::Unknown(_) => true,
        Outcome::Failed(_) => false,
    });
    may_have.filter_map(|call| if let Request::Compact { revision } = call.request { Some(revision) } else { None }).max().unwrap_or(0)
}

/// A canceled watch is excused from the remaining events. So it must not claim a compaction that never happened, and the final watch must
/// not fail.
fn check_end(checker: &mut Checker, call: &WatchCall, compacted: i64) {
    let claimed = call.response().and_then(|watched| watched.messages.iter().map(|message| message.compact_revision).max()).unwrap_or(0);
    if claimed > compacted {
        checker.anomaly(format!("a watch was canceled as compacted at {claimed}, but no compaction reached that revision"), call.returned);
    }
    if claimed == 0 && call.request.watcher.starts_with(FINAL_WATCH) && call.response().is_none_or(|watched| watched.error.is_some()) {
        checker.anomaly(format!("{} has failed", call.request.watcher), call.returned);
    }
}

/// The revision that a watch must have reached when its client closed it.
fn tail(faults: &[Interval], call: &WatchCall, observations: &Observations, tail_seconds: Option<f64>) -> i64 {
    let (Some(seconds), Some(ended), Some(None)) = (tail_seconds, call.ended, call.response().map(|watched| watched.error.as_ref())) else {
        return 0;
    };
    let from = ended.saturating_sub((seconds * 1e9) as u64);
    let compacted = call.response().is_some_and(|watched| watched.messages.iter().any(|message| message.compact_revision > 0));
    let broken = |fault: &Interval| fault.begin < ended && fault.end.is_none_or(|end| end > from);
    if compacted || call.started > from || faults.iter().any(broken) {
        return 0;
    }
    observations.seen_before(from).0
}

impl<'a> WatchState<'a> {
    fn check_message(&mut self, checker: &mut Checker, known: &KnownChanges, message: &'a WatchMessage) {
        let name = self.name.clone();
        let index = self.index;
        let mut wrong = |what: String| checker.anomaly(format!("{name}: {what}"), [index]);
        if message.compact_revision > 0 {
            let next = self.start.max(self.last_event + 1);
            if next >= message.compact_revision {
                wrong(format!("canceled as compacted at {}, but revision {next} was still available", message.compact_revision));
            }
            return;
        }
        let Some(first) = message.events.first() else {
            if message.revision < self.progress {
                wrong(format!("progress went back from {} to {}", self.progress, message.revision));
            }
            if self.watch.from > 0 && message.revision < self.watch.from - 1 {
                wrong(format!("progress was reported at {}, before the start revision", message.revision));
            }
            self.progress = self.progress.max(message.revision);
            return;
        };
        if first.kv.mod_revision == self.last_event {
            wrong(format!("revision {} was split across two messages", self.last_event));
        }
        for event in &message.events {
            let (revision, key) = (event.kv.mod_revision, event.kv.key.as_str());
            if revision < self.last_event {
                wrong(format!("{key} at revision {revision} was delivered after revision {}", self.last_event));
            }
            if revision <= self.progress {
                wrong(format!("{key} at revision {revision} was delivered after progress up to {}", self.progress));
            }
            if revision < self.start {
                wrong(format!("{key} at revision {revision} was delivered from before the start revision"));
            }
            if revision > message.revision {
                wrong(format!("{key} at revision {revision} was delivered in a message of revision {}", message.revision));
            }
            if !self.events.insert((revision, key)) {
                wrong(format!("{key} at revision {revision} was delivered twice"));
            }
            if !covers(&self.watch.key, self.watch.end.as_deref(), key) {
                wrong(format!("{key} was delivered but is outside the watched range"));
            }
            if let Some(what) = self.event_anomaly(known, event) {
                wrong(format!("{key} at revision {revision}: {what}"));
            }
            self.last_event = self.last_event.max(revision);
        }
    }

    /// Checks a single event's revisions, version and `prev_kv`.
    fn event_anomaly(&self, known: &KnownChanges, Event { deleted, kv, prev }: &Event) -> Option<String> {
        let made = kv.create_revision == kv.mod_revision;
        if !deleted && (kv.version < 1 || kv.create_revision > kv.mod_revision || made != (kv.version == 1)) {
            return Some(format!("created at {}, version {}", kv.create_revision, kv.version));
        }
        let Some(prev) = prev else {
            // A compaction may have removed the previous value.
            let was = *deleted || kv.version > 1;
            return (self.watch.prev_kv && was && !known.compacted).then(|| "prev_kv is missing".to_owned());
        };
        if !deleted && kv.version == 1 {
            return Some(format!("the key was just created but has the previous value {:?}", prev.value));
        }
        let follows = prev.key == kv.key
            && prev.mod_revision < kv.mod_revision
            && (*deleted || (prev.version + 1 == kv.version && prev.create_revision == kv.create_revision));
        let between = known
            .of_key
            .get(&kv.key)
            .and_then(|of_key| of_key.range(prev.mod_revision + 1..kv.mod_revision.max(prev.mod_revision + 1)).next());
        match (follows, between) {
            (false, _) => Some(format!("prev_kv, at revision {} and version {}, is not its predecessor", prev.mod_revision, prev.version)),
            (true, Some(between)) => Some(format!("prev_kv is at revision {}, but the key changed again at {between}", prev.mod_revision)),
            (true, None) => None,
        }
    }

    /// Checks that every change from the start revision through `until` was delivered.
    fn check_complete(&self, checker: &mut Checker, known: &KnownChanges, until: i64) {
        if until < self.start {
            return;
        }
        for (revision, keys) in known.changes.range(self.start..=until) {
            for (key, evidence) in keys.iter().filter(|(key, _)| covers(&self.watch.key, self.watch.end.as_deref(), key)) {
                if !self.events.contains(&(*revision, key.as_str())) {
                    checker.anomaly(
                        format!("{}: {key} at revision {revision} was not delivered, although the watch reached {until}", self.name),
                        [self.index, *evidence],
                    );
                }
            }
        }
    }
}
