#![allow(clippy::unwrap_used, clippy::expect_used)]

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde_json::{Value, from_value, json};

use super::*;
use crate::framework::harness::Harness;
use crate::framework::pods::build;

async fn start(mut spec: Value) -> Harness {
    let h = Harness::start(&["disruption-controller"]).await;
    spec["selector"] = json!({"matchLabels": {"app": "a"}});
    h.create::<PodDisruptionBudget>(json!({"metadata": {"name": "b"}, "spec": spec})).await;
    h
}

fn template() -> Value {
    json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

async fn ready_pod(h: &Harness, name: &str, owners: Value) {
    let mut pod = template();
    (pod["metadata"]["name"], pod["metadata"]["ownerReferences"]) = (json!(name), owners);
    h.create::<Pod>(pod).await;
    h.set_ready(name, true).await;
}

/// The expected, desired, healthy and allowed counts.
fn counts(status: &PodDisruptionBudgetStatus) -> [i32; 4] {
    [status.expected_pods, status.desired_healthy, status.current_healthy, status.disruptions_allowed].map(Option::unwrap_or_default)
}

async fn counted(h: &Harness, expected: [i32; 4]) -> PodDisruptionBudgetStatus {
    h.wait_for::<PodDisruptionBudget>("b", |budget| budget.status.as_ref().map(counts) == Some(expected)).await.status.unwrap()
}

/// Evicts a pod, or returns the cause of the refusal.
async fn evict(h: &Harness, name: &str) -> Result<(), String> {
    match Api::<Pod>::namespaced(h.client.clone(), "default").evict(name, &Default::default()).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 429 => Err(status.details.unwrap().causes[0].message.clone()),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn concurrent_evictions_stay_within_the_budget() {
    let h = start(json!({"minAvailable": 3})).await;
    let names = ["p0", "p1", "p2", "p3", "p4"];
    for name in names {
        ready_pod(&h, name, json!([])).await;
    }
    assert_eq!(counted(&h, [5, 3, 5, 2]).await.conditions.unwrap()[0].reason, "SufficientPods");
    let results = futures::future::join_all(names.map(|name| evict(&h, name))).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 2, "{results:?}");
    let status = counted(&h, [3, 3, 3, 0]).await;
    assert_eq!((status.disrupted_pods, status.conditions.unwrap()[0].reason.as_str()), (None, "InsufficientPods"));

    let left = h.list::<Pod>().await[0].name_any();
    h.patch::<Pod>(&left, json!({"metadata": {"labels": {"app": "other"}}})).await;
    counted(&h, [2, 3, 2, 0]).await;
}

#[tokio::test]
async fn a_deployment_counts_once_and_percentages_round_up() {
    let h = start(json!({"maxUnavailable": "30%"})).await;
    let spec = |replicas| json!({"replicas": replicas, "selector": {"matchLabels": {"app": "a"}}, "template": template()});
    let deployment: Deployment = h.create(json!({"metadata": {"name": "d"}, "spec": spec(4)})).await;
    for name in ["old", "new"] {
        let metadata = json!({"name": name, "ownerReferences": [owners::controller_reference(&deployment)]});
        let set: ReplicaSet = h.create(json!({"metadata": metadata, "spec": spec(3)})).await;
        for n in 0..2 {
            ready_pod(&h, &format!("{name}-{n}"), json!([owners::controller_reference(&set)])).await;
        }
    }
    counted(&h, [4, 2, 4, 2]).await;
    h.patch::<Deployment>("d", json!({"spec": {"replicas": 10}})).await;
    counted(&h, [10, 7, 4, 0]).await;
    h.patch::<PodDisruptionBudget>("b", json!({"spec": {"maxUnavailable": null, "minAvailable": "25%"}})).await;
    counted(&h, [10, 3, 4, 1]).await;
}

#[tokio::test]
async fn any_owner_with_a_scale_counts_and_one_without_blocks_evictions() {
    let h = start(json!({"maxUnavailable": 1})).await;
    let version = json!({"name": "v1", "served": true, "storage": true,
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
        "subresources": {"scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}}});
    let spec =
        json!({"group": "example.com", "scope": "Namespaced", "names": {"kind": "Flock", "plural": "flocken"}, "versions": [version]});
    h.create::<CustomResourceDefinition>(json!({"metadata": {"name": "flocken.example.com"}, "spec": spec})).await;
    let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk("example.com", "v1", "Flock"), "flocken");
    let flocks = Api::<DynamicObject>::namespaced_with(h.client.clone(), "default", &resource);
    let flock = DynamicObject::new("f", &resource).data(json!({"spec": {"size": 2}}));
    let flock = h.until("the custom resource is served", async || flocks.create(&Default::default(), &flock).await.ok()).await;
    for name in ["p0", "p1"] {
        ready_pod(
            &h,
            name,
            json!([{"apiVersion": "example.com/v1", "kind": "Flock", "name": "f", "uid": flock.uid(), "controller": true}]),
        )
        .await;
    }
    counted(&h, [2, 1, 2, 1]).await;

    let mut template = template();
    template["spec"]["restartPolicy"] = json!("Never");
    let job: Job = h.create(json!({"metadata": {"name": "j"}, "spec": {"template": template}})).await;
    ready_pod(&h, "p2", json!([owners::controller_reference(&job)])).await;
    assert_eq!(counted(&h, [2, 1, 2, 0]).await.conditions.unwrap()[0].reason, "SyncFailed");
    assert!(evict(&h, "p0").await.unwrap_err().ends_with("jobs.batch does not implement the scale subresource"));
}

#[tokio::test]
async fn a_granted_eviction_expires_if_the_pod_is_not_deleted() {
    let h = start(json!({"minAvailable": 0})).await;
    ready_pod(&h, "p", json!([])).await;
    h.patch_status::<PodDisruptionBudget>("b", json!({"status": {"disruptedPods": {"p": Time(h.clock.now())}}})).await;
    assert!(counted(&h, [1, 0, 0, 0]).await.disrupted_pods.is_some());
    h.advance(Duration::from_secs(120)).await;
    assert_eq!(counted(&h, [1, 0, 1, 1]).await.disrupted_pods, None);
    h.wait_event("NotDeleted").await;
}

#[test]
fn the_successor_of_an_evicted_pod_is_healthy() {
    let budget = from_value(json!({"spec": {"minAvailable": 0}, "status": {"disruptedPods": {"p": "1970-01-01T00:00:05Z"}}})).unwrap();
    for (created, healthy) in [(5, 0), (6, 1)] {
        let mut pod = build::ready(build::pod("p", "Running"), 7);
        pod.metadata.creation_timestamp = Some(Time(Timestamp::from_second(created).unwrap()));
        let pods = [Arc::new(pod)];
        let plan = plan::plan(&budget, &pods, 0, Timestamp::from_second(10).unwrap()).unwrap();
        assert_eq!(counts(&plan.status), [1, 0, healthy, healthy]);
    }
}
