//! Runs Jobs with and without indexes, and deletes their pods as soon as they succeed. Some Jobs also lose running pods.

use super::Generator;
use super::requests::{create, delete, live, one_of, patch, task_pod, unique};
use crate::check::control_plane::{Kind, Object, Request, State};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::json;

const NAMESPACE: &str = "jobs";
const MAX_JOBS: usize = 3;
const COMPLETIONS: u32 = 4;
/// The start of the names of Jobs whose running pods are deleted. The others never back off.
const DISRUPTED: &str = "disrupted";

pub(super) struct Jobs;

fn new_job(rng: &mut StdRng) -> Request {
    let spec = json!({
        "completions": COMPLETIONS,
        "parallelism": 2,
        "completionMode": one_of(["NonIndexed", "Indexed"], rng),
        "podReplacementPolicy": one_of(["TerminatingOrFailed", "Failed"], rng),
        "template": task_pod(rng.random_range(1..=2)),
    });
    create(Kind::Job, NAMESPACE, &unique(one_of(["plain", "plain", DISRUPTED], rng), rng), json!({"spec": spec}))
}

impl Generator for Jobs {
    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request> {
        let (jobs, mut pods) = (live(view, NAMESPACE, Kind::Job), live(view, NAMESPACE, Kind::Pod));
        pods.retain(|pod| pod.has_ended() || pod.name().starts_with(DISRUPTED));
        // A Job that backs off for long would keep new ones from starting.
        let is_over = |job: &Object| job.is("Complete") || job.status["failed"].as_u64() > Some(1);
        let over = jobs.iter().find(|job| is_over(job)).map(|job| delete(job));
        let pod = pods.choose(rng).map(|pod| delete(pod));
        let has_capacity = jobs.iter().filter(|job| !is_over(job)).count() < MAX_JOBS;
        [over, pod, has_capacity.then(|| new_job(rng))].into_iter().flatten().collect()
    }

    /// Counts a pod again, as after a status write whose response was lost.
    fn planted_bug(&self, view: &State, _rng: &mut StdRng) -> Option<Vec<Request>> {
        let job = view.within(NAMESPACE, Kind::Job).find(|job| job.spec["completionMode"] == "NonIndexed" && !job.is("Complete"))?;
        let status = json!({"succeeded": job.status["succeeded"].as_u64().unwrap_or(0) + 1});
        Some(vec![patch(job.path() + "/status", json!({"metadata": {"resourceVersion": job.metadata.resource_version}, "status": status}))])
    }
}
