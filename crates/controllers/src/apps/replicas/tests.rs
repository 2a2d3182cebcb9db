#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use kube::ResourceExt;
use serde_json::json;

use crate::apps::testing::{active_pods, assert_backs_off, run_pods, workload};
use crate::framework::harness::Harness;

async fn replica_set(fields: serde_json::Value) -> Harness {
    let h = Harness::start(&["replicaset-controller"]).await;
    h.create::<ReplicaSet>(workload(fields)).await;
    h
}

#[tokio::test]
async fn a_replica_set_adopts_releases_and_scales() {
    let mut h = replica_set(json!({"replicas": 2, "minReadySeconds": 3600})).await;
    h.stop().await;
    let mut orphan = workload(json!({}))["spec"]["template"].take();
    orphan["metadata"]["name"] = json!("orphan");
    h.create::<Pod>(orphan).await;
    h.resume();
    h.wait_for::<Pod>("orphan", |pod| !pod.owner_references().is_empty()).await;

    h.patch::<Pod>("orphan", json!({"metadata": {"labels": {"app": "other"}}})).await;
    h.wait_for::<Pod>("orphan", |pod| pod.owner_references().is_empty()).await;
    h.wait_list::<Pod>(|all| all.len() == 3).await;

    run_pods(&h).await;
    let status = h.wait_for::<ReplicaSet>("web", |set| set.status.as_ref().unwrap().ready_replicas == Some(2)).await.status.unwrap();
    assert_eq!(status.available_replicas, None);
    h.advance(Duration::from_hours(1)).await;
    h.wait_for::<ReplicaSet>("web", |set| set.status.as_ref().unwrap().available_replicas == Some(2)).await;

    h.patch::<ReplicaSet>("web", json!({"spec": {"replicas": 0}})).await;
    h.wait_list::<Pod>(|all| all.len() == 1).await;
}

#[tokio::test]
async fn a_replication_controller_reports_refused_pods_until_they_are_accepted() {
    let h = Harness::start(&["replication-controller"]).await;
    let mut controller = workload(json!({"replicas": 2, "selector": {"app": "web"}}));
    controller["spec"]["template"]["spec"]["serviceAccountName"] = json!("missing");
    h.create::<ReplicationController>(controller).await;
    let conditions = |controller: &ReplicationController| controller.status.clone().unwrap().conditions.unwrap_or_default();

    let refused = h.wait_for("web", |controller| !conditions(controller).is_empty()).await;
    assert_eq!(conditions(&refused)[0].reason.as_deref(), Some("FailedCreate"));

    h.patch::<ReplicationController>("web", json!({"spec": {"template": {"spec": {"serviceAccountName": "default"}}}})).await;
    h.wait_for("web", |controller| conditions(controller).is_empty() && controller.status.as_ref().unwrap().replicas == 2).await;
}

#[tokio::test]
async fn pods_that_the_kubelet_refuses_are_replaced_with_back_off() {
    let h = replica_set(json!({})).await;
    assert_backs_off(&h, async |pod| drop(h.set_phase(pod, "Failed").await)).await;
}

#[tokio::test]
async fn pods_that_vanish_are_replaced_with_back_off_until_the_spec_changes() {
    let h = replica_set(json!({})).await;
    assert_backs_off(&h, async |pod| h.delete::<Pod>(pod).await).await;
    h.delete::<Pod>(&active_pods(&h).await[0].name_any()).await;
    assert_eq!(active_pods(&h).await, []);

    h.patch::<ReplicaSet>("web", json!({"spec": {"replicas": 2}})).await;

    assert_eq!(active_pods(&h).await.len(), 2);
}
