//! The eviction of a ready pod leaves at least `minAvailable` healthy pods. A budget covers its whole namespace, where clients only evict.
//!
//! A budget does not protect against failures, and its status may lag behind one. So a pod counts as healthy from when it was first ready
//! until it is deleted. A pod that is not ready may be evicted without a charge. A granted eviction is remembered by the wall clock, for
//! two minutes, so Kubernetes promises nothing while clocks are further apart.

use super::replay::{Findings, Invariant, Step};
use super::{Kind, Object};
use std::collections::HashSet;

#[derive(Default)]
pub(super) struct Budgets {
    /// The UIDs of pods that have been ready.
    started: HashSet<String>,
}

impl Invariant for Budgets {
    fn required(&self) -> &'static [&'static str] {
        &["evicted", "exhausted"]
    }

    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        let pod = step.object;
        if pod.kind != Kind::Pod {
            return;
        }
        if pod.is("Ready") {
            self.started.insert(pod.uid().to_owned());
        }
        if !step.begins_deletion() || !step.before.is_some_and(|before| before.is("Ready")) {
            return;
        }
        let Some(budget) = step.state.within(pod.namespace(), Kind::PodDisruptionBudget).next() else { return };
        let is_healthy = |other: &&Object| !other.is_terminating() && self.started.contains(other.uid());
        let healthy = step.state.within(pod.namespace(), Kind::Pod).filter(is_healthy).count() as u64;
        let wanted = budget.spec["minAvailable"].as_u64().unwrap_or(0);
        findings.count("evicted");
        if healthy == wanted {
            findings.count("exhausted");
        } else if healthy < wanted && step.has_clock_skew {
            findings.count("overdrawn-under-clock-skew");
        } else if healthy < wanted {
            findings.anomaly(format!("{pod} overdraws {budget}: {healthy} healthy pods are left, and it needs {wanted}"));
        }
    }
}
