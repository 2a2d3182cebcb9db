//! Plans one sync of a Job: its status, and the pods to create, delete and stop tracking. Pure.
//!
//! A finished pod is counted in three steps: its UID is added to `status.uncountedTerminatedPods`, its tracking finalizer is removed,
//! and the UID is moved into `status.succeeded` or `status.failed`. So it counts exactly once, even if a write fails or the leader changes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tricorn_client::EventKind;

use super::backoff::{self, BackoffRecord};
use super::indexes::Indexes;
use super::policy::{self, FailureAction};
use crate::framework::pods;

/// Finalizer of pods that are not counted yet.
pub(super) const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Annotation and label: the index of a pod of an Indexed Job.
pub(super) const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Annotation: how many pods of the index have failed before this one.
pub(super) const INDEX_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";
/// Annotation: how many earlier failures of the index the pod failure policy ignored.
pub(super) const INDEX_IGNORED_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// Maximum number of pods that one sync creates or deletes.
const MAX_PODS_PER_SYNC: usize = 500;
/// Maximum number of UIDs in `uncountedTerminatedPods`, and of finalizers that one sync removes.
const MAX_UNCOUNTED_PODS: usize = 500;
/// How often a Job is requeued while its expectations are not satisfied.
const EXPECTATIONS_RECHECK: SignedDuration = SignedDuration::from_mins(1);

/// The writes of one sync, in order: update the status, remove finalizers, then delete or create pods.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) status: JobStatus,
    /// Pods whose tracking finalizer is removed once the status is stored.
    pub(super) remove_finalizers: Vec<Arc<Pod>>,
    pub(super) delete: Vec<Arc<Pod>>,
    pub(super) create: Vec<NewPod>,
    pub(super) requeue_after: Option<Duration>,
    /// Kind, reason and message.
    pub(super) events: Vec<(EventKind, String, String)>,
}

/// A pod to create.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NewPod {
    /// The completion index, for an Indexed Job.
    pub(super) index: Option<i32>,
    /// The index's earlier counted and ignored failures, for a Job with `backoffLimitPerIndex`.
    pub(super) failures: Option<(i32, i32)>,
}

/// Whether a Job succeeds or fails, with the reason and message of its conditions.
struct Outcome {
    succeeds: bool,
    reason: String,
    message: String,
}

impl Outcome {
    fn new(succeeds: bool, reason: &str, message: impl Into<String>) -> Self {
        Self { succeeds, reason: reason.to_owned(), message: message.into() }
    }

    fn failure(reason: &str, message: impl Into<String>) -> Self {
        Self::new(false, reason, message)
    }
}

/// `Some` if the Job is Complete or Failed, with the time of that condition if it has one.
pub(super) fn finished(job: &Job) -> Option<Option<Timestamp>> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let terminal =
        conditions.iter().find(|condition| matches!(condition.type_.as_str(), "Complete" | "Failed") && condition.status == "True")?;
    Some(terminal.last_transition_time.as_ref().map(|time| time.0))
}

/// Whether a pod still has the tracking finalizer.
pub(super) fn has_tracking_finalizer(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == TRACKING_FINALIZER)
}

/// The count in an annotation, or 0 if it is missing or invalid.
fn annotation_count(pod: &Pod, key: &str) -> i32 {
    let count = pod.metadata.annotations.as_ref().and_then(|all| all.get(key)?.parse::<i32>().ok());
    count.unwrap_or(0).max(0)
}

fn saturating_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

fn condition<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    status.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// Sets a condition, and returns whether it changed. A missing condition is not added with the status False.
fn set_condition(status: &mut JobStatus, kind: &str, value: &str, reason: &str, message: &str, now: Timestamp) -> bool {
    let is_unchanged = |known: &JobCondition| {
        let (known_reason, known_message) = (known.reason.as_deref().unwrap_or_default(), known.message.as_deref().unwrap_or_default());
        known.status == value && known_reason == reason && known_message == message
    };
    let new = JobCondition {
        type_: kind.to_owned(),
        status: value.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    };
    match status.conditions.iter_mut().flatten().find(|condition| condition.type_ == kind) {
        Some(known) if is_unchanged(known) => return false,
        Some(known) => *known = new,
        None if value == "False" => return false,
        None => status.conditions.get_or_insert_default().push(new),
    }
    true
}

/// Plans one sync of a Job and its `owned` pods. `backoff_record` carries pod failures from one sync to the next.
/// `expectations_satisfied` is whether the cache shows all earlier pod creations and deletions.
pub(super) fn plan(
    job: &Job,
    owned: &[Arc<Pod>],
    backoff_record: &mut BackoffRecord,
    expectations_satisfied: bool,
    now: Timestamp,
) -> Plan {
    let Some(spec) = job.spec.as_ref().filter(|_| finished(job).is_none()) else {
        // A finished Job's status is final, so its remaining pods need not be tracked.
        let remove_finalizers = owned.iter().filter(|pod| has_tracking_finalizer(pod)).cloned().collect();
        return Plan { status: job.status.clone().unwrap_or_default(), remove_finalizers, ..Plan::default() };
    };
    let mut planner = Planner::new(job, spec, owned, now);
    // Pods that this controller deletes lose their finalizer first, and are not failures.
    let is_failure = |pod: &&Arc<Pod>| planner.has_failed(pod) && (has_tracking_finalizer(pod) || !pods::is_deleting(pod));
    let succeeded = owned.iter().filter(|pod| pods::phase(pod) == "Succeeded");
    backoff_record.extend(succeeded.map(Arc::as_ref), owned.iter().filter(is_failure).map(Arc::as_ref));
    planner.count_released_pods();
    if spec.completion_mode.as_deref() == Some("Indexed") {
        planner.calculate_indexes();
    }
    let outcome = planner.manage(backoff_record, expectations_satisfied);
    planner.track_finished_pods(outcome.as_ref());
    planner.update_counts();
    if let Some(outcome) = outcome {
        planner.apply_outcome(&outcome);
    }
    planner.plan
}

struct Planner<'a> {
    job: &'a Job,
    spec: &'a JobSpec,
    owned: &'a [Arc<Pod>],
    now: Timestamp,
    active: Vec<Arc<Pod>>,
    /// The UIDs in the stored `uncountedTerminatedPods`.
    uncounted: BTreeSet<&'a str>,
    /// The succeeded indexes; `None` unless the Job is Indexed.
    completed: Option<Indexes>,
    /// The indexes that are not retried; `None` unless the Job has `backoffLimitPerIndex`.
    failed: Option<Indexes>,
    /// The last failed pod of each index that will be retried. It keeps its finalizer until its replacement exists, because the
    /// replacement's failure count annotations are derived from it.
    last_failed: BTreeMap<i32, Arc<Pod>>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn new(job: &'a Job, spec: &'a JobSpec, owned: &'a [Arc<Pod>], now: Timestamp) -> Self {
        let uncounted = job.status.as_ref().and_then(|status| status.uncounted_terminated_pods.as_ref());
        let uncounted = uncounted.into_iter().flat_map(|uncounted| uncounted.succeeded.iter().chain(&uncounted.failed).flatten());
        Self {
            job,
            spec,
            owned,
            now,
            active: owned.iter().filter(|pod| pods::is_active(pod)).cloned().collect(),
            uncounted: uncounted.map(String::as_str).collect(),
            completed: None,
            failed: None,
            last_failed: BTreeMap::new(),
            plan: Plan { status: job.status.clone().unwrap_or_default(), ..Plan::default() },
        }
    }

    /// The pods that still have the tracking finalizer.
    fn tracked_pods(&self) -> impl Iterator<Item = &'a Arc<Pod>> + use<'a> {
        self.owned.iter().filter(|pod| has_tracking_finalizer(pod))
    }

    fn is_deleting(&self) -> bool {
        self.job.metadata.deletion_timestamp.is_some()
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// Whether `podReplacementPolicy` is `Failed`: a terminating pod is replaced only once it has terminated.
    fn replaces_failed_only(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
    }

    fn has_failed(&self, pod: &Pod) -> bool {
        pods::phase(pod) == "Failed" || pods::is_terminating(pod) && !self.replaces_failed_only()
    }

    fn failure_action(&self, pod: &Pod) -> FailureAction {
        policy::match_failure_policy(self.spec.pod_failure_policy.as_ref(), pod)
    }

    /// A pod's completion index, if it is valid for this Job.
    fn index_of(&self, pod: &Pod) -> Option<i32> {
        let index: i32 = pod.metadata.annotations.as_ref()?.get(COMPLETION_INDEX)?.parse().ok()?;
        (0..self.spec.completions.unwrap_or(0)).contains(&index).then_some(index)
    }

    /// Whether the failure of a pod counts towards the limits.
    fn is_counted(&self, pod: &Pod) -> bool {
        (self.completed.is_none() || self.index_of(pod).is_some()) && self.failure_action(pod) != FailureAction::Ignore
    }

    /// Moves uncounted pods whose finalizer is removed, or that no longer exist, into the `succeeded` and `failed` counters.
    fn count_released_pods(&mut self) {
        let tracked_uids: BTreeSet<&str> = self.tracked_pods().map(|pod| pods::uid(pod)).collect();
        let status = &mut self.plan.status;
        let mut uncounted = status.uncounted_terminated_pods.take().unwrap_or_default();
        for (uids, count) in [(&mut uncounted.succeeded, &mut status.succeeded), (&mut uncounted.failed, &mut status.failed)] {
            let before = uids.as_ref().map_or(0, Vec::len);
            let left: Vec<String> = uids.take().into_iter().flatten().filter(|uid| tracked_uids.contains(uid.as_str())).collect();
            if left.len() < before {
                *count = Some(count.unwrap_or(0) + saturating_i32(before - left.len()));
            }
            *uids = Some(left).filter(|left| !left.is_empty());
        }
        status.uncounted_terminated_pods = Some(uncounted);
    }

    /// Computes the completed and failed indexes, and the last failed pod of each index that will be retried.
    fn calculate_indexes(&mut self) {
        let completions = self.spec.completions.unwrap_or(0);
        let stored = |text: &Option<String>| Indexes::parse(text.as_deref().unwrap_or_default(), completions);
        let mut failed = stored(&self.plan.status.failed_indexes);
        let tracked: Vec<(i32, &Arc<Pod>)> = self.tracked_pods().filter_map(|pod| Some((self.index_of(pod)?, pod))).collect();
        let succeeded = tracked.iter().filter(|(index, pod)| pods::phase(pod) == "Succeeded" && !failed.contains(*index));
        let completed = stored(&self.plan.status.completed_indexes).with(succeeded.map(|(index, _)| *index));
        if let Some(limit) = self.spec.backoff_limit_per_index {
            let fails_index = |pod: &Pod| match self.failure_action(pod) {
                FailureAction::Ignore => false,
                FailureAction::FailIndex => true,
                FailureAction::Count | FailureAction::FailJob(_) => annotation_count(pod, INDEX_FAILURE_COUNT) >= limit,
            };
            let newly_failed =
                tracked.iter().filter(|(index, pod)| !completed.contains(*index) && self.has_failed(pod) && fails_index(pod));
            failed = failed.with(newly_failed.map(|(index, _)| *index));
            let finished_or_active = completed.union(&failed).with(self.active.iter().filter_map(|pod| self.index_of(pod)));
            let rank = |pod: &Pod| {
                (
                    annotation_count(pod, INDEX_FAILURE_COUNT).saturating_add(annotation_count(pod, INDEX_IGNORED_FAILURE_COUNT)),
                    backoff::finish_time(pod),
                )
            };
            let mut last_failed: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
            for (index, pod) in tracked.iter().filter(|(index, pod)| !finished_or_active.contains(*index) && self.has_failed(pod)) {
                if last_failed.get(index).is_none_or(|other| rank(other) <= rank(pod)) {
                    last_failed.insert(*index, Arc::clone(pod));
                }
            }
            self.last_failed = last_failed;
            self.failed = Some(failed);
        }
        self.completed = Some(completed);
    }

    /// Adds up a status counter, its uncounted UIDs, and the tracked pods that are in neither and satisfy `is_finished`.
    fn total(&self, counted: Option<i32>, uncounted: Option<&Vec<String>>, is_finished: impl Fn(&Pod) -> bool) -> i32 {
        let new = self.tracked_pods().filter(|pod| !self.uncounted.contains(pods::uid(pod)) && is_finished(pod)).count();
        counted.unwrap_or(0).saturating_add(saturating_i32(new + uncounted.map_or(0, Vec::len)))
    }

    fn successes(&self) -> i32 {
        let status = &self.plan.status;
        let uncounted = status.uncounted_terminated_pods.as_ref().and_then(|uncounted| uncounted.succeeded.as_ref());
        let all = || self.total(status.succeeded, uncounted, |pod| pods::phase(pod) == "Succeeded");
        self.completed.as_ref().map_or_else(all, Indexes::count)
    }

    fn failures(&self) -> i32 {
        let status = &self.plan.status;
        let uncounted = status.uncounted_terminated_pods.as_ref().and_then(|uncounted| uncounted.failed.as_ref());
        self.total(status.failed, uncounted, |pod| self.has_failed(pod) && self.is_counted(pod))
    }

    /// Starts, scales, suspends or resumes the Job. Returns its outcome if that is decided.
    fn manage(&mut self, backoff_record: &BackoffRecord, expectations_satisfied: bool) -> Option<Outcome> {
        if self.plan.status.start_time.is_none() && !self.is_suspended() {
            self.plan.status.start_time = Some(Time(self.now));
        }
        if let Some(deadline) = self.deadline().filter(|deadline| *deadline > self.now) {
            self.requeue_at(deadline);
        }
        if !expectations_satisfied {
            // The cached pods are incomplete, so no decision can be based on them.
            let later = self.now.checked_add(EXPECTATIONS_RECHECK).unwrap_or(Timestamp::MAX);
            self.requeue_at(later);
            return None;
        }
        // An outcome that an earlier sync recorded is final.
        if let Some(outcome) = self.recorded_outcome().or_else(|| self.failure()).or_else(|| self.success()) {
            self.plan.delete = self.active.iter().take(MAX_PODS_PER_SYNC).cloned().collect();
            return Some(outcome);
        }
        if !self.is_deleting() {
            self.scale(backoff_record);
        }
        let has_enough_successes = match self.spec.completions {
            Some(completions) => self.successes() >= completions,
            None => self.successes() > 0,
        };
        if has_enough_successes && self.plan.create.is_empty() && self.plan.delete.len() == self.active.len() {
            return Some(Outcome::new(true, "CompletionsReached", "Reached expected number of succeeded pods"));
        }
        if !self.is_deleting() {
            self.suspend_or_resume();
        }
        None
    }

    fn recorded_outcome(&self) -> Option<Outcome> {
        [("SuccessCriteriaMet", true), ("FailureTarget", false)].into_iter().find_map(|(kind, succeeds)| {
            let known = condition(&self.plan.status, kind).filter(|known| known.status == "True")?;
            Some(Outcome::new(succeeds, known.reason.as_deref().unwrap_or_default(), known.message.clone().unwrap_or_default()))
        })
    }

    /// Why the Job has failed, if it has.
    fn failure(&self) -> Option<Outcome> {
        let spec = self.spec;
        let message = self.owned.iter().filter(|pod| self.has_failed(pod)).find_map(|pod| match self.failure_action(pod) {
            FailureAction::FailJob(message) => Some(message),
            _ => None,
        });
        if let Some(message) = message {
            return Some(Outcome::failure("PodFailurePolicy", message));
        }
        let limit = spec.backoff_limit.unwrap_or(6);
        let restarts_on_failure = spec.template.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref()) == Some("OnFailure");
        if self.failures() > limit || restarts_on_failure && self.restarts() >= limit.max(1) {
            return Some(Outcome::failure("BackoffLimitExceeded", "Job has reached the specified backoff limit"));
        }
        if self.deadline().is_some_and(|deadline| deadline <= self.now) {
            return Some(Outcome::failure("DeadlineExceeded", "Job was active longer than specified deadline"));
        }
        let failed = self.failed.as_ref()?.count();
        if spec.max_failed_indexes.is_some_and(|limit| failed > limit) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(Outcome::failure("MaxFailedIndexesExceeded", message));
        }
        let all_tried = failed > 0 && failed.saturating_add(self.successes()) >= spec.completions.unwrap_or(0);
        all_tried.then(|| Outcome::failure("FailedIndexes", "Job has failed indexes"))
    }

    /// The Job's success, if a rule of its `successPolicy` is met.
    fn success(&self) -> Option<Outcome> {
        let rule =
            policy::match_success_policy(self.spec.success_policy.as_ref(), self.completed.as_ref()?, self.spec.completions.unwrap_or(0))?;
        Some(Outcome::new(true, "SuccessPolicy", format!("Matched rules at index {rule}")))
    }

    /// The total number of container restarts in pods that have not terminated.
    fn restarts(&self) -> i32 {
        let running = self.owned.iter().filter(|pod| !pods::is_terminal(pod)).filter_map(|pod| pod.status.as_ref());
        let containers = running.flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses).flatten());
        containers.map(|container| container.restart_count).sum()
    }

    /// When `activeDeadlineSeconds` expires. A suspended Job has no deadline.
    fn deadline(&self) -> Option<Timestamp> {
        let start = self.plan.status.start_time.as_ref().filter(|_| !self.is_suspended())?;
        let seconds = SignedDuration::from_secs(self.spec.active_deadline_seconds?);
        Some(start.0.checked_add(seconds).unwrap_or(Timestamp::MAX))
    }

    fn requeue_at(&mut self, at: Timestamp) {
        let left = Duration::try_from(at.duration_since(self.now)).unwrap_or_default().max(Duration::from_millis(100));
        self.plan.requeue_after = Some(self.plan.requeue_after.map_or(left, |other| other.min(left)));
    }

    fn suspend_or_resume(&mut self) {
        let (value, reason, event, message) = if self.is_suspended() {
            ("True", "JobSuspended", "Suspended", "Job suspended")
        } else {
            ("False", "JobResumed", "Resumed", "Job resumed")
        };
        if set_condition(&mut self.plan.status, "Suspended", value, reason, message, self.now) {
            // Resuming restarts the active deadline.
            self.plan.status.start_time = (!self.is_suspended()).then_some(Time(self.now));
            self.plan.events.push((EventKind::Normal, event.to_owned(), message.to_owned()));
        }
    }

    /// Creates or deletes pods to reach the desired number of active pods.
    fn scale(&mut self, backoff_record: &BackoffRecord) {
        let (active, parallelism) = (self.active.len(), self.spec.parallelism.unwrap_or(1));
        let desired = match self.spec.completions {
            _ if self.is_suspended() => 0,
            Some(completions) => usize::try_from(parallelism.min(completions - self.successes())).unwrap_or(0),
            None if self.successes() > 0 => active,
            None => usize::try_from(parallelism).unwrap_or(0),
        };
        self.plan.delete = self.pods_to_delete(desired);
        // One sync either deletes or creates pods, never both.
        if !self.plan.delete.is_empty() {
            return;
        }
        let terminating = if self.replaces_failed_only() { self.owned.iter().filter(|pod| pods::is_terminating(pod)).count() } else { 0 };
        let missing = desired.saturating_sub(active + terminating).min(MAX_PODS_PER_SYNC);
        if missing == 0 {
            return;
        }
        if self.failed.is_none()
            && let Some(at) = backoff_record.until().filter(|at| *at > self.now)
        {
            return self.requeue_at(at);
        }
        match &self.completed {
            Some(completed) => {
                let free = self.free_indexes(completed, missing);
                free.into_iter().for_each(|index| self.create_indexed_pod(index));
            }
            None => self.plan.create = vec![NewPod::default(); missing],
        }
    }

    /// The active pods to delete: those with an invalid or duplicate index, then the lowest ranked beyond `desired`.
    fn pods_to_delete(&self, desired: usize) -> Vec<Arc<Pod>> {
        let mut ranked = self.active.clone();
        ranked.sort_by_key(|pod| Reverse(scale_down_rank(pod)));
        let mut taken = BTreeSet::new();
        let has_unique_index = |pod: &Arc<Pod>| self.completed.is_none() || self.index_of(pod).is_some_and(|index| taken.insert(index));
        let (needed, mut surplus): (Vec<_>, Vec<_>) = ranked.into_iter().partition(has_unique_index);
        surplus.extend(needed.into_iter().skip(desired));
        surplus.truncate(MAX_PODS_PER_SYNC);
        surplus
    }

    fn free_indexes(&self, completed: &Indexes, missing: usize) -> Vec<i32> {
        let occupies_index = |pod: &Pod| pods::is_active(pod) || pods::is_terminating(pod) && self.replaces_failed_only();
        let mut taken = completed.with(self.owned.iter().filter(|pod| occupies_index(pod)).filter_map(|pod| self.index_of(pod)));
        if let Some(failed) = &self.failed {
            taken = taken.union(failed);
        }
        taken.first_missing(self.spec.completions.unwrap_or(0), missing)
    }

    /// Plans the pod of an index, unless that index is backing off after a failure.
    fn create_indexed_pod(&mut self, index: i32) {
        let mut failures = self.failed.as_ref().map(|_| (0, 0));
        if let Some(before) = self.last_failed.get(&index) {
            let (counted, ignored) = (annotation_count(before, INDEX_FAILURE_COUNT), annotation_count(before, INDEX_IGNORED_FAILURE_COUNT));
            let earlier = usize::try_from(counted.saturating_add(ignored)).unwrap_or(0);
            let at = backoff::until(earlier + 1, backoff::finish_time(before));
            if at > self.now {
                return self.requeue_at(at);
            }
            let is_ignored = self.failure_action(before) == FailureAction::Ignore;
            failures = Some(if is_ignored { (counted, ignored.saturating_add(1)) } else { (counted.saturating_add(1), ignored) });
        }
        self.plan.create.push(NewPod { index: Some(index), failures });
    }

    /// Adds newly finished pods to `uncountedTerminatedPods`, and selects the pods whose finalizer can be removed.
    fn track_finished_pods(&mut self, outcome: Option<&Outcome>) {
        let mut uncounted = self.plan.status.uncounted_terminated_pods.take().unwrap_or_default();
        let mut capacity = MAX_UNCOUNTED_PODS.saturating_sub(uncounted.succeeded.iter().chain(&uncounted.failed).flatten().count());
        let to_delete: BTreeSet<&str> = self.plan.delete.iter().map(|pod| pods::uid(pod)).collect();
        // Pods to delete come first, because one that is deleted with its finalizer would count as failed.
        let (first, others): (Vec<_>, Vec<_>) = self.tracked_pods().partition(|pod| to_delete.contains(pods::uid(pod)));
        let untrack_all = outcome.is_some() || self.is_deleting();
        // Pods that are still running when the Job fails count as failed.
        let all_fail = outcome.is_some_and(|outcome| !outcome.succeeds);
        let mut remove_finalizers = Vec::new();
        for pod in first.into_iter().chain(others) {
            let uid = pods::uid(pod);
            let succeeded = pods::phase(pod) == "Succeeded";
            let failed = !succeeded && (all_fail || self.has_failed(pod));
            let awaits_replacement =
                self.index_of(pod).and_then(|index| self.last_failed.get(&index)).is_some_and(|kept| pods::uid(kept) == uid);
            if !(untrack_all || succeeded || failed && !awaits_replacement || to_delete.contains(uid)) {
                continue;
            }
            let list = match (succeeded, failed) {
                // An Indexed Job counts successes in `completedIndexes` instead.
                (true, _) if self.completed.is_some() => None,
                (true, _) => Some(&mut uncounted.succeeded),
                (_, true) if self.is_counted(pod) => Some(&mut uncounted.failed),
                _ => None,
            };
            if let Some(list) = list.filter(|_| !self.uncounted.contains(uid)) {
                if capacity == 0 {
                    continue;
                }
                capacity -= 1;
                list.get_or_insert_default().push(uid.to_owned());
            }
            remove_finalizers.push(Arc::clone(pod));
            if remove_finalizers.len() == MAX_UNCOUNTED_PODS {
                break;
            }
        }
        self.plan.remove_finalizers = remove_finalizers;
        self.plan.status.uncounted_terminated_pods = Some(uncounted);
    }

    /// Writes the active, terminating and ready counts and the indexes to the status.
    fn update_counts(&mut self) {
        let terminating = saturating_i32(self.owned.iter().filter(|pod| pods::is_terminating(pod)).count());
        let ready = saturating_i32(self.active.iter().filter(|pod| pods::is_ready(pod)).count());
        let nonzero = |count: i32| Some(count).filter(|count| *count > 0);
        let status = &mut self.plan.status;
        status.active = nonzero(saturating_i32(self.active.len()));
        status.terminating = Some(terminating);
        status.ready = Some(ready);
        if let Some(completed) = &self.completed {
            status.succeeded = nonzero(completed.count());
            status.completed_indexes = Some(completed.to_string()).filter(|text| !text.is_empty());
            status.failed_indexes = self.failed.as_ref().map(ToString::to_string);
        }
    }

    /// Sets SuccessCriteriaMet or FailureTarget, and then Complete or Failed once all pods have terminated and been counted.
    fn apply_outcome(&mut self, outcome: &Outcome) {
        let (interim, terminal) = if outcome.succeeds { ("SuccessCriteriaMet", "Complete") } else { ("FailureTarget", "Failed") };
        set_condition(&mut self.plan.status, interim, "True", &outcome.reason, &outcome.message, self.now);
        if !(self.active.is_empty() && self.plan.remove_finalizers.is_empty() && self.plan.status.terminating == Some(0)) {
            return;
        }
        set_condition(&mut self.plan.status, terminal, "True", &outcome.reason, &outcome.message, self.now);
        // A suspended Job has no start time, but a pod that was already terminating can still finish it.
        self.plan.status.start_time = self.plan.status.start_time.take().or(Some(Time(self.now)));
        if !outcome.succeeds {
            return self.plan.events.push((EventKind::Warning, outcome.reason.clone(), outcome.message.clone()));
        }
        // The start time may come from another leader, whose clock may be ahead.
        self.plan.status.completion_time = self.plan.status.start_time.clone().max(Some(Time(self.now)));
        if self.spec.completions.is_some_and(|completions| self.plan.status.succeeded.unwrap_or(0) > completions) {
            let text = "Too many succeeded pods running after completion count reached";
            self.plan.events.push((EventKind::Warning, "TooManySucceededPods".to_owned(), text.to_owned()));
        }
        self.plan.events.push((EventKind::Normal, "Completed".to_owned(), "Job completed".to_owned()));
    }
}

/// Ranks active pods for scale-down. The lowest is deleted first.
fn scale_down_rank(pod: &Pod) -> impl Ord + use<> {
    let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let phase = (pods::phase(pod) != "Pending", pods::phase(pod) == "Running");
    let age = (Reverse(pods::ready_since(pod)), Reverse(pods::restarts(pod)), Reverse(created));
    (pods::node(pod).is_some(), phase, pods::is_ready(pod), age)
}

#[cfg(test)]
mod tests;
