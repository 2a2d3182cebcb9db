//! The pod load: what a cluster writes most. A pod has some hundred fields where a ConfigMap has twenty, and authorizers and controllers look at each.

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::core::Request;
use kube::{Api, Client, Resource};
use serde_json::{Value, json};

/// Requests in the life of one pod.
pub(super) const REQUESTS: u64 = 2 + STATUSES;
const STATUSES: u64 = 3;
const CONTAINERS: [(&str, u16); 2] = [("web", 8080), ("proxy", 8081)];
const IMAGE: &str = "example.com/never-run:1";

/// The pods of one run. Their service account and their node, which is not there, have the name of the run: so none is ever started.
pub(super) struct Pods<'a> {
    pub client: &'a Client,
    pub namespace: &'a str,
    pub run: &'a str,
}

impl Pods<'_> {
    /// Makes what they need.
    pub async fn begin(&self) -> Result<()> {
        let metadata = ObjectMeta { name: Some(self.run.to_owned()), ..ObjectMeta::default() };
        let account = ServiceAccount { metadata, ..ServiceAccount::default() };
        self.accounts().create(&PostParams::default(), &account).await.map(drop).context("make the pods' service account")
    }

    /// Takes that away again.
    pub async fn end(&self) -> Result<()> {
        self.accounts().delete(self.run, &DeleteParams::default()).await.map(drop).context("delete the pods' service account")
    }

    /// One pod is made, has its status written as by a kubelet, and is deleted.
    pub async fn life(&self, name: &str) -> Result<()> {
        let pods = Request::new(Pod::url_path(&(), Some(self.namespace)));
        self.client.request_text(pods.create(&PostParams::default(), serde_json::to_vec(&self.pod(name))?)?).await?;
        let lived = async {
            let kubelet = PatchParams { field_manager: Some("kubelet".to_owned()), ..PatchParams::default() };
            for restarts in 0..STATUSES {
                self.client.request_text(pods.patch_subresource("status", name, &kubelet, &Patch::Strategic(status(restarts)))?).await?;
            }
            Ok(())
        };
        let lived = lived.await;
        self.client.request_text(pods.delete(name, &DeleteParams::default().grace_period(0))?).await?;
        lived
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
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {super::objects::RUN: self.run}},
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
