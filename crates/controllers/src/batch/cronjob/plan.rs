//! Decides a CronJob's status, which Job is due, and which finished Jobs exceed the history limits.

use std::sync::Arc;

use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::{Resource, ResourceExt};
use tricorn_client::EventKind;
use tricorn_schema::cron::{self, Schedule};

use crate::framework::owners;

const SCHEDULED_TIMESTAMP: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More missed starts than this cause a warning event, as upstream.
const MANY_MISSED_STARTS: usize = 100;

/// An event about the CronJob: its kind, reason and message.
pub(super) type Event = (EventKind, &'static str, String);

/// "Complete" or "Failed", once the Job has finished.
fn outcome(job: &Job) -> Option<&str> {
    let conditions = job.status.as_ref()?.conditions.iter().flatten().filter(|condition| condition.status == "True");
    conditions.map(|condition| condition.type_.as_str()).find(|kind| matches!(*kind, "Complete" | "Failed"))
}

/// The name is a function of the scheduled time, so the API server refuses a second Job for that time.
fn job_name(cronjob: &CronJob, time: Timestamp) -> String {
    format!("{}-{}", cronjob.name_any(), time.as_second() / 60)
}

/// The time for which the controller created this Job; `None` for a Job that was created by hand.
fn scheduled_time(cronjob: &CronJob, job: &Job) -> Option<Timestamp> {
    job.annotations().get(SCHEDULED_TIMESTAMP)?.parse().ok().filter(|time| job.name_any() == job_name(cronjob, *time))
}

/// Records in `status` that `job` was started for `time`.
pub(super) fn record_start(status: &mut CronJobStatus, job: &Job, time: Timestamp) {
    status.last_schedule_time = Some(Time(time));
    if outcome(job).is_none() && !status.active.iter().flatten().any(|active| active.uid == job.metadata.uid) {
        status.active.get_or_insert_default().push(job.object_ref(&()));
    }
}

/// The status that follows from the CronJob's Jobs. `jobs` must hold every Job of `status.active` that still exists.
pub(super) fn status(cronjob: &CronJob, jobs: &[Arc<Job>], events: &mut Vec<Event>) -> CronJobStatus {
    let mut status = cronjob.status.clone().unwrap_or_default();
    let recorded = status.last_schedule_time.as_ref().map(|time| time.0);
    let mut active = status.active.take().unwrap_or_default();
    active.retain(|reference| {
        let name = reference.name.as_deref().unwrap_or_default();
        let (reason, message) = match jobs.iter().find(|job| job.metadata.uid == reference.uid).map(|job| outcome(job)) {
            Some(None) => return true,
            Some(Some(outcome)) => ("SawCompletedJob", format!("Saw completed job: {name}, condition: {outcome}")),
            None => ("MissingJob", format!("Active job went missing: {name}")),
        };
        events.push((EventKind::Normal, reason, message));
        false
    });
    status.active = Some(active).filter(|active| !active.is_empty());
    let mut by_time: Vec<_> = jobs.iter().map(|job| (scheduled_time(cronjob, job), job)).collect();
    by_time.sort_by_key(|(time, _)| *time);
    for (time, job) in by_time {
        match time {
            // It was created, but the status was not written: there was a conflict, or the leader changed.
            Some(time) if Some(time) > recorded => record_start(&mut status, job, time),
            None if outcome(job).is_none() => {
                let message = format!("Saw a job that the controller did not create or forgot: {}", job.name_any());
                events.push((EventKind::Warning, "UnexpectedJob", message));
            }
            _ => {}
        }
        if outcome(job) == Some("Complete") {
            status.last_successful_time = status.last_successful_time.max(job.status.as_ref().and_then(|job| job.completion_time.clone()));
        }
    }
    status
}

/// The result of evaluating the schedule.
#[derive(Debug, Default)]
pub(super) struct Due {
    /// The Job to create now, and the time that it is for.
    pub(super) start: Option<(Job, Timestamp)>,
    /// When the schedule is next due.
    pub(super) next: Option<Timestamp>,
}

// k8s-openapi has an older release of jiff than the schedules use. Every scheduled time is a whole second.
fn from_api(time: Timestamp) -> jiff::Timestamp {
    jiff::Timestamp::from_second(time.as_second()).unwrap_or(jiff::Timestamp::MAX)
}

fn to_api(time: jiff::Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(Timestamp::MAX)
}

/// Decides whether a Job is due. Of several missed times only the latest is run, and none before `rescheduled`, the time at which
/// the schedule was edited.
pub(super) fn due(
    cronjob: &CronJob,
    status: &CronJobStatus,
    rescheduled: Option<Timestamp>,
    now: Timestamp,
    events: &mut Vec<Event>,
) -> Due {
    let spec = &cronjob.spec;
    if spec.suspend == Some(true) || cronjob.metadata.deletion_timestamp.is_some() {
        return Due::default();
    }
    let mut warn = |reason, message| events.push((EventKind::Warning, reason, message));
    let zone = spec.time_zone.as_deref().map_or(Ok(TimeZone::UTC), cron::time_zone);
    let Ok(zone) = zone.map_err(|error| warn("UnknownTimeZone", format!("invalid timeZone: {error}"))) else { return Due::default() };
    let unparseable = |error| warn("UnparseableSchedule", format!("unparseable schedule: {:?} : {error}", spec.schedule));
    let Ok(schedule) = spec.schedule.parse::<Schedule>().map_err(unparseable) else { return Due::default() };

    let origin = status.last_schedule_time.as_ref().or(cronjob.metadata.creation_timestamp.as_ref()).map_or(now, |time| time.0);
    let (origin, now) = (from_api(origin), from_api(now));
    let next = schedule.next(origin, now.max(origin), &zone).map(to_api);
    if next.is_none() {
        warn("InvalidSchedule", format!("invalid schedule: {} : no date ever matches it", spec.schedule));
    }
    let wait = Due { start: None, next };
    let Some(time) = schedule.latest(origin, now, &zone).filter(|time| Some(to_api(*time)) > rescheduled) else { return wait };
    if spec.starting_deadline_seconds.is_some_and(|deadline| now.as_second() - time.as_second() > deadline) {
        warn("MissSchedule", format!("Missed scheduled time to start a job: {}", time.strftime("%a, %d %b %Y %T +0000")));
        return wait;
    }
    if spec.concurrency_policy.as_deref() == Some("Forbid") && status.active.is_some() {
        let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
        events.push((EventKind::Normal, "JobAlreadyActive", message.to_owned()));
        return wait;
    }
    let mut missed =
        std::iter::successors(Some(origin), |after| schedule.next(origin, *after, &zone).filter(|missed| *missed <= time)).skip(1);
    if spec.starting_deadline_seconds.is_none() && missed.nth(MANY_MISSED_STARTS).is_some() {
        warn(
            "TooManyMissedTimes",
            "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew".to_owned(),
        );
    }
    Due { start: Some((new_job(cronjob, time, &zone), to_api(time))), next }
}

fn new_job(cronjob: &CronJob, time: jiff::Timestamp, zone: &TimeZone) -> Job {
    let template = &cronjob.spec.job_template;
    let ObjectMeta { labels, mut annotations, .. } = template.metadata.clone().unwrap_or_default();
    let offset = zone.to_offset(time);
    let text = if offset.is_zero() { time.to_string() } else { time.display_with_offset(offset).to_string() };
    annotations.get_or_insert_default().insert(SCHEDULED_TIMESTAMP.to_owned(), text);
    let metadata = ObjectMeta {
        name: Some(job_name(cronjob, to_api(time))),
        namespace: cronjob.namespace(),
        labels,
        annotations,
        owner_references: Some(vec![owners::controller_reference(cronjob)]),
        ..ObjectMeta::default()
    };
    Job { metadata, spec: template.spec.clone(), status: None }
}

/// The finished Jobs that exceed the history limits. The most recently started ones stay.
pub(super) fn expired<'a>(cronjob: &CronJob, jobs: &'a [Arc<Job>]) -> Vec<&'a Job> {
    let limits = [("Complete", cronjob.spec.successful_jobs_history_limit), ("Failed", cronjob.spec.failed_jobs_history_limit)];
    let oldest = |(kind, limit): (&str, Option<i32>)| {
        let mut finished: Vec<&Job> =
            jobs.iter().map(Arc::as_ref).filter(|job| outcome(job) == Some(kind) && job.metadata.deletion_timestamp.is_none()).collect();
        finished.sort_by_key(|job| {
            (job.status.as_ref().and_then(|status| status.start_time.clone()).or(job.creation_timestamp()), job.name_any())
        });
        let keep = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
        finished.truncate(finished.len().saturating_sub(keep));
        finished
    };
    limits.into_iter().flat_map(oldest).collect()
}
