//! Fixtures for the tests of workload controllers.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::framework::harness::Harness;
use crate::framework::pods;

/// A workload named `web` whose spec has a selector, a template and `fields`.
pub(crate) fn workload(fields: Value) -> Value {
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "v1"}]}});
    let mut spec = json!({"selector": {"matchLabels": labels}, "template": template});
    spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    json!({"metadata": {"name": "web"}, "spec": spec})
}

/// The patch that gives a workload another image.
pub(crate) fn with_image(image: &str) -> Value {
    json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": image}]}}}})
}

/// The owned pods that count as replicas, once the controllers are idle.
pub(crate) async fn active_pods(h: &Harness) -> Vec<Pod> {
    h.wait_idle().await;
    h.list::<Pod>().await.into_iter().filter(|pod| pods::is_active(pod) && !pod.owner_references().is_empty()).collect()
}

/// Acts as the kubelet until all pods are ready and no more are created.
pub(crate) async fn run_pods(h: &Harness) -> Vec<Pod> {
    loop {
        let active = active_pods(h).await;
        match active.iter().find(|pod| !pods::is_ready(pod)) {
            Some(pod) => h.set_ready(&pod.name_any(), true).await,
            None => return active,
        };
    }
}

/// Calls `lose` on each pod of a workload with one replica, and asserts that replacements are delayed but still created.
pub(crate) async fn assert_backs_off(h: &Harness, lose: impl AsyncFn(&str)) {
    let lose_next = async || {
        let pod = h.until("there is a pod", async || active_pods(h).await.pop()).await;
        lose(&pod.name_any()).await;
    };
    // Delays of 0, 0, 1, 2, 4, 8, 16 and 32 seconds; the next is a minute, which is long enough to observe on a slow machine.
    for skipped_seconds in [0, 0, 1, 2, 4, 8, 16, 32] {
        lose_next().await;
        h.advance(Duration::from_secs(skipped_seconds)).await;
    }
    lose_next().await;
    h.advance(Duration::from_secs(10)).await;
    assert_eq!(active_pods(h).await, []);
    h.wait_event("BackOff").await;
    h.advance(Duration::from_secs(50)).await;
    h.until("the pod is replaced", async || active_pods(h).await.pop()).await;
}
