//! The RuntimeClass plugin.

use async_trait::async_trait;
use serde_json::Value;
use tricorn_meta::Status;
use tricorn_meta::json::{int, list, set, text};

use crate::{AdmissionAttributes, ClusterReader, Plugin};

/// Adds the overhead, node selector and tolerations of its RuntimeClass to a new pod.
pub struct RuntimeClass;

fn class_name<'r>(request: &'r AdmissionAttributes<'_>) -> &'r str {
    request.new_object().pointer("/spec/runtimeClassName").and_then(Value::as_str).unwrap_or_default()
}

async fn find(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<std::sync::Arc<Value>, Status> {
    let name = class_name(request);
    let found = match cluster.get("node.k8s.io", "runtimeclasses", "", name).await? {
        Some(class) => Some(class),
        None => cluster.get_fresh("node.k8s.io", "runtimeclasses", "", name).await?,
    };
    found.ok_or_else(|| request.forbidden(format!("pod rejected: RuntimeClass {name:?} not found")))
}

#[async_trait]
impl Plugin for RuntimeClass {
    fn name(&self) -> &'static str {
        "RuntimeClass"
    }

    fn mutates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.creates("", "pods") && !class_name(request).is_empty()
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.creates("", "pods") && request.new_object().pointer("/spec/overhead").is_some_and(|o| !o.is_null())
    }

    async fn mutate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let class = find(request, cluster).await?;
        set_overhead(request, &class)?;
        let Some(scheduling) = class.get("scheduling").filter(|s| !s.is_null()) else { return Ok(()) };
        merge_selector(request, scheduling)?;
        if let Some(pod) = request.object.as_mut() {
            merge_tolerations(pod, list(scheduling, "tolerations"));
        }
        Ok(())
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let without = "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
        if class_name(request).is_empty() {
            return Err(request.forbidden(without));
        }
        let class = find(request, cluster).await?;
        match class.pointer("/overhead/podFixed") {
            None => Err(request.forbidden(without)),
            Some(fixed) if Some(fixed) != request.new_object().pointer("/spec/overhead") => {
                Err(request.forbidden("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"))
            }
            Some(_) => Ok(()),
        }
    }
}

fn set_overhead(request: &mut AdmissionAttributes<'_>, class: &Value) -> Result<(), Status> {
    let Some(fixed) = class.pointer("/overhead/podFixed").filter(|f| f.as_object().is_some_and(|f| !f.is_empty())) else { return Ok(()) };
    let sent = request.new_object().pointer("/spec/overhead").filter(|o| o.as_object().is_some_and(|o| !o.is_empty()));
    if sent.is_some_and(|sent| sent != fixed) {
        return Err(request.forbidden("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"));
    }
    if let Some(pod) = request.object.as_mut() {
        set(pod, "spec.overhead", fixed.clone());
    }
    Ok(())
}

/// Adds a class's tolerations. If one toleration covers another, only the wider one is kept.
fn merge_tolerations(pod: &mut Value, added: &[Value]) {
    let mut all: Vec<Value> = Vec::new();
    for one in list(pod, "spec.tolerations").iter().chain(added) {
        if !all.iter().any(|other| covers(other, one)) {
            all.retain(|other| !covers(one, other));
            all.push(one.clone());
        }
    }
    if !all.is_empty() {
        set(pod, "spec.tolerations", all);
    }
}

/// Whether `wide` tolerates every taint that `narrow` does, for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let is_any = |toleration| text(toleration, "operator") == "Exists";
    let is_open_or_same = |field| text(wide, field).is_empty() || text(wide, field) == text(narrow, field);
    let seconds = |toleration| int(toleration, "tolerationSeconds").unwrap_or(i64::MAX);
    let of_value = is_any(wide) || ["key", "operator", "value"].iter().all(|field| text(wide, field) == text(narrow, field));
    of_value && is_open_or_same("key") && is_open_or_same("effect") && seconds(wide) >= seconds(narrow)
}

fn merge_selector(request: &mut AdmissionAttributes<'_>, scheduling: &Value) -> Result<(), Status> {
    let Some(selector) = scheduling.get("nodeSelector").and_then(Value::as_object).filter(|s| !s.is_empty()) else { return Ok(()) };
    let own = request.new_object().pointer("/spec/nodeSelector");
    let conflict = selector.iter().find(|(key, value)| own.and_then(|o| o.get(key.as_str())).is_some_and(|own| own != *value));
    if let Some((key, value)) = conflict {
        let own = own.and_then(|o| o.get(key)).and_then(Value::as_str).unwrap_or_default();
        let wanted = value.as_str().unwrap_or_default();
        return Err(request
            .forbidden(format!("conflict: runtimeClass.scheduling.nodeSelector[{key}] = {wanted}; pod.spec.nodeSelector[{key}] = {own}")));
    }
    if let Some(own) = request.object.as_mut().and_then(|pod| tricorn_meta::json::ensure_object(pod, "spec.nodeSelector")) {
        own.extend(selector.iter().map(|(key, value)| (key.clone(), value.clone())));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn merging_keeps_the_wider_toleration() {
        let equal = json!({"key": "k", "operator": "Equal", "value": "v", "effect": "NoExecute"});
        let any_value = json!({"key": "k", "operator": "Exists"});
        let for_a_while = json!({"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
        for (own, added, expected) in [
            (&equal, &equal, vec![&equal]),
            (&equal, &any_value, vec![&any_value]),
            (&any_value, &equal, vec![&any_value]),
            (&equal, &for_a_while, vec![&equal, &for_a_while]),
        ] {
            let mut pod = json!({"spec": {"tolerations": [own]}});
            merge_tolerations(&mut pod, std::slice::from_ref(added));
            assert_eq!(pod["spec"]["tolerations"], json!(expected), "{own} and {added}");
        }
    }
}
