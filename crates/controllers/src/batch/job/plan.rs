//! What a Job does next. A pod that has ended is first noted in the status, then loses its finalizer, then counts: so
//! each is counted once, whatever is lost in between.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tricorn_client::EventKind;

use super::backoff::{self, Streak};
use super::indexes::Indexes;
use super::policy::{self, Verdict};
use crate::framework::pods;

/// Finalizer of pods that are not counted yet.
pub(super) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Annotation and label: the index of a pod of an Indexed Job.
pub(super) const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Annotation: how many pods of the index have failed before this one.
pub(super) const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// Annotation: how many more have, of which the Job's policy says that they count for nothing.
pub(super) const IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// Most pods made or removed in one round.
const BURST_PODS: usize = 500;
/// Most pods noted as ended in one status, and let go in one round.
const NOTED_PODS: usize = 500;
/// How often to look whether pods that are not seen yet are still expected, in seconds.
const UNSEEN_SECONDS: i64 = 60;

/// What to do: first store the status, then let go, then delete and make.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) status: JobStatus,
    /// Pods whose finalizer goes as soon as the status is stored.
    pub(super) release: Vec<Arc<Pod>>,
    pub(super) delete: Vec<Arc<Pod>>,
    pub(super) create: Vec<Start>,
    pub(super) look_again: Option<Duration>,
    /// Kind, reason and message.
    pub(super) events: Vec<(EventKind, String, String)>,
}

/// A pod to make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Start {
    /// Of an Indexed Job only.
    pub(super) index: Option<i32>,
    /// Failures before it, and ignored ones; only where the Job limits them index by index.
    pub(super) failures: Option<(i32, i32)>,
}

/// How a Job ends.
struct End {
    succeeds: bool,
    reason: String,
    message: String,
}

impl End {
    fn new(succeeds: bool, reason: &str, message: impl Into<String>) -> Self {
        Self { succeeds, reason: reason.to_owned(), message: message.into() }
    }

    fn failure(reason: &str, message: impl Into<String>) -> Self {
        Self::new(false, reason, message)
    }
}

/// Whether a Job has ended, and when.
pub(super) fn finished(job: &Job) -> Option<Option<Timestamp>> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let end =
        conditions.iter().find(|condition| matches!(condition.type_.as_str(), "Complete" | "Failed") && condition.status == "True")?;
    Some(end.last_transition_time.as_ref().map(|time| time.0))
}

/// Whether a pod has the finalizer still.
pub(super) fn tracked(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

/// A number out of an annotation; 0 where there is none.
fn annotated(pod: &Pod, key: &str) -> i32 {
    let number = pod.metadata.annotations.as_ref().and_then(|all| all.get(key)?.parse::<i32>().ok());
    number.unwrap_or(0).max(0)
}

fn number(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

fn condition<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    status.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// Sets a condition, and tells whether that changed anything. One that was never there does not become false.
fn set_condition(status: &mut JobStatus, kind: &str, value: &str, reason: &str, message: &str, now: Timestamp) -> bool {
    let says_so = |known: &JobCondition| {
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
        Some(known) if says_so(known) => return false,
        Some(known) => *known = new,
        None if value == "False" => return false,
        None => status.conditions.get_or_insert_default().push(new),
    }
    true
}

/// What to do about a Job that has `owned` pods. `streak` is what this has left behind in earlier rounds; `settled` is whether all
/// pods made or removed before have been seen.
pub(super) fn plan(job: &Job, owned: &[Arc<Pod>], streak: &mut Streak, settled: bool, now: Timestamp) -> Plan {
    let Some(spec) = job.spec.as_ref().filter(|_| finished(job).is_none()) else {
        // What has ended stays as it is, and waits for no pod.
        let release = owned.iter().filter(|pod| tracked(pod)).cloned().collect();
        return Plan { status: job.status.clone().unwrap_or_default(), release, ..Plan::default() };
    };
    let mut planner = Planner::new(job, spec, owned, now);
    // Pods that the Job itself removes have lost their finalizer before, and are no failures.
    let is_failure = |pod: &&Arc<Pod>| planner.has_failed(pod) && (tracked(pod) || !pods::is_deleting(pod));
    let succeeded = owned.iter().filter(|pod| pods::phase(pod) == "Succeeded");
    streak.extend(succeeded.map(Arc::as_ref), owned.iter().filter(is_failure).map(Arc::as_ref));
    planner.count();
    if spec.completion_mode.as_deref() == Some("Indexed") {
        planner.survey();
    }
    let end = planner.decide(streak, settled);
    planner.note(end.as_ref());
    planner.measure();
    if let Some(end) = end {
        planner.end(&end);
    }
    planner.plan
}

struct Planner<'a> {
    job: &'a Job,
    spec: &'a JobSpec,
    owned: &'a [Arc<Pod>],
    now: Timestamp,
    active: Vec<Arc<Pod>>,
    /// The uids that the stored status has noted.
    noted: BTreeSet<&'a str>,
    /// Indexes that have succeeded; none for a Job without indexes.
    completed: Option<Indexes>,
    /// Indexes that are not tried again; none where failures are not limited index by index.
    failed: Option<Indexes>,
    /// The last failed pod of each index that is to be tried again. It is kept until the next one is there, which is told of
    /// the failures before it.
    last_failed: BTreeMap<i32, Arc<Pod>>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn new(job: &'a Job, spec: &'a JobSpec, owned: &'a [Arc<Pod>], now: Timestamp) -> Self {
        let noted = job.status.as_ref().and_then(|status| status.uncounted_terminated_pods.as_ref());
        let noted = noted.into_iter().flat_map(|noted| noted.succeeded.iter().chain(&noted.failed).flatten());
        Self {
            job,
            spec,
            owned,
            now,
            active: owned.iter().filter(|pod| pods::is_active(pod)).cloned().collect(),
            noted: noted.map(String::as_str).collect(),
            completed: None,
            failed: None,
            last_failed: BTreeMap::new(),
            plan: Plan { status: job.status.clone().unwrap_or_default(), ..Plan::default() },
        }
    }

    /// The pods that are not counted yet.
    fn uncounted(&self) -> impl Iterator<Item = &'a Arc<Pod>> + use<'a> {
        self.owned.iter().filter(|pod| tracked(pod))
    }

    fn is_deleting(&self) -> bool {
        self.job.metadata.deletion_timestamp.is_some()
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// Whether a pod on its way out keeps its place until it has ended.
    fn replaces_failed_only(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
    }

    fn has_failed(&self, pod: &Pod) -> bool {
        pods::phase(pod) == "Failed" || pods::is_terminating(pod) && !self.replaces_failed_only()
    }

    fn verdict(&self, pod: &Pod) -> Verdict {
        policy::judge(self.spec.pod_failure_policy.as_ref(), pod)
    }

    /// The index of a pod, if the Job has such an index.
    fn index_of(&self, pod: &Pod) -> Option<i32> {
        let index: i32 = pod.metadata.annotations.as_ref()?.get(INDEX)?.parse().ok()?;
        (0..self.spec.completions.unwrap_or(0)).contains(&index).then_some(index)
    }

    /// Whether the failure of a pod counts towards the limits.
    fn is_counted(&self, pod: &Pod) -> bool {
        (self.completed.is_none() || self.index_of(pod).is_some()) && self.verdict(pod) != Verdict::Ignore
    }

    /// Pods that were noted and have lost their finalizer, or are gone altogether, count now.
    fn count(&mut self) {
        let held: BTreeSet<&str> = self.uncounted().map(|pod| pods::uid(pod)).collect();
        let status = &mut self.plan.status;
        let mut noted = status.uncounted_terminated_pods.take().unwrap_or_default();
        for (uids, count) in [(&mut noted.succeeded, &mut status.succeeded), (&mut noted.failed, &mut status.failed)] {
            let before = uids.as_ref().map_or(0, Vec::len);
            let left: Vec<String> = uids.take().into_iter().flatten().filter(|uid| held.contains(uid.as_str())).collect();
            if left.len() < before {
                *count = Some(count.unwrap_or(0) + number(before - left.len()));
            }
            *uids = Some(left).filter(|left| !left.is_empty());
        }
        status.uncounted_terminated_pods = Some(noted);
    }

    /// Finds out how the indexes stand.
    fn survey(&mut self) {
        let completions = self.spec.completions.unwrap_or(0);
        let stored = |text: &Option<String>| Indexes::parse(text.as_deref().unwrap_or_default(), completions);
        let mut failed = stored(&self.plan.status.failed_indexes);
        let uncounted: Vec<(i32, &Arc<Pod>)> = self.uncounted().filter_map(|pod| Some((self.index_of(pod)?, pod))).collect();
        let succeeded = uncounted.iter().filter(|(index, pod)| pods::phase(pod) == "Succeeded" && !failed.contains(*index));
        let completed = stored(&self.plan.status.completed_indexes).with(succeeded.map(|(index, _)| *index));
        if let Some(limit) = self.spec.backoff_limit_per_index {
            let is_last = |pod: &Pod| match self.verdict(pod) {
                Verdict::Ignore => false,
                Verdict::FailIndex => true,
                Verdict::Count | Verdict::FailJob(_) => annotated(pod, FAILURES) >= limit,
            };
            let lost = uncounted.iter().filter(|(index, pod)| !completed.contains(*index) && self.has_failed(pod) && is_last(pod));
            failed = failed.with(lost.map(|(index, _)| *index));
            let settled = completed.union(&failed).with(self.active.iter().filter_map(|pod| self.index_of(pod)));
            let rank = |pod: &Pod| (annotated(pod, FAILURES).saturating_add(annotated(pod, IGNORED)), backoff::finish_time(pod));
            let mut last_failed: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
            for (index, pod) in uncounted.iter().filter(|(index, pod)| !settled.contains(*index) && self.has_failed(pod)) {
                if last_failed.get(index).is_none_or(|other| rank(other) <= rank(pod)) {
                    last_failed.insert(*index, Arc::clone(pod));
                }
            }
            self.last_failed = last_failed;
            self.failed = Some(failed);
        }
        self.completed = Some(completed);
    }

    /// How many pods there are that are counted, noted, or neither but `ended`.
    fn total(&self, counted: Option<i32>, noted: Option<&Vec<String>>, ended: impl Fn(&Pod) -> bool) -> i32 {
        let new = self.uncounted().filter(|pod| !self.noted.contains(pods::uid(pod)) && ended(pod)).count();
        counted.unwrap_or(0).saturating_add(number(new + noted.map_or(0, Vec::len)))
    }

    fn successes(&self) -> i32 {
        let status = &self.plan.status;
        let noted = status.uncounted_terminated_pods.as_ref().and_then(|noted| noted.succeeded.as_ref());
        let all = || self.total(status.succeeded, noted, |pod| pods::phase(pod) == "Succeeded");
        self.completed.as_ref().map_or_else(all, Indexes::count)
    }

    fn failures(&self) -> i32 {
        let status = &self.plan.status;
        let noted = status.uncounted_terminated_pods.as_ref().and_then(|noted| noted.failed.as_ref());
        self.total(status.failed, noted, |pod| self.has_failed(pod) && self.is_counted(pod))
    }

    /// Starts, suspends or goes on with the Job, or says how it ends.
    fn decide(&mut self, streak: &Streak, settled: bool) -> Option<End> {
        if self.plan.status.start_time.is_none() && !self.is_suspended() {
            self.plan.status.start_time = Some(Time(self.now));
        }
        if let Some(deadline) = self.deadline().filter(|deadline| *deadline > self.now) {
            self.look_again(deadline);
        }
        if !settled {
            // Without the pods that are not seen yet nothing is certain.
            let later = self.now.checked_add(SignedDuration::from_secs(UNSEEN_SECONDS)).unwrap_or(Timestamp::MAX);
            self.look_again(later);
            return None;
        }
        // What an earlier round has found holds, whatever has happened since.
        if let Some(end) = self.known_end().or_else(|| self.failure()).or_else(|| self.success()) {
            self.plan.delete = self.active.iter().take(BURST_PODS).cloned().collect();
            return Some(end);
        }
        if !self.is_deleting() {
            self.scale(streak);
        }
        let enough = match self.spec.completions {
            Some(completions) => self.successes() >= completions,
            None => self.successes() > 0,
        };
        if enough && self.plan.create.is_empty() && self.plan.delete.len() == self.active.len() {
            return Some(End::new(true, "CompletionsReached", "Reached expected number of succeeded pods"));
        }
        if !self.is_deleting() {
            self.suspend_or_resume();
        }
        None
    }

    fn known_end(&self) -> Option<End> {
        [("SuccessCriteriaMet", true), ("FailureTarget", false)].into_iter().find_map(|(kind, succeeds)| {
            let known = condition(&self.plan.status, kind).filter(|known| known.status == "True")?;
            Some(End::new(succeeds, known.reason.as_deref().unwrap_or_default(), known.message.clone().unwrap_or_default()))
        })
    }

    /// Why the Job has failed, if it has.
    fn failure(&self) -> Option<End> {
        let spec = self.spec;
        let why = self.owned.iter().filter(|pod| self.has_failed(pod)).find_map(|pod| match self.verdict(pod) {
            Verdict::FailJob(why) => Some(why),
            _ => None,
        });
        if let Some(why) = why {
            return Some(End::failure("PodFailurePolicy", why));
        }
        let limit = spec.backoff_limit.unwrap_or(6);
        let in_place = spec.template.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref()) == Some("OnFailure");
        if self.failures() > limit || in_place && self.restarts() >= limit.max(1) {
            return Some(End::failure("BackoffLimitExceeded", "Job has reached the specified backoff limit"));
        }
        if self.deadline().is_some_and(|deadline| deadline <= self.now) {
            return Some(End::failure("DeadlineExceeded", "Job was active longer than specified deadline"));
        }
        let failed = self.failed.as_ref()?.count();
        if spec.max_failed_indexes.is_some_and(|most| failed > most) {
            let why = "Job has exceeded the specified maximal number of failed indexes";
            return Some(End::failure("MaxFailedIndexesExceeded", why));
        }
        let all_tried = failed > 0 && failed.saturating_add(self.successes()) >= spec.completions.unwrap_or(0);
        all_tried.then(|| End::failure("FailedIndexes", "Job has failed indexes"))
    }

    /// Whether the Job's own rules say that enough indexes have succeeded.
    fn success(&self) -> Option<End> {
        let rule = policy::enough(self.spec.success_policy.as_ref(), self.completed.as_ref()?, self.spec.completions.unwrap_or(0))?;
        Some(End::new(true, "SuccessPolicy", format!("Matched rules at index {rule}")))
    }

    /// How often containers of pods that go on have been started again.
    fn restarts(&self) -> i32 {
        let running = self.owned.iter().filter(|pod| !pods::is_terminal(pod)).filter_map(|pod| pod.status.as_ref());
        let containers = running.flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses).flatten());
        containers.map(|container| container.restart_count).sum()
    }

    /// When the Job has taken too long; a suspended one takes no time.
    fn deadline(&self) -> Option<Timestamp> {
        let start = self.plan.status.start_time.as_ref().filter(|_| !self.is_suspended())?;
        let seconds = SignedDuration::from_secs(self.spec.active_deadline_seconds?);
        Some(start.0.checked_add(seconds).unwrap_or(Timestamp::MAX))
    }

    fn look_again(&mut self, at: Timestamp) {
        let left = Duration::try_from(at.duration_since(self.now)).unwrap_or_default().max(Duration::from_millis(100));
        self.plan.look_again = Some(self.plan.look_again.map_or(left, |other| other.min(left)));
    }

    fn suspend_or_resume(&mut self) {
        let (value, reason, event, message) = if self.is_suspended() {
            ("True", "JobSuspended", "Suspended", "Job suspended")
        } else {
            ("False", "JobResumed", "Resumed", "Job resumed")
        };
        if set_condition(&mut self.plan.status, "Suspended", value, reason, message, self.now) {
            // The time that the Job may take begins anew.
            self.plan.status.start_time = (!self.is_suspended()).then_some(Time(self.now));
            self.plan.events.push((EventKind::Normal, event.to_owned(), message.to_owned()));
        }
    }

    /// Makes or removes pods so that as many run as should.
    fn scale(&mut self, streak: &Streak) {
        let (active, parallelism) = (self.active.len(), self.spec.parallelism.unwrap_or(1));
        let wanted = match self.spec.completions {
            _ if self.is_suspended() => 0,
            Some(completions) => usize::try_from(parallelism.min(completions - self.successes())).unwrap_or(0),
            None if self.successes() > 0 => active,
            None => usize::try_from(parallelism).unwrap_or(0),
        };
        self.plan.delete = self.surplus(wanted);
        // One round makes pods or removes some, never both.
        if !self.plan.delete.is_empty() {
            return;
        }
        let leaving = if self.replaces_failed_only() { self.owned.iter().filter(|pod| pods::is_terminating(pod)).count() } else { 0 };
        let missing = wanted.saturating_sub(active + leaving).min(BURST_PODS);
        if missing == 0 {
            return;
        }
        if self.failed.is_none()
            && let Some(at) = streak.until().filter(|at| *at > self.now)
        {
            return self.look_again(at);
        }
        match &self.completed {
            Some(completed) => {
                let free = self.free_indexes(completed, missing);
                free.into_iter().for_each(|index| self.start(index));
            }
            None => self.plan.create = vec![Start::default(); missing],
        }
    }

    /// The active pods that are too many: those without an index of their own, then those that are the least loss.
    fn surplus(&self, wanted: usize) -> Vec<Arc<Pod>> {
        let mut ranked = self.active.clone();
        ranked.sort_by_key(|pod| Reverse(loss(pod)));
        let mut taken = BTreeSet::new();
        let is_alone = |pod: &Arc<Pod>| self.completed.is_none() || self.index_of(pod).is_some_and(|index| taken.insert(index));
        let (needed, mut surplus): (Vec<_>, Vec<_>) = ranked.into_iter().partition(is_alone);
        surplus.extend(needed.into_iter().skip(wanted));
        surplus.truncate(BURST_PODS);
        surplus
    }

    fn free_indexes(&self, completed: &Indexes, missing: usize) -> Vec<i32> {
        let has_place = |pod: &Pod| pods::is_active(pod) || pods::is_terminating(pod) && self.replaces_failed_only();
        let mut taken = completed.with(self.owned.iter().filter(|pod| has_place(pod)).filter_map(|pod| self.index_of(pod)));
        if let Some(failed) = &self.failed {
            taken = taken.union(failed);
        }
        taken.free(self.spec.completions.unwrap_or(0), missing)
    }

    /// Makes the pod of an index, unless the one before it has failed only just now.
    fn start(&mut self, index: i32) {
        let mut failures = self.failed.as_ref().map(|_| (0, 0));
        if let Some(before) = self.last_failed.get(&index) {
            let (counted, ignored) = (annotated(before, FAILURES), annotated(before, IGNORED));
            let earlier = usize::try_from(counted.saturating_add(ignored)).unwrap_or(0);
            let at = backoff::until(earlier + 1, backoff::finish_time(before));
            if at > self.now {
                return self.look_again(at);
            }
            let is_ignored = self.verdict(before) == Verdict::Ignore;
            failures = Some(if is_ignored { (counted, ignored.saturating_add(1)) } else { (counted.saturating_add(1), ignored) });
        }
        self.plan.create.push(Start { index: Some(index), failures });
    }

    /// Notes the pods that have ended since, and lets go of all that are not waited for any more.
    fn note(&mut self, end: Option<&End>) {
        let mut noted = self.plan.status.uncounted_terminated_pods.take().unwrap_or_default();
        let mut room = NOTED_PODS.saturating_sub(noted.succeeded.iter().chain(&noted.failed).flatten().count());
        let to_delete: BTreeSet<&str> = self.plan.delete.iter().map(|pod| pods::uid(pod)).collect();
        // They come first: a pod that is deleted before it is let go would count as failed.
        let (first, others): (Vec<_>, Vec<_>) = self.uncounted().partition(|pod| to_delete.contains(pods::uid(pod)));
        let all_go = end.is_some() || self.is_deleting();
        // What still runs when the Job fails has failed with it.
        let all_fail = end.is_some_and(|end| !end.succeeds);
        let mut release = Vec::new();
        for pod in first.into_iter().chain(others) {
            let uid = pods::uid(pod);
            let succeeded = pods::phase(pod) == "Succeeded";
            let failed = !succeeded && (all_fail || self.has_failed(pod));
            let is_kept = self.index_of(pod).and_then(|index| self.last_failed.get(&index)).is_some_and(|kept| pods::uid(kept) == uid);
            if !(all_go || succeeded || failed && !is_kept || to_delete.contains(uid)) {
                continue;
            }
            let list = match (succeeded, failed) {
                // Its index is in the status already.
                (true, _) if self.completed.is_some() => None,
                (true, _) => Some(&mut noted.succeeded),
                (_, true) if self.is_counted(pod) => Some(&mut noted.failed),
                _ => None,
            };
            if let Some(list) = list.filter(|_| !self.noted.contains(uid)) {
                if room == 0 {
                    continue;
                }
                room -= 1;
                list.get_or_insert_default().push(uid.to_owned());
            }
            release.push(Arc::clone(pod));
            if release.len() == NOTED_PODS {
                break;
            }
        }
        self.plan.release = release;
        self.plan.status.uncounted_terminated_pods = Some(noted);
    }

    fn measure(&mut self) {
        let terminating = number(self.owned.iter().filter(|pod| pods::is_terminating(pod)).count());
        let ready = number(self.active.iter().filter(|pod| pods::is_ready(pod)).count());
        let some = |count: i32| Some(count).filter(|count| *count > 0);
        let status = &mut self.plan.status;
        status.active = some(number(self.active.len()));
        status.terminating = Some(terminating);
        status.ready = Some(ready);
        if let Some(completed) = &self.completed {
            status.succeeded = some(completed.count());
            status.completed_indexes = Some(completed.to_string()).filter(|text| !text.is_empty());
            status.failed_indexes = self.failed.as_ref().map(ToString::to_string);
        }
    }

    /// Says how the Job ends, and that it has ended once none of its pods is left to be counted or to stop.
    fn end(&mut self, end: &End) {
        let (first, last) = if end.succeeds { ("SuccessCriteriaMet", "Complete") } else { ("FailureTarget", "Failed") };
        set_condition(&mut self.plan.status, first, "True", &end.reason, &end.message, self.now);
        if !(self.active.is_empty() && self.plan.release.is_empty() && self.plan.status.terminating == Some(0)) {
            return;
        }
        set_condition(&mut self.plan.status, last, "True", &end.reason, &end.message, self.now);
        // A suspended Job has none, and may still end by a pod that was on its way out before.
        self.plan.status.start_time = self.plan.status.start_time.take().or(Some(Time(self.now)));
        if !end.succeeds {
            return self.plan.events.push((EventKind::Warning, end.reason.clone(), end.message.clone()));
        }
        // It may have begun by the clock of another leader.
        self.plan.status.completion_time = self.plan.status.start_time.clone().max(Some(Time(self.now)));
        if self.spec.completions.is_some_and(|completions| self.plan.status.succeeded.unwrap_or(0) > completions) {
            let text = "Too many succeeded pods running after completion count reached";
            self.plan.events.push((EventKind::Warning, "TooManySucceededPods".to_owned(), text.to_owned()));
        }
        self.plan.events.push((EventKind::Normal, "Completed".to_owned(), "Job completed".to_owned()));
    }
}

/// What is lost with an active pod: the less, the sooner it may go.
fn loss(pod: &Pod) -> impl Ord + use<> {
    let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let phase = (pods::phase(pod) != "Pending", pods::phase(pod) == "Running");
    let age = (Reverse(pods::ready_since(pod)), Reverse(pods::restarts(pod)), Reverse(created));
    (pods::node(pod).is_some(), phase, pods::is_ready(pod), age)
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
