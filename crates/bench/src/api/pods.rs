//! The pods workload. Pods are what a cluster writes most; a pod has hundreds of fields where a ConfigMap has twenty, and authorizers and
//! controllers inspect every pod.

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::core::Request;
use kube::{Api, Client, Resource};
use serde_json::{Value, json};

/// The number of requests in one pod's lifecycle.
pub(super) const REQUESTS: u64 = 2 + STATUS_PATCHES;
const STATUS_PATCHES: u64 = 3;
const CONTAINERS: [(&str, u16); 2] = [("web", 8080), ("proxy", 8081)];
const IMAGE: &str = "example.com/never-run:1";

/// The pods of one run. Their service account and their node are named after the run. That node does not exist, so no pod ever starts.
pub(super) struct Pods<'a> {
    pub client: &'a Client,
    pub namespace: &'a str,
    pub run: &'a str,
}

impl Pods<'_> {
    /// Creates the service account.
    pub async fn set_up(&self) -> Result<()> {
        let metadata = ObjectMeta { name: Some(self.run.to_owned()), ..ObjectMeta::default() };
        let account = ServiceAccount { metadata, ..ServiceAccount::default() };
        self.accounts().create(&PostParams::default(), &account).await.map(drop).context("create the pods' service account")
    }

    /// Deletes the service account.
    pub async fn tear_down(&self) -> Result<()> {
        self.accounts().delete(self.run, &DeleteParams::default()).await.map(drop).context("delete the pods' service account")
    }

    /// Creates a pod, patches its status as a kubelet would, and deletes it.
    pub async fn run_lifecycle(&self, name: &str) -> Result<()> {
        let pods = Request::new(Pod::url_path(&(), Some(self.namespace)));
        self.client.request_text(pods.create(&PostParams::default(), serde_json::to_vec(&self.pod(name))?)?).await?;
        let patched = async {
            let kubelet = PatchParams { field_manager: Some("kubelet".to_owned()), ..PatchParams::default() };
            for restarts in 0..STATUS_PATCHES {
                self.client.request_text(pods.patch_subresource("status", name, &kubelet, &Patch::Strategic(status(restarts)))?).await?;
            }
            Ok(())
        };
        let patched = patched.await;
        self.client.request_text(pods.delete(name, &DeleteParams::default().grace_period(0))?).await?;
        patched
    }

    fn accounts(&self) -> Api<ServiceAccount> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    fn pod(&self, name: &str) -> Value {
        let containers = CONTAINERS.map(|(name, port)| {
            let env: Vec<_> = (0..6).map(|number| json!({"name": format!("SETTING_{number}"), "value": "some value"})).collect();
            json!({"name": name, "image": IMAGE, "env": env, "ports": [{"name": name, "containerPort": port}],
                "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
                "readinessProbe": {"httpGet": {"path": "/", "port": port}}, "volumeMounts": [{"name": "settings", "mountPath": "/settings"}]})
        });
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {super::objects::RUN_LABEL: self.run}},
            "spec": {"nodeName": self.run, "serviceAccountName": self.run, "containers": containers,
                "volumes": [{"name": "settings", "configMap": {"name": self.run}}]}})
    }
}

fn status(restarts: u64) -> Value {
    let since = format!("2026-01-01T00:00:{restarts:02}Z");
    let conditions = ["PodScheduled", "Initialized", "ContainersReady", "Ready"]
        .map(|what| json!({"type": what, "status": "True", "lastTransitionTime": since}));
    let containers = CONTAINERS.map(|(name, _)| {
        json!({"name": name, "image": IMAGE, "imageID": IMAGE, "ready": true, "restartCount": restarts, "state": {"running": {"startedAt": since}}})
    });
    json!({"status": {"phase": "Running", "podIP": "192.0.2.1", "conditions": conditions, "containerStatuses": containers}})
}
