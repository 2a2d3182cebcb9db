#![allow(clippy::unwrap_used)]

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim as Claim, Pod};
use kube::ResourceExt;
use serde_json::json;

use crate::apps::testing::{active_pods, assert_backs_off, run_pods, with_image, workload};
use crate::framework::harness::Harness;

/// A set with two ready pods, each with a claim `data`.
async fn with_policy(when_deleted: &str, when_scaled: &str) -> Harness {
    let h = Harness::start(&["statefulset-controller"]).await;
    let claim =
        json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let policy = json!({"whenDeleted": when_deleted, "whenScaled": when_scaled});
    let fields = json!({"replicas": 2, "volumeClaimTemplates": [claim], "persistentVolumeClaimRetentionPolicy": policy});
    h.create::<StatefulSet>(workload(fields)).await;
    h.until("both pods run", async || (run_pods(&h).await.len() == 2).then_some(())).await;
    h
}

async fn scale(h: &Harness, replicas: i32) {
    h.patch::<StatefulSet>("web", json!({"spec": {"replicas": replicas}})).await;
}

fn owners(claims: &[Claim]) -> Vec<String> {
    claims.iter().map(|claim| claim.owner_references().iter().map(|owner| owner.name.as_str()).collect()).collect()
}

/// Does what the garbage collector and the protection controller would.
async fn remove_claim(h: &Harness, name: &str) {
    h.patch::<Claim>(name, json!({"metadata": {"finalizers": null}})).await;
    h.delete::<Claim>(name).await;
}

#[tokio::test]
async fn retained_claims_outlive_updates_and_scaling() {
    let h = with_policy("Retain", "Retain").await;
    let claims = h.list::<Claim>().await;
    assert_eq!((claims[1].name_any().as_str(), claims[1].labels()["app"].as_str()), ("data-web-1", "web"));

    h.patch::<StatefulSet>("web", with_image("v2")).await;
    let is_updated = |pod: &Pod| pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some("v2");
    h.until("both pods are updated", async || run_pods(&h).await.iter().all(is_updated).then_some(())).await;
    scale(&h, 0).await;
    h.wait_list::<Pod>(<[_]>::is_empty).await;

    assert_eq!(h.list::<Claim>().await, claims);
    assert_eq!(owners(&claims), ["", ""]);
}

#[tokio::test]
async fn a_scaled_down_pod_owns_its_claim_and_its_replacement_waits_for_a_new_one() {
    let h = with_policy("Delete", "Delete").await;
    scale(&h, 1).await;
    h.wait_gone::<Pod>("web-1").await;
    assert_eq!(owners(&h.list().await), ["web", "web-1"]);

    scale(&h, 2).await;
    assert_eq!(active_pods(&h).await.len(), 1);
    remove_claim(&h, "data-web-1").await;

    h.wait_for::<Pod>("web-1", |_| true).await;
    assert_eq!(owners(&h.list().await), ["web", "web"]);
}

#[tokio::test]
async fn changing_the_policy_to_retain_protects_claims_without_a_pod_too() {
    let h = with_policy("Delete", "Retain").await;
    scale(&h, 1).await;
    h.wait_gone::<Pod>("web-1").await;
    assert_eq!(owners(&h.list().await), ["web", "web"]);

    h.patch::<StatefulSet>("web", json!({"spec": {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}}})).await;

    h.wait_list(|claims| owners(claims) == ["", ""]).await;
}

#[tokio::test]
async fn a_pending_pod_gets_back_its_claim_and_its_identity_labels() {
    let h = with_policy("Retain", "Retain").await;
    h.delete::<Pod>("web-1").await;
    h.wait_for::<Pod>("web-1", |_| true).await;

    remove_claim(&h, "data-web-1").await;
    h.patch::<Pod>("web-1", json!({"metadata": {"labels": {"statefulset.kubernetes.io/pod-name": null}}})).await;

    h.wait_for::<Claim>("data-web-1", |_| true).await;
    h.wait_for::<Pod>("web-1", |pod| pod.labels().contains_key("statefulset.kubernetes.io/pod-name")).await;
}

#[tokio::test]
async fn pods_that_the_kubelet_refuses_are_replaced_with_back_off() {
    let h = Harness::start(&["statefulset-controller"]).await;
    h.create::<StatefulSet>(workload(json!({}))).await;
    assert_backs_off(&h, async |pod| drop(h.set_phase(pod, "Failed").await)).await;
}
