//! The objects that the loads create.

use serde_json::{Value, json};

use super::nodes::OWNER_LABEL;

/// The label that says which load a pod belongs to.
pub(super) const GROUP_LABEL: &str = "tricorn-bench-load";

/// Where the objects of a load go.
#[derive(Clone)]
pub(super) struct Scope {
    /// The name of the run, and of its nodes.
    pub run: String,
    pub group: String,
    pub namespace: String,
}

impl Scope {
    pub fn new(run: &str, group: &str) -> Self {
        Self { run: run.to_owned(), group: group.to_owned(), namespace: format!("{run}-{group}") }
    }

    /// The label selector of the load's objects, in all namespaces.
    pub fn selector(&self) -> String {
        format!("{OWNER_LABEL}={},{GROUP_LABEL}={}", self.run, self.group)
    }

    /// The metadata of a cluster-scoped object.
    pub fn cluster_metadata(&self, name: &str) -> Value {
        json!({"name": name, "labels": {OWNER_LABEL: self.run, GROUP_LABEL: self.group}})
    }

    pub fn metadata(&self, name: &str) -> Value {
        let mut metadata = self.cluster_metadata(name);
        metadata["namespace"] = json!(self.namespace);
        metadata
    }

    /// A typical web server that can run only on the run's nodes.
    pub fn pod_template(&self, app: &str) -> Value {
        let probe = |path: &str| json!({"httpGet": {"path": path, "port": "http"}, "periodSeconds": 10, "timeoutSeconds": 2});
        json!({
            "metadata": {
                "labels": {OWNER_LABEL: self.run, GROUP_LABEL: self.group, "app": app, "tier": "backend", "version": "1"},
                "annotations": {"prometheus.io/scrape": "true", "prometheus.io/port": "8080"},
            },
            "spec": {
                "nodeSelector": {OWNER_LABEL: self.run},
                "tolerations": [{"key": OWNER_LABEL, "operator": "Equal", "value": self.run, "effect": "NoSchedule"}],
                "terminationGracePeriodSeconds": 5,
                "volumes": [{"name": "cache", "emptyDir": {}}],
                "containers": [{
                    "name": "app", "image": "registry.invalid/team/app-1:1",
                    "ports": [{"name": "http", "containerPort": 8080}],
                    "env": [
                        {"name": "LOG_LEVEL", "value": "info"},
                        {"name": "DATABASE_URL", "value": "postgres://database.invalid:5432/app"},
                        {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                    ],
                    "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
                    "readinessProbe": probe("/ready"), "livenessProbe": probe("/healthy"),
                    "volumeMounts": [{"name": "cache", "mountPath": "/cache"}],
                }],
            },
        })
    }

    /// A pod with the label `app`, and with the fields of `spec` added to the template's.
    pub fn pod(&self, app: &str, number: usize, spec: &Value) -> Value {
        let mut pod = self.pod_template(app);
        (pod["metadata"]["name"], pod["metadata"]["namespace"]) = (json!(format!("{app}-{number}")), json!(self.namespace));
        merge(&mut pod["spec"], spec);
        pod
    }

    /// A Deployment, StatefulSet or DaemonSet: a selector and a template, with the fields of `spec`.
    pub fn workload(&self, name: &str, spec: &Value) -> Value {
        let selector = json!({"matchLabels": {"app": name}});
        let mut workload = json!({"metadata": self.metadata(name), "spec": {"selector": selector, "template": self.pod_template(name)}});
        merge(&mut workload["spec"], spec);
        workload
    }

    /// The Service of the workload with this name.
    pub fn service(&self, name: &str) -> Value {
        let ports = json!([{"name": "http", "port": 80, "targetPort": "http"}]);
        json!({"metadata": self.metadata(name), "spec": {"selector": {"app": name}, "ports": ports}})
    }
}

fn merge(target: &mut Value, fields: &Value) {
    for (name, value) in fields.as_object().into_iter().flatten() {
        target[name] = value.clone();
    }
}
