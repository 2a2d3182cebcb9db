//! The autoscaler against an API server, with canned answers of the metrics APIs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::controller::{self, PERIOD};
use crate::Config;
use crate::framework::harness::Harness;

const POD_METRICS: &str = "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods?labelSelector=app%3Dweb";

/// The responses by URL. Other requests go to the API server.
#[derive(Clone, Default)]
struct Metrics(Arc<Mutex<HashMap<String, Value>>>);

impl Metrics {
    fn set(&self, url: &str, response: Value) {
        self.0.lock().insert(url.to_owned(), response);
    }

    fn set_cpu(&self, cpu: &str) {
        let containers = json!([{"name": "c", "usage": {"cpu": cpu, "memory": "1Mi"}}]);
        let item =
            |name| json!({"metadata": {"name": name}, "timestamp": "2099-01-01T00:00:00Z", "window": "15s", "containers": containers});
        self.set(POD_METRICS, json!({"items": [item("a"), item("b")]}));
    }

    fn in_front_of(self, server: kube::Client) -> kube::Client {
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (canned, server) = (self.0.lock().get(&request.uri().to_string()).cloned(), server.clone());
            async move {
                match canned {
                    Some(response) => Ok(http::Response::new(Body::from(response.to_string().into_bytes()))),
                    None => server.send(request).await,
                }
            }
        });
        tricorn_client::in_process(service, "default")
    }
}

/// The Deployment `web` with two ready pods that request 1 CPU.
async fn start() -> (Harness, Metrics) {
    let metrics = Metrics::default();
    let canned = metrics.clone();
    let h = Harness::with_controllers(Config::default(), move |manager| {
        let canned = canned.clone();
        manager.add("horizontal-pod-autoscaler", move |mut context| {
            context.client = canned.clone().in_front_of(context.client.clone());
            controller::run(context)
        });
    })
    .await;
    let labels = json!({"app": "web"});
    let spec = json!({"containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}}]});
    let deployment =
        json!({"replicas": 2, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}});
    h.create::<Deployment>(json!({"metadata": {"name": "web"}, "spec": deployment})).await;
    for name in ["a", "b"] {
        h.create::<Pod>(json!({"metadata": {"name": name, "labels": labels}, "spec": spec})).await;
        h.set_ready(name, true).await;
        h.patch_status::<Pod>(name, json!({"status": {"startTime": "2020-01-01T00:00:00Z"}})).await;
    }
    h.wait_idle().await;
    (h, metrics)
}

fn autoscaler(name: &str, metrics: Value) -> Value {
    let target = json!({"apiVersion": "apps/v1beta2", "kind": "Deployment", "name": "web"});
    json!({"metadata": {"name": name}, "spec": {"scaleTargetRef": target, "maxReplicas": 9, "metrics": metrics}})
}

async fn replicas(h: &Harness) -> i32 {
    h.wait_idle().await;
    h.get::<Deployment>("web").await.unwrap().spec.replicas.unwrap()
}

async fn wait_reason(h: &Harness, name: &str, reason: &str) -> Value {
    let has_reason = |autoscaler: &HorizontalPodAutoscaler| {
        autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten()).any(|one| one.reason.as_deref() == Some(reason))
    };
    json!(h.wait_for(name, has_reason).await.status)
}

#[tokio::test]
async fn a_deployment_follows_its_cpu_and_a_new_leader_does_not_scale_down_early() {
    let (mut h, metrics) = start().await;
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}});
    h.create::<HorizontalPodAutoscaler>(autoscaler("web", json!([cpu]))).await;
    let status = wait_reason(&h, "web", "FailedGetResourceMetric").await;
    assert!(status.to_string().contains("no metrics returned from resource metrics API"), "{status}");

    metrics.set_cpu("999999999n");
    h.advance(PERIOD).await;
    let status = wait_reason(&h, "web", "SucceededRescale").await;
    assert_eq!(status["currentMetrics"][0]["resource"]["current"], json!({"averageUtilization": 100, "averageValue": "1"}));
    let event = h.wait_event("SuccessfulRescale").await.message.unwrap();
    assert_eq!(event, "New size: 4; reason: cpu resource utilization (percentage of request) above target");

    metrics.set_cpu("10m");
    h.restart().await;
    wait_reason(&h, "web", "ScaleDownStabilized").await;
    h.advance(Duration::from_mins(4)).await;
    assert_eq!(replicas(&h).await, 4);
    h.advance(Duration::from_mins(1)).await;
    assert_eq!(replicas(&h).await, 1);

    h.create::<HorizontalPodAutoscaler>(autoscaler("rival", json!([cpu]))).await;
    wait_reason(&h, "rival", "AmbiguousSelector").await;
    metrics.set_cpu("1");
    h.advance(PERIOD).await;
    assert_eq!(replicas(&h).await, 1);
}

#[tokio::test]
async fn a_custom_resource_follows_the_highest_metric_and_does_not_shrink_while_one_is_missing() {
    let (h, metrics) = start().await;
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size", "labelSelectorPath": ".status.selector"});
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"scale": scale}});
    let spec = json!({"group": "a.example", "scope": "Namespaced", "names": {"plural": "pools", "kind": "Pool"}, "versions": [version]});
    h.create::<CustomResourceDefinition>(json!({"metadata": {"name": "pools.a.example"}, "spec": spec})).await;
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("a.example", "v1", "Pool"));
    let pools = Api::<DynamicObject>::default_namespaced_with(h.client.clone(), &resource);
    let pool = DynamicObject::new("p", &resource).data(json!({"spec": {"size": 2}, "status": {"size": 2, "selector": "app=web"}}));
    h.until("pools are served", async || pools.create(&Default::default(), &pool).await.ok()).await;

    let custom = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/default";
    let external = "/apis/external.metrics.k8s.io/v1beta1/namespaces/default/queue%7Clength?labelSelector=q%3D1";
    let of_pod = |name| json!({"describedObject": {"name": name}, "value": "500m"});
    metrics.set_cpu("1m");
    metrics.set("/apis/custom.metrics.k8s.io", json!({"preferredVersion": {"version": "v1beta2"}}));
    metrics.set(&format!("{custom}/pods/*/rps?labelSelector=app%3Dweb&metricLabelSelector="), json!({"items": [of_pod("a"), of_pod("b")]}));
    metrics.set(&format!("{custom}/deployments.apps/web/hits?labelSelector=&metricLabelSelector="), json!({"items": [{"value": "1"}]}));
    metrics.set(external, json!({"items": [{"value": "1"}, {"value": "2"}]}));
    let each = |value| json!({"type": "AverageValue", "averageValue": value});
    let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let mut autoscaler = autoscaler(
        "pool",
        json!([
            {"type": "ContainerResource", "containerResource": {"name": "memory", "container": "c", "target": each("1Gi")}},
            {"type": "Pods", "pods": {"metric": {"name": "rps"}, "target": each("1")}},
            {"type": "Object", "object": {"describedObject": object, "metric": {"name": "hits"}, "target": {"type": "Value", "value": "9"}}},
            {"type": "External", "external": {"metric": {"name": "queue|length", "selector": {"matchLabels": {"q": "1"}}}, "target": each("1")}},
        ]),
    );
    autoscaler["spec"]["scaleTargetRef"] = json!({"apiVersion": "a.example/v1", "kind": "Pool", "name": "p"});
    autoscaler["spec"]["behavior"] = json!({"scaleDown": {"stabilizationWindowSeconds": 0}});
    h.create::<HorizontalPodAutoscaler>(autoscaler).await;
    let status = wait_reason(&h, "pool", "SucceededRescale").await;
    for (path, value) in [
        ("/currentMetrics/0/containerResource/current/averageValue", "1Mi"),
        ("/currentMetrics/1/pods/current/averageValue", "500m"),
        ("/currentMetrics/2/object/current/value", "1"),
        ("/currentMetrics/3/external/current/averageValue", "1500m"),
    ] {
        assert_eq!(status.pointer(path), Some(&json!(value)), "{status}");
    }

    metrics.0.lock().remove(external);
    h.advance(PERIOD).await;
    wait_reason(&h, "pool", "FailedGetExternalMetric").await;
    assert_eq!(pools.get("p").await.unwrap().data["spec"]["size"], 3);
}

#[tokio::test]
async fn a_target_returns_from_zero_only_if_the_autoscaler_scaled_it_there() {
    let (mut h, metrics) = start().await;
    let external = "/apis/external.metrics.k8s.io/v1beta1/namespaces/default/queue?labelSelector=q%3D1";
    let set_queue = |length: &str| metrics.set(external, json!({"items": [{"value": length}]}));
    let source = json!({"metric": {"name": "queue", "selector": {"matchLabels": {"q": "1"}}}, "target": {"type": "Value", "value": "10"}});
    let mut autoscaler = autoscaler("web", json!([{"type": "External", "external": source}]));
    autoscaler["spec"]["minReplicas"] = json!(0);
    autoscaler["spec"]["behavior"] = json!({"scaleDown": {"stabilizationWindowSeconds": 0}});
    set_queue("0");
    h.create::<HorizontalPodAutoscaler>(autoscaler).await;
    assert_eq!(wait_reason(&h, "web", "ScaledToZero").await["observedGeneration"], 1);
    assert_eq!(replicas(&h).await, 0);

    h.restart().await;
    h.wait_idle().await;
    set_queue("25");
    h.advance(PERIOD).await;
    wait_reason(&h, "web", "NotScaledToZero").await;
    assert_eq!(replicas(&h).await, 3);

    h.patch::<Deployment>("web", json!({"spec": {"replicas": 0}})).await;
    h.advance(PERIOD).await;
    wait_reason(&h, "web", "ScalingDisabled").await;
    assert_eq!(replicas(&h).await, 0);
}
