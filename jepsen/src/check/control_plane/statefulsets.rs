//! An ordinal of a StatefulSet has at most one pod.
//!
//! Unique names make that almost trivial for objects, so this also follows what runs: a pod that is removed before its node has
//! reported a final phase may still run. Users may force that, but the control plane must not while the node exists.

use super::replay::{Findings, Invariant, Step};
use super::{Kind, Object, State};
use std::collections::{HashMap, HashSet};

/// A StatefulSet's UID and an ordinal.
type Identity = (String, String);

#[derive(Default)]
pub(super) struct Ordinals {
    used: HashSet<Identity>,
    /// The node on which a removed pod may still run.
    abandoned: HashMap<Identity, String>,
}

fn identity(pod: &Object) -> Option<Identity> {
    Some((pod.controller(Kind::StatefulSet)?.to_owned(), pod.tag("apps.kubernetes.io/pod-index")?.to_owned()))
}

impl Invariant for Ordinals {
    fn required(&self) -> &'static [&'static str] {
        &["replaced"]
    }

    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        let pod = step.object;
        let Some(id) = identity(pod).filter(|_| pod.kind == Kind::Pod) else { return };
        if step.is_removed {
            if pod.phase() == "Running" && step.state.of(Kind::Node).any(|node| Some(node.name()) == pod.node()) {
                self.abandoned.insert(id, pod.node().unwrap_or_default().to_owned());
            }
        } else if step.before.is_none() {
            if let Some(other) = step.state.of(Kind::Pod).find(|other| other.uid() != pod.uid() && identity(other).as_ref() == Some(&id)) {
                findings.anomaly(format!("{pod} has the same ordinal as {other}"));
            }
            if let Some(node) = self.abandoned.remove(&id) {
                findings.anomaly(format!("{pod} replaces a pod that was removed by force, and may still run on {node}"));
            }
            findings.count(if self.used.insert(id) { "created" } else { "replaced" });
        }
    }

    fn unfinished(&self, state: &State) -> Vec<String> {
        let work = |set: &Object| {
            let pods = state.of(Kind::Pod).filter_map(identity).filter(|(owner, _)| owner == set.uid());
            let mut ordinals: Vec<i64> = pods.filter_map(|(_, ordinal)| ordinal.parse().ok()).collect();
            ordinals.sort_unstable();
            let replicas = set.spec["replicas"].as_i64().unwrap_or(0);
            (!ordinals.iter().copied().eq(0..replicas)).then(|| format!("{set} wants {replicas} pods, and has the ordinals {ordinals:?}"))
        };
        state.of(Kind::StatefulSet).filter_map(work).collect()
    }
}
