//! A Job counts each success once, before it lets the pod go, and starts no pod for work that is done.
//!
//! A pod that succeeds after its deletion began may count as a success or as a failure, and may have a replacement. Pods that run at the
//! same time are no anomaly either: a controller that does not learn the result of a create may make one too many.

use super::object::items;
use super::replay::{Findings, Invariant, Step};
use super::{Kind, Object, State};
use std::collections::{HashMap, HashSet};

const TRACKING: &str = "batch.kubernetes.io/job-tracking";

/// A Job's successes, each named by its index, or by its pod's UID if the Job has no indexes.
#[derive(Default)]
struct Successes {
    /// Those that may be counted.
    possible: HashSet<String>,
    /// Those that must be counted.
    certain: HashSet<String>,
    /// The certain ones whose pod has lost its finalizer, so that only the Job's status remembers them.
    released: HashSet<String>,
}

#[derive(Default)]
pub(super) struct Completions {
    jobs: HashMap<String, Successes>,
    /// The UIDs of pods that succeeded before any deletion.
    succeeded: HashSet<String>,
}

fn number(value: &serde_json::Value) -> usize {
    value.as_u64().and_then(|number| usize::try_from(number).ok()).unwrap_or(0)
}

/// The successes that a Job's status has recorded.
fn recorded(job: &Object) -> usize {
    number(&job.status["succeeded"]) + items(&job.status["uncountedTerminatedPods"]["succeeded"]).count()
}

/// Whether the Job's outcome is still open. After that its controller releases pods without counting them.
fn is_counting(job: &Object) -> bool {
    !job.is_terminating() && !["SuccessCriteriaMet", "Complete", "FailureTarget", "Failed"].iter().any(|condition| job.is(condition))
}

impl Completions {
    fn observe_pod(&mut self, step: &Step<'_>, job: &Object, findings: &mut Findings<'_>) {
        let (pod, successes) = (step.object, self.jobs.entry(job.uid().to_owned()).or_default());
        let work = pod.tag("batch.kubernetes.io/job-completion-index").unwrap_or(pod.uid());
        if step.before.is_none() && (successes.certain.contains(work) || successes.certain.len() >= number(&job.spec["completions"])) {
            findings.anomaly(format!("{pod} repeats work that {job} has completed"));
        }
        if step.became(|pod| pod.phase() == "Succeeded") {
            findings.count("succeeded-pods");
            successes.possible.insert(work.to_owned());
            if !pod.is_terminating() && pod.has_finalizer(TRACKING) {
                successes.certain.insert(work.to_owned());
                self.succeeded.insert(pod.uid().to_owned());
            }
        }
        let is_released = (step.is_removed || !pod.has_finalizer(TRACKING)) && self.succeeded.remove(pod.uid());
        if is_released && is_counting(job) && successes.released.insert(work.to_owned()) && recorded(job) < successes.released.len() {
            findings.anomaly(format!("{job} loses a completion: {pod} was released before it was counted"));
        }
    }

    fn observe_job(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        let (job, successes) = (step.object, self.jobs.entry(step.object.uid().to_owned()).or_default());
        let (now, before) = (recorded(job), step.before.map_or(0, recorded));
        if now > before && now > successes.possible.len() {
            findings.anomaly(format!("{job} repeats a completion: it counts {now}, but has had {}", successes.possible.len()));
        }
        if now < before {
            findings.anomaly(format!("{job} loses a completion: its count falls from {before} to {now}"));
        }
        if step.became(|job| job.is("Complete")) {
            findings.count(if job.spec["completionMode"] == "Indexed" { "complete-indexed-jobs" } else { "complete-jobs" });
            let wanted = number(&job.spec["completions"]).max(successes.certain.len());
            if now < wanted {
                findings.anomaly(format!("{job} is complete with {now} of {wanted} completions"));
            }
        }
    }
}

impl Invariant for Completions {
    fn required(&self) -> &'static [&'static str] {
        &["complete-jobs", "complete-indexed-jobs"]
    }

    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        match (step.object.kind, step.object.controller(Kind::Job).and_then(|uid| step.state.get(uid))) {
            (Kind::Job, _) => self.observe_job(step, findings),
            (Kind::Pod, Some(job)) => self.observe_pod(step, job, findings),
            _ => {}
        }
    }

    /// A Job that has lost a pod is not waited for: its back-off takes minutes, and starts at a time that a skewed clock may have written.
    fn unfinished(&self, state: &State) -> Vec<String> {
        let uncounted = state.of(Kind::Pod).filter(|pod| pod.has_ended() && pod.has_finalizer(TRACKING));
        let open = state.of(Kind::Job).filter(|job| !job.is("Complete") && number(&job.status["failed"]) == 0);
        uncounted
            .map(|pod| format!("{pod} has ended, but is not counted"))
            .chain(open.map(|job| format!("{job} is not complete")))
            .collect()
    }
}
