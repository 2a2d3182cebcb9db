//! The ResourceQuota plugin. A request's usage is added to the quota's status in the same transaction as its write. Only the quota controller
//! lowers the usage, when it recounts after a deletion.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;
use tricorn_meta::{Quantity, Status, json};
use tricorn_schema::usage::{self, ResourceList, parse_resource_list};

use crate::{AdmissionAttributes, ClusterReader, Operation};

/// If a quota limits one of these resources, every container must specify it.
const REQUIRED_RESOURCES: &[&str] = &["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];

/// How long a request waits for its namespace's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The requests of a namespace are charged one at a time. Namespaces are hashed onto this many locks.
const LOCK_STRIPES: usize = 64;

/// Rejects requests that would exceed a quota of their namespace, and computes the new usage for all others.
pub struct ResourceQuota {
    locks: [Arc<Mutex<()>>; LOCK_STRIPES],
}

impl Default for ResourceQuota {
    fn default() -> Self {
        Self { locks: std::array::from_fn(|_| Arc::default()) }
    }
}

impl ResourceQuota {
    fn namespace_lock(&self, namespace: &str) -> Arc<Mutex<()>> {
        let mut hasher = DefaultHasher::new();
        namespace.hash(&mut hasher);
        let at = hasher.finish() % LOCK_STRIPES as u64;
        self.locks[usize::try_from(at).unwrap_or(0)].clone()
    }
}

fn name(quota: &Value) -> &str {
    quota.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default()
}

/// The quota updates of a write, and the preconditions under which it may commit.
#[derive(Debug, Default)]
pub struct Charges {
    /// The quotas with their new usage, each with the resourceVersion at which it was read. They are stored in one transaction with the object,
    /// so no object exists uncharged and no charge exists without its object.
    pub quotas: Vec<Value>,
    /// The namespace's lock. Hold it until the write has finished.
    pub namespace_lock: Option<OwnedMutexGuard<()>>,
    /// The revision at which the namespace's quotas were listed, or `None` if no quota can apply. A quota that was written later may need to be
    /// charged too.
    pub listed_at_revision: Option<i64>,
    /// The quotas that were not charged only because the quota controller has yet to copy a limit from their spec to their status.
    pub pending_quotas: Vec<Arc<Value>>,
    /// The namespace of a new object, as it was read. If it has changed since, it may be terminating.
    pub namespace: Option<Arc<Value>>,
}

impl ResourceQuota {
    /// The plugin's name in kube-apiserver.
    pub const NAME: &str = "ResourceQuota";

    /// Charges the quotas that match the request, or rejects it.
    pub async fn charge(&self, request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<Charges, Status> {
        if !is_charged(request) {
            return Ok(Charges::default());
        }
        let listed = cluster.list("", "resourcequotas", request.namespace).await?;
        let no_charges = Charges { listed_at_revision: Some(listed.revision), ..Charges::default() };
        if !listed.items.iter().any(|quota| matches_scope(quota, request)) {
            return Ok(no_charges);
        }
        let (mut total, delta) = requested_usage(request);
        if request.is("resource.k8s.io", "resourceclaims", "") {
            total.extend(Box::pin(extended_resource_usage(request, cluster)).await?);
        }
        let requested = |quota: &Value| if was_in_scope(quota, request) { &delta } else { &total };
        // A request that is charged nothing does not wait for the lock.
        let costs = |quota: &Value| !matches!(check(request, quota, requested(quota)), Ok(None)) || is_pending(quota, requested(quota));
        if !listed.items.iter().any(|quota| matches_scope(quota, request) && costs(quota)) {
            return Ok(no_charges);
        }
        let timed_out = |_| Status::internal("resource quota evaluation timed out");
        let guard = timeout(LOCK_TIMEOUT, self.namespace_lock(request.namespace).lock_owned()).await.map_err(timed_out)?;
        // List again: earlier holders of the lock have charged the quotas.
        let listed = cluster.list("", "resourcequotas", request.namespace).await?;
        let mut charges = Charges { namespace_lock: Some(guard), listed_at_revision: Some(listed.revision), ..Charges::default() };
        for quota in listed.items.iter().filter(|quota| matches_scope(quota, request)) {
            match charge(request, cluster, quota, requested(quota)).await? {
                Some(charged) => charges.quotas.push(charged),
                None if is_pending(quota, requested(quota)) => charges.pending_quotas.push(quota.clone()),
                None => {}
            }
        }
        Ok(charges)
    }
}

/// Whether the quota's spec limits a requested resource that its status does not list yet.
fn is_pending(quota: &Value, requested: &ResourceList) -> bool {
    let names = |part: &str, name: &str| quota[part]["hard"].get(name).is_some();
    requested.iter().any(|(name, amount)| *amount > Quantity::ZERO && names("spec", name) && !names("status", name))
}

fn is_charged(request: &AdmissionAttributes<'_>) -> bool {
    let itself = request.subresource.is_empty() || request.is("", "pods", "resize");
    itself
        && !request.namespace.is_empty()
        && !matches!(request.resource.resource.as_str(), "namespaces" | "events")
        && match request.operation {
            Operation::Create => request.subresource.is_empty(),
            Operation::Update => matches!(request.resource.resource.as_str(), "pods" | "services" | "persistentvolumeclaims"),
            _ => false,
        }
}

fn matches_scope(quota: &Value, request: &AdmissionAttributes<'_>) -> bool {
    usage::matches_scopes(quota, &request.resource.group, &request.resource.resource, request.new_object())
}

/// Whether the object already matched the quota's scope before this update.
fn was_in_scope(quota: &Value, request: &AdmissionAttributes<'_>) -> bool {
    request.operation == Operation::Update
        && usage::matches_scopes(quota, &request.resource.group, &request.resource.resource, request.old_object())
}

/// Returns the object's total usage after the request, and its difference to the usage before.
fn requested_usage(request: &AdmissionAttributes<'_>) -> (ResourceList, ResourceList) {
    let used = |object: &Value| usage::usage(&request.resource.group, &request.resource.resource, object, None);
    let total = used(request.new_object());
    let mut delta = total.clone();
    for (name, before) in used(request.old_object()) {
        let now = total.get(&name).copied().unwrap_or(Quantity::ZERO);
        delta.insert(name, now - before);
    }
    (total, delta)
}

/// What a new ResourceClaim adds to the extended resources of its device classes.
async fn extended_resource_usage(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<ResourceList, Status> {
    let claim = request.new_object();
    let classes = cluster.list("resource.k8s.io", "deviceclasses", "").await?.items;
    let (mut claims, mut pods) = (Vec::new(), Vec::new());
    if claim["metadata"]["annotations"][usage::EXTENDED_CLAIM_ANNOTATION] == "true" {
        claims.extend(cluster.list("resource.k8s.io", "resourceclaims", request.namespace).await?.items);
        let mut owners = json::list(claim, "metadata.ownerReferences").iter();
        if let Some(owner) = owners.find(|owner| json::flag(owner, "controller")) {
            pods.extend(cluster.get_fresh("", "pods", request.namespace, json::text(owner, "name")).await?);
        }
    }
    let [classes, claims, pods] = [&classes[..], &claims, &pods].map(|objects| objects.iter().map(Arc::as_ref));
    Ok(usage::extended_resource_usage(claim, classes, claims, pods))
}

/// Charges one quota. The cached quota is enough to accept a request: if it is stale, the transaction fails and the request is charged again.
/// A rejection has no such check, so it is confirmed with a linearizable read.
async fn charge(
    request: &AdmissionAttributes<'_>,
    cluster: &dyn ClusterReader,
    quota: &Value,
    requested: &ResourceList,
) -> Result<Option<Value>, Status> {
    let rejection = match check(request, quota, requested) {
        Err(rejection) => rejection,
        checked => return checked,
    };
    match cluster.get_fresh("", "resourcequotas", request.namespace, name(quota)).await? {
        Some(fresh) if fresh.as_ref() != quota => check(request, &fresh, requested),
        Some(_) => Err(rejection),
        None => Ok(None),
    }
}

/// Returns the quota with its new usage, or `None` if the request adds nothing to it.
fn check(request: &AdmissionAttributes<'_>, quota: &Value, requested: &ResourceList) -> Result<Option<Value>, Status> {
    let hard = parse_resource_list(quota.pointer("/status/hard"));
    let used = parse_resource_list(quota.pointer("/status/used"));
    if request.operation == Operation::Create
        && let Err(missing) = check_required_resources(request, &hard)
    {
        return Err(request.forbidden(format!("failed quota: {}: {missing}", name(quota))));
    }
    // Only the controller lowers the usage, because its count may already exclude this object.
    let limited: ResourceList = requested
        .iter()
        .filter(|(name, delta)| hard.contains_key(*name) && **delta > Quantity::ZERO)
        .map(|(n, a)| (n.clone(), *a))
        .collect();
    if limited.is_empty() {
        return Ok(None);
    }
    let unknown: Vec<&str> = limited.keys().filter(|name| !used.contains_key(*name)).map(String::as_str).collect();
    if !unknown.is_empty() {
        return Err(request.forbidden(format!("status unknown for quota: {}, resources: {}", name(quota), unknown.join(","))));
    }
    let mut new_used: Map<String, Value> = quota.pointer("/status/used").and_then(Value::as_object).cloned().unwrap_or_default();
    let mut exceeded = Vec::new();
    for (name, amount) in &limited {
        let sum = used.get(name).map_or(*amount, |used| *used + *amount);
        if hard.get(name).is_some_and(|hard| sum > *hard) {
            exceeded.push(name.as_str());
        }
        new_used.insert(name.clone(), sum.to_string().into());
    }
    if !exceeded.is_empty() {
        let format = |of: &ResourceList| format_amounts(of, &exceeded);
        let why = format!(
            "exceeded quota: {}, requested: {}, used: {}, limited: {}",
            name(quota),
            format(&limited),
            format(&used),
            format(&hard)
        );
        return Err(request.forbidden(why));
    }
    let mut charged = quota.clone();
    json::set(&mut charged, "status.used", Value::Object(new_used));
    Ok(Some(charged))
}

/// Formats the named amounts as `cpu=1,memory=1Gi`.
fn format_amounts(amounts: &ResourceList, names: &[&str]) -> String {
    let parts: Vec<String> = names.iter().map(|name| format!("{name}={}", amounts.get(*name).copied().unwrap_or(Quantity::ZERO))).collect();
    parts.join(",")
}

/// Fails if a container does not specify a resource that the quota limits, since it could not be counted. Pod-level resources are exempt.
fn check_required_resources(request: &AdmissionAttributes<'_>, hard: &ResourceList) -> Result<(), String> {
    if !request.is("", "pods", "") {
        return Ok(());
    }
    let required: Vec<&str> = REQUIRED_RESOURCES.iter().copied().filter(|name| hard.contains_key(*name)).collect();
    let pod = request.new_object();
    if required.is_empty() || has_pod_level_resources(pod) {
        return Ok(());
    }
    let mut missing: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for container in
        ["/spec/containers", "/spec/initContainers"].into_iter().filter_map(|p| pod.pointer(p).and_then(Value::as_array)).flatten()
    {
        let own = usage::compute_resource_usage(container);
        let name = container.get("name").and_then(Value::as_str).unwrap_or_default();
        for resource in required.iter().filter(|resource| !own.contains_key(**resource)) {
            missing.entry(resource).or_default().push(name);
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    let parts: Vec<String> = missing.into_iter().map(|(resource, names)| format!("{resource} for: {}", names.join(","))).collect();
    Err(format!("must specify {}", parts.join("; ")))
}

/// Whether the pod specifies pod-level resources.
fn has_pod_level_resources(pod: &Value) -> bool {
    let parts = ["/spec/resources/requests", "/spec/resources/limits"];
    parts
        .iter()
        .flat_map(|part| parse_resource_list(pod.pointer(part)))
        .any(|(name, _)| matches!(name.as_str(), "cpu" | "memory") || name.starts_with("hugepages-"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_quota_is_pending_for_a_requested_resource_that_its_status_lacks() {
        let quota = json!({"spec": {"hard": {"pods": "9", "services": "9"}}, "status": {"hard": {"pods": "9"}}});
        let requests = [json!({"pods": "1"}), json!({"secrets": "1"}), json!({"services": "0"}), json!({"services": "1"})];
        assert_eq!(requests.map(|requested| is_pending(&quota, &parse_resource_list(Some(&requested)))), [false, false, false, true]);
    }
}
