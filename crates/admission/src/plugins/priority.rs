//! The Priority plugin.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::Status;

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

const GROUP: &str = "scheduling.k8s.io";
const RESOURCE: &str = "priorityclasses";
const DEFAULT_PREEMPTION_POLICY: &str = "PreemptLowerPriority";

/// The classes that exist in every cluster, with their values.
const SYSTEM_CLASSES: [(&str, i64); 2] = [("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];

/// Resolves a pod's priority class to its priority and preemption policy. Also protects the system classes and allows only one default class.
pub struct Priority;

#[async_trait]
impl Plugin for Priority {
    fn name(&self) -> &'static str {
        "Priority"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.writes("", "pods")
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.is(GROUP, RESOURCE, "")
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        if let Some(stored) = request.old_object.clone() {
            keep_resolved_fields(request, &stored);
            return Ok(());
        }
        let name = request.new_object().pointer("/spec/priorityClassName").and_then(Value::as_str).unwrap_or_default().to_owned();
        let class = if name.is_empty() { default_class(cluster).await? } else { Some(find(request, cluster, &name).await?) };
        let class = class.unwrap_or_default();
        check_client_values(request, &class)?;
        if let Some(spec) = request.object.as_mut().and_then(|pod| tricorn_meta::json::ensure_object(pod, "spec")) {
            if !class.name.is_empty() {
                spec.insert("priorityClassName".into(), class.name.into());
            }
            spec.insert("priority".into(), class.value.into());
            spec.insert("preemptionPolicy".into(), class.policy.into());
        }
        Ok(())
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        if request.operation == Operation::Delete && SYSTEM_CLASSES.iter().any(|(name, _)| *name == request.name) {
            return Err(request.forbidden("this is a system priority class and cannot be deleted"));
        }
        let new = request.new_object();
        if new.get("globalDefault").and_then(Value::as_bool) != Some(true) {
            return Ok(());
        }
        let own = new.pointer("/metadata/name");
        for other in cluster.list(GROUP, RESOURCE, "").await?.items {
            let name = other.pointer("/metadata/name");
            if name != own && other.get("globalDefault").and_then(Value::as_bool) == Some(true) {
                let name = name.and_then(Value::as_str).unwrap_or_default();
                return Err(request.forbidden(format!("PriorityClass {name} is already marked as default. Only one default can exist")));
            }
        }
        Ok(())
    }
}

struct Class {
    name: String,
    value: i64,
    policy: String,
}

impl Default for Class {
    fn default() -> Self {
        Self { name: String::new(), value: 0, policy: DEFAULT_PREEMPTION_POLICY.to_owned() }
    }
}

impl Class {
    fn of(object: &Value) -> Class {
        Class {
            name: object.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default().to_owned(),
            value: object.get("value").and_then(Value::as_i64).unwrap_or_default(),
            policy: object.get("preemptionPolicy").and_then(Value::as_str).unwrap_or(DEFAULT_PREEMPTION_POLICY).to_owned(),
        }
    }
}

/// Copies the resolved fields from the stored pod if an update omits them.
fn keep_resolved_fields(request: &mut AdmissionAttributes<'_>, stored: &Arc<Value>) {
    let Some(spec) = request.object.as_mut().and_then(|pod| pod.get_mut("spec")).and_then(Value::as_object_mut) else { return };
    for field in ["priority", "preemptionPolicy"] {
        if let (None | Some(Value::Null), Some(value)) = (spec.get(field), stored.pointer(&format!("/spec/{field}"))) {
            spec.insert(field.into(), value.clone());
        }
    }
}

async fn find(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, name: &str) -> Result<Class, Status> {
    if let Some(object) = cluster.get(GROUP, RESOURCE, "", name).await? {
        return Ok(Class::of(&object));
    }
    if let Some((name, value)) = SYSTEM_CLASSES.iter().find(|(system, _)| *system == name) {
        return Ok(Class { name: (*name).to_owned(), value: *value, policy: DEFAULT_PREEMPTION_POLICY.to_owned() });
    }
    match cluster.get_fresh(GROUP, RESOURCE, "", name).await? {
        Some(object) => Ok(Class::of(&object)),
        None => Err(request.forbidden(format!("no PriorityClass with name {name} was found"))),
    }
}

/// The class with `globalDefault`. If there are several, the one with the lowest value.
async fn default_class(cluster: &dyn ClusterReader) -> Result<Option<Class>, Status> {
    let classes = cluster.list(GROUP, RESOURCE, "").await?.items;
    let defaults = classes.iter().filter(|c| c.get("globalDefault").and_then(Value::as_bool) == Some(true));
    Ok(defaults.map(|c| Class::of(c)).min_by_key(|c| c.value))
}

/// If the client set `priority` or `preemptionPolicy`, they must equal those of the class.
fn check_client_values(request: &AdmissionAttributes<'_>, class: &Class) -> Result<(), Status> {
    let spec = request.new_object().get("spec").unwrap_or(&Value::Null);
    if let Some(sent) = spec.get("priority").and_then(Value::as_i64)
        && sent != class.value
    {
        return Err(request.forbidden(format!(
            "the integer value of priority ({sent}) must not be provided in pod spec; priority admission controller computed {} from the given PriorityClass name",
            class.value
        )));
    }
    if let Some(sent) = spec.get("preemptionPolicy").and_then(Value::as_str)
        && sent != class.policy
    {
        return Err(request.forbidden(format!(
            "the string value of PreemptionPolicy ({sent}) must not be provided in pod spec; priority admission controller computed {} from the given PriorityClass name",
            class.policy
        )));
    }
    Ok(())
}
