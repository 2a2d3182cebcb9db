#![allow(clippy::unwrap_used, clippy::expect_used)]

use k8s_openapi::api::core::v1::Event;
use serde_json::{Value, from_value, json};

use super::*;
use crate::framework::harness::Harness;

/// `@every` counts from the CronJob's creation, so the time of day at which a test runs does not matter.
const HOURLY: &str = "@every 1h";
const HOUR: Duration = Duration::from_secs(3600);

fn cronjob(mut spec: Value) -> Value {
    spec["jobTemplate"] = json!({"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}});
    json!({"metadata": {"name": "cron"}, "spec": spec})
}

async fn start(spec: Value) -> Harness {
    let h = Harness::start(&["cronjob-controller"]).await;
    h.create::<CronJob>(cronjob(spec)).await;
    h
}

async fn job_names(h: &Harness) -> Vec<String> {
    h.wait_idle().await;
    h.list::<Job>().await.iter().map(ResourceExt::name_any).collect()
}

async fn status(h: &Harness) -> CronJobStatus {
    h.wait_idle().await;
    h.get::<CronJob>("cron").await.unwrap().status.unwrap_or_default()
}

async fn finish(h: &Harness, job: &str, succeeded: bool) {
    let now = h.clock.now().strftime("%FT%TZ").to_string();
    let kinds = if succeeded { ["SuccessCriteriaMet", "Complete"] } else { ["FailureTarget", "Failed"] };
    let conditions = kinds.map(|kind| json!({"type": kind, "status": "True"}));
    let status = json!({"conditions": conditions, "startTime": now, "completionTime": succeeded.then_some(&now)});
    h.patch_status::<Job>(job, json!({"status": status})).await;
}

#[tokio::test]
async fn jobs_run_side_by_side_and_history_is_trimmed() {
    let h = start(json!({"schedule": HOURLY, "successfulJobsHistoryLimit": 1, "failedJobsHistoryLimit": 0})).await;
    for count in 0..4 {
        assert_eq!(job_names(&h).await.len(), count);
        h.advance(HOUR).await;
    }
    assert_eq!(status(&h).await.active.unwrap().len(), 4);
    let names = job_names(&h).await;
    for (name, succeeded) in names.iter().zip([true, true, false]) {
        finish(&h, name, succeeded).await;
    }
    assert_eq!(job_names(&h).await, [names[1].clone(), names[3].clone()]);
    assert!(status(&h).await.last_successful_time.is_some());
    assert!(!h.list::<Event>().await.iter().any(|event| matches!(event.reason.as_deref(), Some("MissingJob" | "UnexpectedJob"))));

    let deletion = Deletion::default().propagation(PropagationPolicy::Background);
    h.objects.delete::<Job>(Some("default"), &names[3], &deletion).await.unwrap();
    h.wait_event("MissingJob").await;
    assert_eq!(status(&h).await.active, None);
}

#[tokio::test]
async fn forbid_waits_for_the_running_job_and_replace_deletes_it() {
    let h = start(json!({"schedule": HOURLY, "concurrencyPolicy": "Forbid"})).await;
    h.advance(HOUR).await;
    h.advance(HOUR).await;
    h.wait_event("JobAlreadyActive").await;
    let [first] = &job_names(&h).await[..] else { panic!("expected one Job") };
    finish(&h, first, true).await;
    let [_, second] = &job_names(&h).await[..] else { panic!("expected two Jobs") };

    h.patch::<CronJob>("cron", json!({"spec": {"concurrencyPolicy": "Replace"}})).await;
    h.advance(HOUR).await;
    let [_, third] = &job_names(&h).await[..] else { panic!("expected two Jobs") };
    assert_ne!(second, third);
    assert_eq!(status(&h).await.active.unwrap().iter().map(|job| job.name.as_ref()).collect::<Vec<_>>(), [Some(third)]);
}

#[tokio::test]
async fn a_new_leader_records_the_job_of_the_old_one_and_does_not_repeat_it() {
    let mut h = start(json!({"schedule": HOURLY, "successfulJobsHistoryLimit": 0})).await;
    h.advance(HOUR).await;
    let (names, recorded) = (job_names(&h).await, status(&h).await);
    for finished in [false, true] {
        // As if the leader had died between creating the Job and writing the status.
        h.stop().await;
        h.patch_status::<CronJob>("cron", json!({"status": {"active": null, "lastScheduleTime": null}})).await;
        if finished {
            finish(&h, &names[0], true).await;
        }
        h.resume();
        let cronjob =
            h.wait_for::<CronJob>("cron", |cronjob| cronjob.status.as_ref().is_some_and(|s| s.last_schedule_time.is_some())).await;
        let status = cronjob.status.unwrap();
        assert_eq!((&status.last_schedule_time, status.active.is_none()), (&recorded.last_schedule_time, finished));
        assert_eq!(job_names(&h).await, names[..usize::from(!finished)]);
    }
}

#[tokio::test]
async fn resuming_runs_the_latest_missed_time_and_editing_the_schedule_runs_none() {
    let h = start(json!({"schedule": HOURLY, "suspend": true})).await;
    h.advance(HOUR * 200).await;
    assert!(job_names(&h).await.is_empty());
    h.patch::<CronJob>("cron", json!({"spec": {"suspend": false}})).await;
    h.wait_event("TooManyMissedTimes").await;
    h.advance(HOUR / 2).await;
    h.patch::<CronJob>("cron", json!({"spec": {"schedule": "@every 20m"}})).await;
    assert_eq!(job_names(&h).await.len(), 1);
    h.advance(HOUR / 6).await;
    assert_eq!(job_names(&h).await.len(), 2);
}

/// The scheduled-timestamp annotation of the Job that is due at `now`, and the reasons of the events.
fn due_at(spec: Value, now: &str) -> (Option<String>, Vec<&'static str>) {
    let mut cronjob = cronjob(spec);
    cronjob["metadata"]["creationTimestamp"] = json!("2027-01-01T00:00:00Z");
    let mut events = Vec::new();
    let due = plan::due(&from_value(cronjob).unwrap(), &CronJobStatus::default(), None, now.parse().unwrap(), &mut events);
    let annotation = due.start.map(|(job, _)| job.annotations()["batch.kubernetes.io/cronjob-scheduled-timestamp"].clone());
    (annotation, events.into_iter().map(|(_, reason, _)| reason).collect())
}

#[test]
fn a_job_starts_in_its_time_zone_and_within_its_deadline() {
    let spec = json!({"schedule": "0 9 * * *", "timeZone": "Asia/Tokyo", "startingDeadlineSeconds": 60});
    assert_eq!(due_at(spec.clone(), "2027-01-01T23:59:59Z"), (None, vec![]));
    assert_eq!(due_at(spec.clone(), "2028-01-05T00:01:00Z"), (Some("2028-01-05T09:00:00+09:00".to_owned()), vec![]));
    assert_eq!(due_at(spec, "2028-01-05T00:01:01Z"), (None, vec!["MissSchedule"]));
    assert_eq!(due_at(json!({"schedule": "@daily"}), "2027-01-03T12:00:00Z"), (Some("2027-01-03T00:00:00Z".to_owned()), vec![]));
}

#[test]
fn a_schedule_that_cannot_run_is_reported() {
    for (spec, reason) in [
        (json!({"schedule": "@every day"}), "UnparseableSchedule"),
        (json!({"schedule": "@daily", "timeZone": "Mars/Olympus"}), "UnknownTimeZone"),
        (json!({"schedule": "0 0 30 2 *"}), "InvalidSchedule"),
    ] {
        assert_eq!(due_at(spec, "2027-06-01T00:00:00Z"), (None, vec![reason]));
    }
}
