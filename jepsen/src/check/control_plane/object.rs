//! Kubernetes objects, reduced to the fields that the checkers read.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// An observed kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants are Kubernetes' kinds")]
pub enum Kind {
    ClusterRole,
    ConfigMap,
    CronJob,
    Job,
    Node,
    PersistentVolume,
    PersistentVolumeClaim,
    Pod,
    PodDisruptionBudget,
    Service,
    StatefulSet,
}

impl Kind {
    /// All observed kinds.
    pub const ALL: [Self; 11] = [
        Self::ClusterRole,
        Self::ConfigMap,
        Self::CronJob,
        Self::Job,
        Self::Node,
        Self::PersistentVolume,
        Self::PersistentVolumeClaim,
        Self::Pod,
        Self::PodDisruptionBudget,
        Self::Service,
        Self::StatefulSet,
    ];

    /// Its API version, its resource, and the fields of its spec and status that are kept.
    fn definition(self) -> (&'static str, &'static str, &'static [&'static str]) {
        match self {
            Self::ClusterRole => ("rbac.authorization.k8s.io/v1", "clusterroles", &[]),
            Self::ConfigMap => ("v1", "configmaps", &[]),
            Self::CronJob => ("batch/v1", "cronjobs", &["schedule", "lastScheduleTime"]),
            Self::Job => (
                "batch/v1",
                "jobs",
                &["completions", "completionMode", "succeeded", "failed", "uncountedTerminatedPods", "completedIndexes", "conditions"],
            ),
            Self::Node => ("v1", "nodes", &["podCIDRs", "unschedulable", "allocatable"]),
            Self::PersistentVolume => ("v1", "persistentvolumes", &["claimRef", "storageClassName", "phase"]),
            Self::PersistentVolumeClaim => ("v1", "persistentvolumeclaims", &["volumeName", "storageClassName", "phase"]),
            Self::Pod => ("v1", "pods", &["nodeName", "containers", "phase", "conditions"]),
            Self::PodDisruptionBudget => {
                ("policy/v1", "poddisruptionbudgets", &["minAvailable", "disruptionsAllowed", "currentHealthy", "disruptedPods"])
            }
            Self::Service => ("v1", "services", &["clusterIPs", "ports"]),
            Self::StatefulSet => ("apps/v1", "statefulsets", &["replicas"]),
        }
    }

    /// Its `apiVersion`.
    pub fn api_version(self) -> &'static str {
        self.definition().0
    }

    /// Whether its objects are in namespaces.
    pub fn is_namespaced(self) -> bool {
        !matches!(self, Self::ClusterRole | Self::Node | Self::PersistentVolume)
    }

    /// The path of its objects in `namespace`, or of all of them if that is empty.
    pub fn path(self, namespace: &str) -> String {
        let (version, resource, _) = self.definition();
        let root = if version == "v1" { "api" } else { "apis" };
        match namespace {
            "" => format!("/{root}/{version}/{resource}"),
            _ => format!("/{root}/{version}/namespaces/{namespace}/{resource}"),
        }
    }

    /// The kind that a reference names, if it is observed.
    pub fn of_owner(reference: &OwnerReference) -> Option<Self> {
        serde_json::from_value(Value::from(reference.kind.as_str())).ok()
    }
}

/// One version of an object.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Object {
    /// Its kind.
    pub kind: Kind,
    /// Its metadata.
    pub metadata: ObjectMeta,
    /// Part of its spec.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub spec: Value,
    /// Part of its status.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub status: Value,
}

/// Removes all but the `kept` fields from an object, or from each object of an array.
fn retain(value: Option<&mut Value>, kept: &[&str]) {
    match value {
        Some(Value::Object(fields)) => fields.retain(|name, _| kept.contains(&name.as_str())),
        Some(Value::Array(items)) => items.iter_mut().for_each(|item| retain(Some(item), kept)),
        _ => {}
    }
}

/// The items of an array; none for any other value.
pub(super) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

impl Object {
    /// Reduces an object as the API serves it.
    pub fn from_api(kind: Kind, mut served: Value) -> serde_json::Result<Self> {
        let mut take = |field: &str| served.get_mut(field).map(Value::take).unwrap_or_default();
        let (metadata, mut spec, mut status) = (take("metadata"), take("spec"), take("status"));
        retain(Some(&mut spec), kind.definition().2);
        retain(Some(&mut status), kind.definition().2);
        retain(spec.get_mut("containers"), &["resources"]);
        retain(status.get_mut("conditions"), &["type", "status", "reason"]);
        Ok(Self { kind, metadata: ObjectMeta { managed_fields: None, ..serde_json::from_value(metadata)? }, spec, status })
    }

    /// Its name.
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// Its namespace; empty if it is cluster-scoped.
    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// Its UID.
    pub fn uid(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    /// The revision that wrote this version, or that deleted the object.
    pub fn revision(&self) -> i64 {
        self.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Its path in the API.
    pub fn path(&self) -> String {
        format!("{}/{}", self.kind.path(self.namespace()), self.name())
    }

    /// Whether its deletion has begun.
    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Whether it has this finalizer.
    pub fn has_finalizer(&self, finalizer: &str) -> bool {
        self.metadata.finalizers.iter().flatten().any(|name| name == finalizer)
    }

    /// Its owner references.
    pub fn owners(&self) -> &[OwnerReference] {
        self.metadata.owner_references.as_deref().unwrap_or_default()
    }

    /// The UID of its controller, if that is of this kind.
    pub fn controller(&self, kind: Kind) -> Option<&str> {
        let controller = self.owners().iter().find(|owner| owner.controller == Some(true))?;
        (Kind::of_owner(controller) == Some(kind)).then_some(&controller.uid)
    }

    /// The value of a label, or else of an annotation.
    pub fn tag(&self, key: &str) -> Option<&str> {
        [&self.metadata.labels, &self.metadata.annotations].into_iter().flatten().find_map(|tags| tags.get(key)).map(String::as_str)
    }

    /// Its `status.phase`.
    pub fn phase(&self) -> &str {
        self.status["phase"].as_str().unwrap_or_default()
    }

    /// Whether this condition is true.
    pub fn is(&self, condition: &str) -> bool {
        items(&self.status["conditions"]).any(|found| found["type"] == condition && found["status"] == "True")
    }

    /// A pod's node.
    pub fn node(&self) -> Option<&str> {
        self.spec["nodeName"].as_str()
    }

    /// Whether a pod has succeeded or failed.
    pub fn has_ended(&self) -> bool {
        matches!(self.phase(), "Succeeded" | "Failed")
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace() {
            "" => write!(f, "{:?} {}", self.kind, self.name()),
            namespace => write!(f, "{:?} {namespace}/{}", self.kind, self.name()),
        }
    }
}

/// The objects that exist at one time.
#[derive(Debug, Clone, Default)]
pub struct State {
    objects: BTreeMap<String, Arc<Object>>,
}

impl State {
    /// Stores a version of an object, or removes the object. Returns the version before.
    pub fn apply(&mut self, object: &Arc<Object>, is_removed: bool) -> Option<Arc<Object>> {
        if is_removed { self.objects.remove(object.uid()) } else { self.objects.insert(object.uid().to_owned(), object.clone()) }
    }

    /// The object with this UID.
    pub fn get(&self, uid: &str) -> Option<&Object> {
        self.objects.get(uid).map(Arc::as_ref)
    }

    /// All objects.
    pub fn all(&self) -> impl Iterator<Item = &Object> {
        self.objects.values().map(Arc::as_ref)
    }

    /// The objects of a kind.
    pub fn of(&self, kind: Kind) -> impl Iterator<Item = &Object> {
        self.all().filter(move |object| object.kind == kind)
    }

    /// The objects of a kind in one namespace.
    pub fn within<'a>(&'a self, namespace: &'a str, kind: Kind) -> impl Iterator<Item = &'a Object> {
        self.of(kind).filter(move |object| object.namespace() == namespace)
    }

    /// The revision of each object, by UID.
    pub fn revisions(&self) -> BTreeMap<String, i64> {
        self.all().map(|object| (object.uid().to_owned(), object.revision())).collect()
    }
}
