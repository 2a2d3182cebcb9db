//! Controller workload: scales ReplicaSets up while deleting their pods. The one active controller must replace them across leader changes.

use super::{RequiredApi, Worker, Workload};
use crate::check::kubernetes::controllers::{
    CONVERGENCE_TIMEOUT_SECONDS, COUNT, Count, DELETE_POD, FINAL_COUNT, ReplicaCounts, SCALE, Scale, SetName,
};
use crate::target::{ApiClient, Failure, as_read, version, within};
use anyhow::bail;
use async_trait::async_trait;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

const SETS: u64 = 2;
/// The most replicas of one ReplicaSet.
const MAX_REPLICAS: i64 = 8;
const LABEL: &str = "jepsen-set";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Attempts to create a ReplicaSet. Its pods need a ServiceAccount that another controller creates.
const MAX_ATTEMPTS: usize = 40;

/// The `controllers` workload.
pub struct Controllers;

fn set_name(number: u64) -> String {
    format!("set-{number}")
}

fn set(name: &str) -> ReplicaSet {
    let labels = BTreeMap::from([(LABEL.to_owned(), name.to_owned())]);
    let container = Container { name: "c".into(), image: Some("none.invalid/none".into()), ..Default::default() };
    let template = PodTemplateSpec {
        metadata: Some(ObjectMeta { labels: Some(labels.clone()), ..Default::default() }),
        spec: Some(PodSpec { containers: vec![container], ..Default::default() }),
    };
    ReplicaSet {
        metadata: ObjectMeta { name: Some(name.to_owned()), ..Default::default() },
        spec: ReplicaSetSpec {
            replicas: Some(0),
            selector: LabelSelector { match_labels: Some(labels), ..Default::default() },
            template: Some(template),
            ..Default::default()
        },
        ..Default::default()
    }
}

/// The pods of a set that are not being deleted.
async fn pods(api: &ApiClient, set: &str) -> Result<Vec<String>, Failure> {
    let of_set = ListParams { label_selector: Some(format!("{LABEL}={set}")), ..Default::default() };
    let pods = api.of::<Pod>();
    let list = as_read(within(pods.list(&of_set)).await)?;
    let live = list.items.into_iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    Ok(live.filter_map(|pod| pod.metadata.name).collect())
}

fn number(pods: &[String]) -> i64 {
    i64::try_from(pods.len()).unwrap_or(i64::MAX)
}

async fn count(worker: &mut Worker, set: &str) -> Option<Vec<String>> {
    let (mut names, request) = (Vec::new(), SetName { set: set.to_owned() });
    let counted = worker.perform_api(COUNT, &request, async |api| {
        names = pods(api, set).await?;
        Ok(Count { pods: number(&names) })
    });
    counted.await?;
    Some(names)
}

/// Whether a ReplicaSet has its desired number of pods.
async fn final_counts(worker: &mut Worker, set: &str) -> bool {
    let read = async |api: &ApiClient| Ok(ReplicaCounts { replicas: wanted(api, set).await?.1, pods: number(&pods(api, set).await?) });
    let last_counted = worker.perform_api(FINAL_COUNT, &SetName { set: set.to_owned() }, read).await;
    last_counted.is_some_and(|read| read.pods == read.replicas)
}

/// Scales a ReplicaSet with a resourceVersion precondition, so that a delayed request cannot shrink it.
async fn scale(api: &ApiClient, set: &str, version: i64, replicas: i64) -> Result<serde_json::Value, Failure> {
    let patch = json!({ "metadata": { "resourceVersion": version.to_string() }, "spec": { "replicas": replicas } });
    within(api.of::<ReplicaSet>().patch(set, &PatchParams::default(), &Patch::Merge(&patch))).await.map(|_| json!({}))
}

/// A ReplicaSet's resourceVersion and desired replicas.
async fn wanted(api: &ApiClient, set: &str) -> Result<(i64, i64), Failure> {
    let found = as_read(within(api.of::<ReplicaSet>().get(set)).await)?;
    Ok((version(&found), found.spec.replicas.unwrap_or(0).into()))
}

#[async_trait]
impl Workload for Controllers {
    fn name(&self) -> &'static str {
        "controllers"
    }

    fn needs(&self) -> RequiredApi {
        RequiredApi::Api
    }

    async fn prepare(&self, worker: &mut Worker) -> anyhow::Result<()> {
        let Some(cluster) = worker.system.api() else { bail!("this workload needs the Kubernetes API") };
        let api = cluster.client(&worker.system.names()[0]).await?;
        for number in 0..SETS {
            for turn in 0.. {
                match within(api.of::<ReplicaSet>().create(&PostParams::default(), &set(&set_name(number)))).await {
                    Ok(_) => break,
                    Err(failure) if turn >= MAX_ATTEMPTS => bail!("create {}: {failure}", set_name(number)),
                    Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        }
        Ok(())
    }

    async fn step(&self, worker: &mut Worker) {
        let name = set_name(worker.rng.random_range(0..SETS));
        // One process scales each set, so that it only grows.
        if worker.number < SETS && worker.rng.random_bool(0.1) {
            let name = set_name(worker.number);
            let mut now = None;
            let read = async |api: &ApiClient| {
                now = Some(wanted(api, &name).await?);
                Ok(json!({ "replicas": now }))
            };
            worker.perform_api("wanted", &name, read).await;
            if let Some((version, now)) = now.filter(|(_, now)| *now < MAX_REPLICAS) {
                let request = Scale { set: name.clone(), replicas: now + 1 };
                worker.perform_api(SCALE, &request, async |api| scale(api, &name, version, request.replicas).await).await;
            }
            return;
        }
        let Some(pods) = count(worker, &name).await else { return };
        if worker.rng.random_bool(0.3)
            && let Some(pod) = pods.choose(&mut worker.rng).cloned()
        {
            let gone = async |api: &ApiClient| within(api.of::<Pod>().delete(&pod, &DeleteParams::default())).await.map(|_| json!({}));
            worker.perform_api(DELETE_POD, &pod, gone).await;
        }
    }

    async fn finish(&self, worker: &mut Worker) {
        let deadline = tokio::time::Instant::now() + Duration::from_secs_f64(CONVERGENCE_TIMEOUT_SECONDS);
        for number in 0..SETS {
            let name = set_name(number);
            while !final_counts(worker, &name).await && tokio::time::Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}
