//! The namespace, pod GC, quota and flow schema controllers under their roles.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace, Node, Pod, ResourceQuota, Service, ServiceAccount};
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use kube::ResourceExt;
use serde_json::{Value, json};
use tricorn_client::Deletion;

use crate::Config;
use crate::apps::testing::workload;
use crate::framework::harness::Harness;
use crate::framework::log_capture::WarningLog;
use crate::framework::pods;

const HOLD: &str = "example.com/hold";

async fn pod(h: &Harness, metadata: Value, node: Option<&str>) -> Pod {
    h.create(json!({"metadata": metadata, "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]}})).await
}

#[tokio::test]
async fn a_namespace_is_emptied_pods_first_and_then_removed() {
    let h = Harness::start(&["namespace-controller"]).await;
    h.create::<Namespace>(json!({"metadata": {"name": "app"}})).await;
    h.create::<ServiceAccount>(json!({"metadata": {"name": "default", "namespace": "app"}})).await;
    pod(&h, json!({"name": "held", "namespace": "app", "finalizers": [HOLD]}), None).await;
    for namespace in ["app", "default"] {
        h.create::<ConfigMap>(json!({"metadata": {"name": "settings", "namespace": namespace}})).await;
    }

    h.delete::<Namespace>("app").await;
    h.wait_for::<Namespace>("app", |namespace| json!(namespace.status).to_string().contains("pods has 1 resource instances")).await;
    assert!(h.get::<ConfigMap>("app/settings").await.is_some());

    h.patch::<Pod>("app/held", json!({"metadata": {"finalizers": null}})).await;
    h.wait_gone::<Namespace>("app").await;
    assert!(h.get::<ConfigMap>("app/settings").await.is_none() && h.get::<ConfigMap>("settings").await.is_some());
}

/// Creates a namespace with a quota, and with a Service, a Deployment and a Job for each of `apps`.
async fn populate_namespace(h: &Harness, namespace: &str, apps: &[&str]) {
    h.create::<Namespace>(json!({"metadata": {"name": namespace}})).await;
    let hard = json!({"pods": "100", "services": "100", "count/jobs.batch": "100"});
    h.create::<ResourceQuota>(json!({"metadata": {"name": "q", "namespace": namespace}, "spec": {"hard": hard}})).await;
    h.wait_for::<ResourceQuota>(&format!("{namespace}/q"), |quota| json!(quota.status)["used"]["pods"] == "0").await;
    h.wait_for::<ServiceAccount>(&format!("{namespace}/default"), |_| true).await;
    for app in apps {
        let (metadata, labels) = (json!({"name": app, "namespace": namespace}), json!({"app": app}));
        h.create::<Service>(json!({"metadata": metadata, "spec": {"selector": labels, "ports": [{"port": 80}]}})).await;
        let mut spec = workload(json!({"replicas": 2, "selector": {"matchLabels": labels}}))["spec"].take();
        spec["template"]["metadata"]["labels"] = labels;
        h.create::<Deployment>(json!({"metadata": metadata, "spec": spec})).await;
        let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
        h.create::<Job>(json!({"metadata": metadata, "spec": {"template": template}})).await;
    }
    h.wait_list::<Pod>(|all| all.len() == 3 * apps.len()).await;
    h.wait_idle().await;
}

#[tokio::test]
async fn deleting_a_namespace_with_workloads_causes_no_warning() {
    let log = WarningLog::capture();
    let h = Harness::with_controllers(Config::default(), crate::register).await;
    populate_namespace(&h, "app", &["a", "b", "c"]).await;
    log.take();

    h.delete::<Namespace>("app").await;
    h.until("the namespace is gone", async || {
        let warnings = Vec::from_iter(h.list::<Event>().await.into_iter().filter(|event| event.type_.as_deref() == Some("Warning")));
        assert_eq!(warnings, []);
        h.get::<Namespace>("app").await.is_none().then_some(())
    })
    .await;
    h.wait_idle().await;

    assert_eq!(log.take(), "");
}

#[tokio::test]
async fn pods_of_a_missing_node_are_failed_and_deleted_after_a_quarantine() {
    let h = Harness::start(&["pod-garbage-collector"]).await;
    pod(&h, json!({"name": "lost", "finalizers": [HOLD]}), Some("gone")).await;
    pod(&h, json!({"name": "kept"}), Some("late")).await;
    h.wait_idle().await;
    assert!(!pods::is_deleting(&h.get("lost").await.unwrap()));

    h.create::<Node>(json!({"metadata": {"name": "late"}})).await;
    h.advance(Duration::from_secs(40)).await;
    let lost = h.wait_for("lost", pods::is_deleting).await;
    assert_eq!(pods::phase(&lost), "Failed");
    assert_eq!(pods::condition(&lost, "DisruptionTarget").unwrap().reason.as_deref(), Some("DeletionByPodGC"));
    assert!(!pods::is_deleting(&h.get("kept").await.unwrap()));
}

#[tokio::test]
async fn terminating_pods_that_no_kubelet_will_finish_are_finished() {
    let h = Harness::start(&["pod-garbage-collector"]).await;
    h.create::<Node>(json!({"metadata": {"name": "w1"}})).await;
    pod(&h, json!({"name": "running"}), Some("w1")).await;
    pod(&h, json!({"name": "stuck"}), Some("w1")).await;
    pod(&h, json!({"name": "unscheduled", "finalizers": [HOLD]}), None).await;
    for name in ["stuck", "unscheduled"] {
        h.objects.delete::<Pod>(Some("default"), name, &Deletion::default()).await.unwrap();
    }
    h.wait_for::<Pod>("unscheduled", |pod| pods::phase(pod) == "Failed").await;
    h.wait_idle().await;
    assert!(h.get::<Pod>("stuck").await.is_some());

    h.patch::<Node>("w1", json!({"spec": {"taints": [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]}})).await;
    h.wait_gone::<Pod>("stuck").await;
    assert!(!pods::is_deleting(&h.get("running").await.unwrap()));
}

#[tokio::test]
async fn terminated_pods_beyond_the_limit_are_deleted_oldest_first() {
    let h = Harness::with_config(&["pod-garbage-collector"], Config { terminated_pods_max: 2, ..Config::default() }).await;
    for (name, phase) in [("a", "Running"), ("b", "Succeeded"), ("c", "Failed"), ("d", "Succeeded")] {
        pod(&h, json!({"name": name}), None).await;
        h.set_phase(name, phase).await;
    }
    h.wait_gone::<Pod>("b").await;
    h.advance(Duration::from_secs(1)).await;
    assert_eq!(Vec::from_iter(h.list::<Pod>().await.iter().map(Pod::name_any)), ["a", "c", "d"]);
}

#[tokio::test]
async fn a_quota_counts_what_exists_and_releases_what_is_deleted() {
    let h = Harness::start(&["resourcequota-controller"]).await;
    pod(&h, json!({"name": "a"}), None).await;
    h.create::<ConfigMap>(json!({"metadata": {"name": "a"}})).await;
    h.create::<ResourceQuota>(json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "5", "configmaps": "5"}}})).await;
    let uses = |count| move |quota: &ResourceQuota| json!(quota.status)["used"] == json!({"pods": count, "configmaps": count});
    h.wait_for("q", uses("1")).await;
    h.delete::<ConfigMap>("a").await;
    h.set_phase("a", "Succeeded").await;
    h.wait_for("q", uses("0")).await;
}

#[tokio::test]
async fn a_flow_schema_reports_whether_its_priority_level_exists() {
    let h = Harness::start(&["flow-schema-controller"]).await;
    h.create::<FlowSchema>(json!({"metadata": {"name": "s"}, "spec": {"priorityLevelConfiguration": {"name": "level"}}})).await;
    let has = |reason| move |schema: &FlowSchema| json!(schema.status)["conditions"][0]["reason"] == reason;
    h.wait_for("s", has("NotFound")).await;
    let spec = json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}});
    h.create::<PriorityLevelConfiguration>(json!({"metadata": {"name": "level"}, "spec": spec})).await;
    h.wait_for("s", has("Found")).await;
}
