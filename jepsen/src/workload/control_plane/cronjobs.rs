//! Runs CronJobs that keep no finished Jobs, so that a Job's name does not guard its time. Edits make the controller's writes conflict.

use super::Generator;
use super::requests::{create, delete, live, one_of, patch, task_pod, unique};
use crate::check::control_plane::{Kind, Request, State};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

const NAMESPACE: &str = "cronjobs";
/// There is a CronJob for each. Schedules of seconds give a short run many times.
const SCHEDULES: [&str; 3] = ["@every 4s", "@every 7s", "* * * * *"];
/// The share of steps that delete a CronJob. A skewed clock can leave one waiting for minutes, and its successor does not.
const DELETE_PROBABILITY: f64 = 0.08;

pub(super) struct CronJobs;

fn new_cronjob(schedule: &str, rng: &mut StdRng) -> Request {
    let spec = json!({
        "schedule": schedule,
        "concurrencyPolicy": one_of(["Allow", "Forbid", "Replace"], rng),
        "successfulJobsHistoryLimit": 0,
        "jobTemplate": {"spec": {"template": task_pod(0)}},
    });
    create(Kind::CronJob, NAMESPACE, &unique("cron", rng), json!({"spec": spec}))
}

impl Generator for CronJobs {
    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request> {
        let cronjobs = live(view, NAMESPACE, Kind::CronJob);
        let missing = SCHEDULES.into_iter().filter(|schedule| cronjobs.iter().all(|cronjob| cronjob.spec["schedule"] != *schedule));
        let created: Vec<Request> = missing.map(|schedule| new_cronjob(schedule, rng)).collect();
        match cronjobs.choose(rng).filter(|_| created.is_empty()) {
            None => created,
            Some(cronjob) if cronjobs.len() > SCHEDULES.len() || rng.random_bool(DELETE_PROBABILITY) => vec![delete(cronjob)],
            Some(cronjob) => vec![patch(cronjob.path(), json!({"metadata": {"annotations": {"edit": unique("edit", rng)}}}))],
        }
    }

    /// Runs the last time again, as a new leader with a stale status would.
    fn planted_bug(&self, view: &State, rng: &mut StdRng) -> Option<Vec<Request>> {
        let cronjob = view.within(NAMESPACE, Kind::CronJob).find(|cronjob| cronjob.status["lastScheduleTime"].is_string())?;
        let owner = json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": cronjob.name(), "uid": cronjob.uid(), "controller": true});
        let annotations = json!({"batch.kubernetes.io/cronjob-scheduled-timestamp": cronjob.status["lastScheduleTime"]});
        let job = json!({"metadata": {"ownerReferences": [owner], "annotations": annotations}, "spec": {"template": task_pod(0)}});
        Some(vec![create(Kind::Job, NAMESPACE, &unique(cronjob.name(), rng), job)])
    }

    fn wind_down(&self, view: &State) -> Vec<Request> {
        view.within(NAMESPACE, Kind::CronJob).map(delete).collect()
    }
}
