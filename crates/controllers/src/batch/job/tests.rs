#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::plan::finished;
use crate::apps::testing::{assert_backs_off, workload};
use crate::framework::harness::Harness;

async fn start(fields: Value) -> Harness {
    let h = Harness::start(&["job-controller", "ttl-after-finished-controller"]).await;
    let mut job = workload(fields);
    job["spec"]["manualSelector"] = json!(true);
    job["spec"]["template"]["spec"]["restartPolicy"] = json!("Never");
    h.create::<Job>(job).await;
    h
}

async fn only_pod(h: &Harness) -> String {
    h.wait_list::<Pod>(|all| all.len() == 1).await[0].name_any()
}

#[tokio::test]
async fn a_job_completes_and_is_deleted_after_its_ttl() {
    let h = start(json!({"ttlSecondsAfterFinished": 3600})).await;
    h.set_phase(&only_pod(&h).await, "Succeeded").await;
    h.wait_for::<Job>("web", |job| finished(job).is_some()).await;

    h.advance(Duration::from_mins(30)).await;
    assert_eq!(h.get::<Job>("web").await.unwrap().metadata.deletion_timestamp, None);
    h.advance(Duration::from_mins(30)).await;

    h.wait_for::<Job>("web", |job| job.metadata.deletion_timestamp.is_some()).await;
}

#[tokio::test]
async fn the_pod_of_a_deleted_job_loses_its_finalizer() {
    let h = start(json!({})).await;
    let pod = only_pod(&h).await;
    let background = tricorn_client::Deletion::default().propagation(kube::api::PropagationPolicy::Background);

    h.objects.delete::<Job>(Some("default"), "web", &background).await.unwrap();
    h.delete::<Pod>(&pod).await;

    h.wait_gone::<Pod>(&pod).await;
}

#[tokio::test]
async fn pods_that_keep_leaving_the_selector_are_replaced_with_back_off() {
    let h = start(json!({})).await;
    assert_backs_off(&h, async |pod| drop(h.patch::<Pod>(pod, json!({"metadata": {"labels": {"app": "other"}}})).await)).await;
}
