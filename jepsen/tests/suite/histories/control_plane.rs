//! Hand-written histories of the control plane, and the rules that all its checkers share.

mod addresses;
mod budgets;
mod capacity;
mod cronjobs;
mod garbage;
mod jobs;
mod statefulsets;
mod volumes;

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tricorn_jepsen::check::control_plane::{CHANGE, END, GAP, Promise, START, check, unexercised};
use tricorn_jepsen::check::{Validity, Verdict};

use super::{HistoryBuilder, invalid, valid};

/// Builds the observer's history. An object's UID is its name, and each change takes the next revision.
struct Cluster {
    history: HistoryBuilder,
    objects: BTreeMap<String, Value>,
    revision: i64,
}

fn merge(target: &mut Value, patch: Value) {
    match patch {
        Value::Object(fields) => fields.into_iter().for_each(|(name, value)| merge(&mut target[name], value)),
        value => *target = value,
    }
}

/// Metadata with a controller.
fn owned_by(kind: &str, name: &str) -> Value {
    json!({"ownerReferences": [{"apiVersion": "v1", "kind": kind, "name": name, "uid": name, "controller": true}]})
}

fn condition(name: &str) -> Value {
    json!({"status": {"conditions": [{"type": name, "status": "True"}]}})
}

impl Cluster {
    fn new(promise: Promise) -> Self {
        let mut history = HistoryBuilder::new();
        history.call(0, START, [promise], ());
        Self { history, objects: BTreeMap::new(), revision: 0 }
    }

    fn change(&mut self, name: &str, patch: Value, removed: bool) -> &mut Self {
        self.revision += 1;
        let object = self.objects.get_mut(name).unwrap();
        merge(object, patch);
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        self.history.call(0, CHANGE, json!({"removed": removed, "object": object}), ());
        self.objects.retain(|other, _| !removed || other != name);
        self
    }

    fn create(&mut self, kind: &str, name: &str, fields: Value) -> &mut Self {
        let namespace = (!["ClusterRole", "Node", "PersistentVolume"].contains(&kind)).then_some("here");
        self.objects.insert(name.into(), json!({"kind": kind, "metadata": {"name": name, "uid": name, "namespace": namespace}}));
        self.update(name, fields)
    }

    fn update(&mut self, name: &str, patch: Value) -> &mut Self {
        self.change(name, patch, false)
    }

    fn terminate(&mut self, name: &str) -> &mut Self {
        self.update(name, json!({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z"}}))
    }

    fn remove(&mut self, name: &str) -> &mut Self {
        self.change(name, json!({}), true)
    }

    /// Ends the history with a list of the objects.
    fn end(&mut self) -> &mut Self {
        let revision = |object: &Value| object["metadata"]["resourceVersion"].as_str().unwrap().parse::<i64>().unwrap();
        let objects: BTreeMap<_, _> = self.objects.iter().map(|(uid, object)| (uid, revision(object))).collect();
        self.history.call(0, END, json!({"revision": self.revision, "objects": objects}), ());
        self
    }

    fn verdict(&mut self) -> Verdict {
        check(&self.end().history.history()).remove(0)
    }
}

/// How a history goes on, and the words of the anomaly that this causes; none if it stays valid.
type Case = (Option<&'static str>, fn(&mut Cluster) -> &mut Cluster);

/// Checks that `start` is valid, and each case after it.
#[track_caller]
fn assert_cases(start: fn() -> Cluster, cases: &[Case]) {
    valid(&start().verdict());
    for (anomaly, go_on) in cases {
        let verdict = go_on(&mut start()).verdict();
        match anomaly {
            Some(words) => invalid(&verdict, words),
            None => valid(&verdict),
        }
    }
}

#[track_caller]
fn unknown(verdict: &Verdict, why: &str) {
    assert_eq!(verdict.valid, Validity::Unknown, "{verdict}");
    assert!(verdict.findings[0].what.contains(why), "{verdict}");
}

#[test]
fn a_history_in_which_nothing_happens_is_unknown() {
    for promise in Promise::ALL {
        let mut cluster = Cluster::new(promise);
        assert_eq!(unexercised(&cluster.history.history()), [promise]);
        unknown(&cluster.verdict(), "too little happened");
    }
    assert_eq!(unexercised(&capacity::start().history.history()), []);
}

#[test]
fn a_history_with_a_gap_is_unknown() {
    unknown(&check(&capacity::start().history.history())[0], "no final state");

    let mut reported = capacity::start();
    reported.history.call(0, GAP, "the revision was compacted", ());
    unknown(&reported.verdict(), "compacted");

    let mut missed_removal = capacity::start();
    missed_removal.objects.remove("first");
    unknown(&missed_removal.verdict(), "does not lead to the lists");

    let mut missed_creation = capacity::start();
    missed_creation.objects.insert("unseen".into(), json!({"kind": "Pod", "metadata": {"name": "unseen", "uid": "unseen"}}));
    unknown(&missed_creation.remove("unseen").verdict(), "never created");
}

#[test]
fn changes_are_replayed_by_revision_and_not_as_they_arrived() {
    let mut history = capacity::start().remove("first").update("second", json!({"spec": {"nodeName": "node"}})).end().history.history();
    let last = history.entries.len() - 2;
    history.entries[last - 4..last].rotate_left(2);
    valid(&check(&history)[0]);
}
