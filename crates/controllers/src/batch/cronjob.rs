//! The CronJob controller: creates one Job for each scheduled time.
//!
//! Three things keep a time from getting two Jobs, also across a change of leader. A Job's name follows from its time. A Job is created only
//! after a fresh read has confirmed `status.lastScheduleTime`. And a finished Job is deleted only after the status records it.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::PropagationPolicy;
use parking_lot::Mutex;
use tricorn_client::{Clock, Deletion, EventKind, Informer, Key, Next, Objects, Recorder, RequestError};

use crate::framework::{Builder, Context, ControllerError, owners};

/// Timers do not follow the wall clock when it is stepped or the host is suspended, so a long wait is taken in parts.
const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(300);

/// The UID, schedule and time zone of a CronJob.
type Timing = (Option<String>, String, Option<String>);

struct Controller {
    cronjobs: Informer<CronJob>,
    jobs: Informer<Job>,
    /// Each CronJob's timing as last seen, and when it was seen to change.
    timings: Mutex<HashMap<Key, (Timing, Option<Timestamp>)>>,
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "cronjob").workers(5);
    let this = Arc::new(Controller {
        cronjobs: builder.watches(),
        jobs: builder.owns("CronJob"),
        timings: Mutex::default(),
        objects: context.objects(),
        recorder: context.recorder.clone(),
        clock: context.clock.clone(),
    });
    builder.reconcile(this, Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(cronjob) = self.cronjobs.get(&key) else {
            self.timings.lock().remove(&key);
            return Ok(Next::Done);
        };
        let jobs = self.jobs_of(&cronjob).await?;
        let (now, mut events) = (self.clock.now(), Vec::new());
        let mut status = plan::status(&cronjob, &jobs, &mut events);
        let due = plan::due(&cronjob, &status, self.rescheduled(&cronjob, now), now, &mut events);
        let mut started = Ok(());
        if let Some((job, time)) = &due.start {
            let current = self.objects.get::<CronJob>(key.namespace(), &key.name).await?;
            if current.is_none_or(|current| current.resource_version() != cronjob.resource_version()) {
                // The newer version queues the CronJob again when it reaches the cache.
                return Ok(Next::Done);
            }
            started = self.start(&cronjob, job, *time, &mut status).await;
        }
        // Also if no Job could be created: a quota may admit one only once the history is trimmed.
        if status != cronjob.status.clone().unwrap_or_default() {
            self.objects.update_status(&CronJob { status: Some(status), ..CronJob::clone(&cronjob) }).await?;
        }
        events.into_iter().for_each(|(kind, reason, message)| self.recorder.event(&*cronjob, kind, reason, message));
        for job in plan::expired(&cronjob, &jobs) {
            self.delete(&cronjob, &job.name_any(), job.uid()).await?;
        }
        started?;
        Ok(due.next.map_or(Next::Done, |next| Next::After(self.clock.until(next).min(MAX_REQUEUE_DELAY))))
    }

    /// The CronJob's Jobs, including active ones that the cache has not seen yet.
    async fn jobs_of(&self, cronjob: &CronJob) -> Result<Vec<Arc<Job>>, RequestError> {
        let mut jobs = self.jobs.controlled_by(&cronjob.uid().unwrap_or_default());
        jobs.retain(|job| job.metadata.namespace == cronjob.metadata.namespace);
        for active in cronjob.status.iter().flat_map(|status| status.active.iter().flatten()) {
            if let Some(name) = active.name.as_deref().filter(|name| !name.is_empty())
                && !jobs.iter().any(|job| job.metadata.uid == active.uid)
            {
                let job = self.objects.get::<Job>(cronjob.metadata.namespace.as_deref(), name).await?;
                jobs.extend(job.filter(|job| job.metadata.uid == active.uid && is_owner(cronjob, job)).map(Arc::new));
            }
        }
        Ok(jobs)
    }

    /// When the CronJob's schedule or time zone was last seen to change. Times that an edit puts in the past are not missed starts.
    fn rescheduled(&self, cronjob: &CronJob, now: Timestamp) -> Option<Timestamp> {
        let timing = (cronjob.uid(), cronjob.spec.schedule.clone(), cronjob.spec.time_zone.clone());
        let mut timings = self.timings.lock();
        let (known, changed) = timings.entry(Key::of(cronjob)).or_insert_with(|| (timing.clone(), None));
        if *known != timing {
            *changed = (known.0 == timing.0).then_some(now);
            *known = timing;
        }
        *changed
    }

    /// Creates the Job for `time`, after deleting those that it replaces, and records both in `status`.
    async fn start(&self, cronjob: &CronJob, job: &Job, time: Timestamp, status: &mut CronJobStatus) -> Result<(), RequestError> {
        if cronjob.spec.concurrency_policy.as_deref() == Some("Replace") {
            for old in status.active.clone().into_iter().flatten().filter(|old| old.name != job.metadata.name) {
                self.delete(cronjob, old.name.as_deref().unwrap_or_default(), old.uid.clone()).await?;
                status.active.iter_mut().for_each(|active| active.retain(|active| active.uid != old.uid));
            }
        }
        match self.objects.create(job).await {
            Ok(job) => {
                self.recorder.event(cronjob, EventKind::Normal, "SuccessfulCreate", format!("Created job {}", job.name_any()));
                plan::record_start(status, &job, time);
                Ok(())
            }
            Err(error) if error.is_namespace_terminating() => Ok(()),
            Err(error) => {
                if error.is_already_exists()
                    && let Some(job) = self.objects.get::<Job>(job.metadata.namespace.as_deref(), &job.name_any()).await?
                    && is_owner(cronjob, &job)
                {
                    plan::record_start(status, &job, time);
                    return Ok(());
                }
                self.recorder.event(cronjob, EventKind::Warning, "FailedCreate", format!("Error creating job: {}", error.message()));
                Err(error)
            }
        }
    }

    async fn delete(&self, cronjob: &CronJob, name: &str, uid: Option<String>) -> Result<(), RequestError> {
        let deletion = Deletion { uid, ..Deletion::default() }.propagation(PropagationPolicy::Background);
        let deleted = self.objects.delete::<Job>(cronjob.metadata.namespace.as_deref(), name, &deletion).await;
        match &deleted {
            Ok(()) => self.recorder.event(cronjob, EventKind::Normal, "SuccessfulDelete", format!("Deleted job {name}")),
            // The UID precondition failed: the Job is already gone, and another has its name.
            Err(error) if error.is_conflict() => {}
            Err(error) => self.recorder.event(cronjob, EventKind::Warning, "FailedDelete", error.to_string()),
        }
        deleted
    }
}

fn is_owner(cronjob: &CronJob, job: &Job) -> bool {
    owners::controller_of(&job.metadata).is_some_and(|owner| Some(&owner.uid) == cronjob.metadata.uid.as_ref())
}
