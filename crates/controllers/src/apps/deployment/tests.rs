#![allow(clippy::unwrap_used)]

use k8s_openapi::api::admissionregistration::v1::{MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use kube::ResourceExt;
use serde_json::json;

use super::revisions::REVISION;
use crate::apps::testing::{run_pods, with_image, workload};
use crate::framework::harness::Harness;

#[tokio::test]
async fn a_rollout_completes_across_a_change_of_leader_and_old_replica_sets_are_pruned() {
    let mut h = Harness::start(&["deployment-controller", "replicaset-controller"]).await;
    h.create::<Deployment>(workload(json!({"replicas": 2, "revisionHistoryLimit": 0}))).await;
    run_pods(&h).await;

    h.patch::<Deployment>("web", with_image("v2")).await;
    h.restart().await;
    let is_rolled_out = async || (run_pods(&h).await.len() == 2 && h.list::<ReplicaSet>().await.len() == 1).then_some(());
    h.wait_for::<Deployment>("web", |deployment| deployment.annotations()[REVISION] == "2").await;
    h.until("only the new ReplicaSet is left", is_rolled_out).await;

    let deployment = h.wait_for::<Deployment>("web", |deployment| deployment.status.as_ref().unwrap().updated_replicas == Some(2)).await;
    assert_eq!((deployment.metadata.generation, deployment.status.unwrap().observed_generation), (Some(2), Some(2)));
}

#[tokio::test]
async fn the_status_is_written_although_admission_keeps_a_replica_set_from_growing() {
    let h = Harness::start(&["deployment-controller", "replicaset-controller"]).await;
    let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["replicasets"]});
    let cap =
        json!({"patchType": "JSONPatch", "jsonPatch": {"expression": "[JSONPatch{op: 'replace', path: '/spec/replicas', value: 1}]"}});
    let spec = json!({"reinvocationPolicy": "Never", "matchConstraints": {"resourceRules": [rule]}, "mutations": [cap]});
    h.create::<MutatingAdmissionPolicy>(json!({"metadata": {"name": "cap"}, "spec": spec})).await;
    h.create::<MutatingAdmissionPolicyBinding>(json!({"metadata": {"name": "cap"}, "spec": {"policyName": "cap"}})).await;
    h.create::<Deployment>(workload(json!({"replicas": 1}))).await;
    run_pods(&h).await;

    h.patch::<Deployment>("web", json!({"spec": {"replicas": 3}})).await;

    h.wait_for::<Deployment>("web", |deployment| deployment.status.as_ref().unwrap().observed_generation == Some(2)).await;
    assert_eq!(h.list::<k8s_openapi::api::core::v1::Pod>().await.len(), 1);
}
