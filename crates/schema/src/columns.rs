//! Table output: the columns that `kubectl get` prints for each kind. Those for `-o wide` have a priority above 0.

mod auth;
mod cell;
mod cluster;
mod descriptions;
mod event;
mod network;
mod node;
mod pod;
mod storage;
mod workload;

use serde_json::{Value, json};
use tricorn_meta::Timestamp;
use tricorn_meta::json::{int, text};

use cell::{Cell, Column, col};

/// Converts objects to a `meta.k8s.io/v1` Table. The caller adds the objects to the rows if the client asked for them.
pub fn table(group: &str, kind: &str, objects: &[&Value], now: Timestamp) -> Value {
    let columns = columns(group, kind);
    let texts = descriptions::descriptions(group, kind);
    let definitions: Vec<Value> = columns.iter().map(|column| column.definition(&texts)).collect();
    let is_pod = (group, kind) == ("", "Pod");
    let mut rows: Vec<Value> = objects.iter().map(|object| row(columns, is_pod, object, now)).collect();
    if (group, kind) == ("storage.k8s.io", "StorageClass") {
        storage::mark_effective_default(objects, &mut rows);
    }
    json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": {}, "columnDefinitions": definitions, "rows": rows})
}

/// The objects in display order: list order, except that FlowSchemas are sorted by matching precedence.
pub fn sort_for_display<'a>(group: &str, kind: &str, objects: &[&'a Value]) -> Vec<&'a Value> {
    let mut objects = objects.to_vec();
    if (group, kind) == ("flowcontrol.apiserver.k8s.io", "FlowSchema") {
        let sort_key = |schema: &'a Value| (int(schema, "spec.matchingPrecedence"), text(schema, "metadata.name"));
        objects.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
    }
    objects
}

/// One object's row.
fn row(columns: &[Column], is_pod: bool, object: &Value, now: Timestamp) -> Value {
    let cells: Vec<Value> = columns.iter().map(|column| column.cell(object, now)).collect();
    match is_pod.then(|| pod::completed_condition(object)).flatten() {
        Some(condition) => json!({"cells": cells, "conditions": [condition]}),
        None => json!({"cells": cells}),
    }
}

/// The columns of kinds that define none.
const DEFAULT_COLUMNS: &[Column] = &[col("Name", Cell::Name), col("Created At", Cell::Created)];

fn columns(group: &str, kind: &str) -> &'static [Column] {
    match (group, kind) {
        ("", "Pod") => pod::POD,
        ("", "PodTemplate") => workload::POD_TEMPLATE,
        ("apps", "Deployment") => workload::DEPLOYMENT,
        ("", "ReplicationController") | ("apps", "ReplicaSet") => workload::REPLICAS,
        ("apps", "StatefulSet") => workload::STATEFUL_SET,
        ("apps", "DaemonSet") => workload::DAEMON_SET,
        ("apps", "ControllerRevision") => workload::CONTROLLER_REVISION,
        ("batch", "Job") => workload::JOB,
        ("batch", "CronJob") => workload::CRON_JOB,
        ("autoscaling", "HorizontalPodAutoscaler") => workload::AUTOSCALER,
        ("autoscaling", "Scale") => workload::SCALE,
        ("policy", "PodDisruptionBudget") => workload::BUDGET,
        ("", "Service") => network::SERVICE,
        ("", "Endpoints") => network::ENDPOINTS,
        ("discovery.k8s.io", "EndpointSlice") => network::SLICE,
        ("networking.k8s.io", "Ingress") => network::INGRESS,
        ("networking.k8s.io", "IngressClass") => network::INGRESS_CLASS,
        ("networking.k8s.io", "NetworkPolicy") => network::POLICY,
        ("networking.k8s.io", "ServiceCIDR") => network::SERVICE_CIDR,
        ("networking.k8s.io", "IPAddress") => network::IP_ADDRESS,
        ("", "Node") => node::NODE,
        ("" | "events.k8s.io", "Event") => event::EVENT,
        ("", "PersistentVolume") => storage::VOLUME,
        ("", "PersistentVolumeClaim") => storage::CLAIM,
        ("storage.k8s.io", "StorageClass") => storage::CLASS,
        ("storage.k8s.io", "CSINode") => storage::CSI_NODE,
        ("storage.k8s.io", "CSIDriver") => storage::CSI_DRIVER,
        ("storage.k8s.io", "CSIStorageCapacity") => storage::CSI_CAPACITY,
        ("storage.k8s.io", "VolumeAttachment") => storage::ATTACHMENT,
        ("storage.k8s.io", "VolumeAttributesClass") => storage::ATTRIBUTES,
        ("rbac.authorization.k8s.io", "Role" | "ClusterRole") => DEFAULT_COLUMNS,
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => auth::BINDING,
        ("certificates.k8s.io", "CertificateSigningRequest") => auth::CSR,
        ("certificates.k8s.io", "ClusterTrustBundle") => auth::TRUST_BUNDLE,
        ("certificates.k8s.io", "PodCertificateRequest") => auth::POD_CERTIFICATE_REQUEST,
        ("", "ServiceAccount") => auth::SERVICE_ACCOUNT,
        ("", "Secret") => auth::SECRET,
        _ => cluster::columns(group, kind).unwrap_or(DEFAULT_COLUMNS),
    }
}

#[cfg(test)]
mod tests;
