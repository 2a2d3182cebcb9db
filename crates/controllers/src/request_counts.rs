//! Counts the requests that the controllers make for the most common work.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolumeClaim, Pod, ReplicationController, Service};
use kube::ResourceExt;
use serde_json::json;

use crate::apps::testing::{active_pods, run_pods, workload};
use crate::framework::harness::Harness;

fn count(requests: &[String], method: &str, path_part: &str) -> usize {
    requests.iter().filter(|request| request.starts_with(method) && request.contains(path_part)).count()
}

#[tokio::test]
async fn a_new_deployment_costs_one_replica_set_status_and_one_event_for_its_pods() {
    let h = Harness::start(&["deployment-controller", "replicaset-controller"]).await;

    h.create::<Deployment>(workload(json!({"replicas": 20}))).await;

    h.wait_for::<Deployment>("web", |deployment| deployment.status.as_ref().unwrap().replicas == Some(20)).await;
    let requests = h.take_requests().await;
    assert_eq!(count(&requests, "POST", "/pods"), 20);
    // One more each if a sync comes before the last pod has reached the cache.
    assert!(count(&requests, "PUT", "/replicasets/") <= 2 && count(&requests, "PUT", "/deployments/") <= 4, "{requests:#?}");
    assert!(h.wait_event("SuccessfulCreate").await.message.unwrap().contains("(and 19 more: web-"));
    assert_eq!(h.list::<Event>().await.iter().filter(|event| event.reason.as_deref() == Some("SuccessfulCreate")).count(), 1);
}

#[tokio::test]
async fn pods_that_become_ready_together_share_their_writes() {
    const PODS: usize = 40;
    let h = Harness::start(&["replicaset-controller", "endpoint-controller", "endpointslice-controller"]).await;
    h.create::<Service>(json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}})).await;
    h.create::<ReplicaSet>(workload(json!({"replicas": PODS}))).await;
    let pods = active_pods(&h).await;
    h.take_requests().await;

    for (number, pod) in pods.iter().enumerate() {
        let status = json!({"podIP": format!("10.42.0.{}", number + 1), "conditions": [{"type": "Ready", "status": "True"}]});
        h.patch_status::<Pod>(&pod.name_any(), json!({"status": status})).await;
    }

    let requests = h.take_requests().await;
    for resource in ["/replicasets/", "/endpoints/", "/endpointslices/"] {
        assert!((1..PODS / 2).contains(&count(&requests, "PUT", resource)), "{resource} in {requests:#?}");
    }
    assert_eq!(h.get::<ReplicaSet>("web").await.unwrap().status.unwrap().ready_replicas, i32::try_from(PODS).ok());
}

#[tokio::test]
async fn a_new_leader_writes_nothing_for_objects_that_are_right() {
    let workloads = ["deployment-controller", "replicaset-controller", "replication-controller", "statefulset-controller"];
    let others = ["daemon-set-controller", "job-controller", "endpoint-controller", "endpointslice-controller", "ttl-controller"];
    let mut h = Harness::start(&[&workloads[..], &others, &["generic-garbage-collector"]].concat()).await;
    h.create::<Node>(json!({"metadata": {"name": "w1"}})).await;
    h.create::<Service>(json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}})).await;
    h.create::<Deployment>(workload(json!({}))).await;
    h.create::<ReplicationController>(workload(json!({"selector": {"app": "web"}}))).await;
    h.create::<StatefulSet>(workload(json!({"serviceName": "web"}))).await;
    // Under the name of the StatefulSet, the two would want the same ControllerRevision.
    h.create::<DaemonSet>(json!({"metadata": {"name": "agent"}, "spec": workload(json!({}))["spec"]})).await;
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    h.create::<Job>(json!({"metadata": {"name": "job"}, "spec": {"template": template}})).await;
    for (number, pod) in run_pods(&h).await.iter().enumerate() {
        h.patch_status::<Pod>(&pod.name_any(), json!({"status": {"podIP": format!("10.42.0.{}", number + 1)}})).await;
    }
    h.advance(Duration::from_secs(2)).await;
    h.stop().await;
    h.take_requests().await;

    h.resume();

    let mut writes = h.take_requests().await;
    writes.retain(|request| !request.starts_with("GET"));
    assert_eq!(writes, [""; 0]);
}

#[tokio::test]
async fn the_pods_of_a_deleted_owner_are_collected_without_reading_each() {
    let h = Harness::start(&["replicaset-controller", "generic-garbage-collector"]).await;
    h.create::<ReplicaSet>(workload(json!({"replicas": 10}))).await;
    assert_eq!(active_pods(&h).await.len(), 10);
    h.take_requests().await;

    h.delete::<ReplicaSet>("web").await;

    h.wait_list::<Pod>(<[Pod]>::is_empty).await;
    let requests = h.take_requests().await;
    assert_eq!((count(&requests, "DELETE", "/pods/"), count(&requests, "GET", "/pods/")), (10, 0));
}

#[tokio::test]
async fn claims_that_were_deleted_together_share_a_list_of_pods() {
    let mut h = Harness::start(&["pvc-protection-controller"]).await;
    h.stop().await;
    for number in 0..10 {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        h.create::<PersistentVolumeClaim>(json!({"metadata": {"name": format!("c{number}")}, "spec": spec})).await;
        h.delete::<PersistentVolumeClaim>(&format!("c{number}")).await;
    }

    h.resume();

    h.wait_list::<PersistentVolumeClaim>(<[PersistentVolumeClaim]>::is_empty).await;
    // One for each worker.
    assert!((1..=2).contains(&count(&h.take_requests().await, "GET", "/namespaces/default/pods")));
}
