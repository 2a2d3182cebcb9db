//! The NodeRestriction plugin.

mod audience;
mod pod_certificate;

use std::collections::BTreeSet;

use async_trait::async_trait;
use serde_json::Value;
use tricorn_authz::node_name_of;
use tricorn_meta::Status;
use tricorn_meta::json::{flag, list};

use crate::{AdmissionAttributes, ClusterReader, Operation, Plugin};

const NODES_GROUP: &str = "system:nodes";
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The labels under reserved prefixes that a kubelet may set on its node.
const KUBELET_LABELS: &[&str] = &[
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.kubernetes.io/region",
    "failure-domain.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];

/// The volume types and projections that need API objects other than ConfigMaps and Secrets, and how the error names those.
const VOLUME_REFERENCES: [(&str, &str); 6] = [
    ("persistentVolumeClaim", "persistentvolumeclaims"),
    ("ephemeral", "persistentvolumeclaims"),
    ("csi", "csidrivers (via CSI volumes)"),
    ("glusterfs", "endpoints (via glusterFS volumes)"),
    ("clusterTrustBundle", "clustertrustbundles"),
    ("podCertificate", "podcertificates"),
];

/// Limits a kubelet's writes to its own node and that node's pods, and rejects changes that would give it access to more.
pub struct NodeRestriction;

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

#[async_trait]
impl Plugin for NodeRestriction {
    fn name(&self) -> &'static str {
        "NodeRestriction"
    }

    fn validates(&self, request: &AdmissionAttributes<'_>) -> bool {
        request.operation != Operation::Connect && request.user.in_group(NODES_GROUP)
    }

    async fn validate(&self, request: &mut AdmissionAttributes<'_>, cluster: &dyn ClusterReader) -> Result<(), Status> {
        let Some(node) = node_name_of(request.user) else {
            return Err(request.forbidden(format!("could not determine node from user {:?}", request.user.name)));
        };
        match (request.resource.group.as_str(), request.resource.resource.as_str(), request.subresource) {
            ("", "pods", "") => admit_pod(request, cluster, node).await,
            ("", "pods", "status") => admit_pod_status(request, node),
            ("", "pods", "eviction") => admit_eviction(request, cluster, node).await,
            ("", "pods", other) => {
                Err(request.forbidden(format!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed")))
            }
            ("", "nodes", "" | "status") => admit_node(request, node),
            ("", "persistentvolumeclaims", "status") => admit_claim_status(request, node),
            ("", "persistentvolumeclaims", _) => Err(request.forbidden("may only update PVC status")),
            ("", "serviceaccounts", "token") => admit_token(request, cluster, node).await,
            ("coordination.k8s.io", "leases", _) => admit_lease(request, node),
            ("certificates.k8s.io", "certificatesigningrequests", _) => super::certificates::admit_node_csr(request),
            ("certificates.k8s.io", "podcertificaterequests", _) => pod_certificate::admit(request, cluster, node).await,
            ("storage.k8s.io", "csinodes", _) => admit_csi_node(request, node),
            ("resource.k8s.io", "resourceslices", _) => admit_resource_slice(request, node),
            _ => Ok(()),
        }
    }
}

async fn admit_pod(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, node: &str) -> Result<(), Status> {
    match request.operation {
        Operation::Create => admit_mirror_pod(request, cluster, node).await,
        Operation::Delete => {
            let known = request.old_object.clone();
            let pod = match known {
                Some(pod) => Some(pod),
                None => cluster.get("", "pods", request.namespace, request.name).await?,
            };
            let pod = pod.ok_or_else(|| Status::not_found("", "pods", request.name))?;
            if text(&pod, "/spec/nodeName") == node {
                return Ok(());
            }
            Err(request.forbidden(format!("node {node:?} can only delete pods with spec.nodeName set to itself")))
        }
        _ => Err(request.forbidden(format!(
            "unexpected operation {:?}, node {node:?} can only create and delete mirror pods",
            request.operation.as_str()
        ))),
    }
}

/// A kubelet may create only mirror pods. They must be bound to and owned by its node, and reference no other API object.
async fn admit_mirror_pod(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, node: &str) -> Result<(), Status> {
    let pod = request.new_object();
    if pod.pointer("/metadata/annotations").and_then(|a| a.get(MIRROR_ANNOTATION)).is_none() {
        return Err(
            request.forbidden(format!("pod does not have {MIRROR_ANNOTATION:?} annotation, node {node:?} can only create mirror pods"))
        );
    }
    if text(pod, "/spec/nodeName") != node {
        return Err(request.forbidden(format!("node {node:?} can only create pods with spec.nodeName set to itself")));
    }
    check_owner(request, cluster, node).await?;
    match referenced_kind(pod) {
        None => Ok(()),
        Some(what) => Err(request.forbidden(format!("node {node:?} can not create pods that reference {what}"))),
    }
}

/// Requires that the node is the pod's only owner.
async fn check_owner(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, node: &str) -> Result<(), Status> {
    let owner = match list(request.new_object(), "metadata.ownerReferences") {
        [owner] => owner,
        [] => &Value::Null,
        _ => return Err(request.forbidden(format!("node {node:?} can only create pods with a single owner reference set to itself"))),
    };
    if (text(owner, "/apiVersion"), text(owner, "/kind"), text(owner, "/name")) != ("v1", "Node", node) {
        return Err(request.forbidden(format!("node {node:?} can only create pods with an owner reference set to itself")));
    }
    if !flag(owner, "controller") {
        return Err(request.forbidden(format!("node {node:?} can only create pods with a controller owner reference set to itself")));
    }
    if flag(owner, "blockOwnerDeletion") {
        return Err(request.forbidden(format!("node {node:?} must not set blockOwnerDeletion on an owner reference")));
    }
    // Bypass the cache: a node creates its mirror pods right after it registers.
    let known = cluster.get_fresh("", "nodes", "", node).await?.ok_or_else(|| Status::not_found("", "nodes", node))?;
    let (owner_uid, uid) = (text(owner, "/uid"), text(&known, "/metadata/uid"));
    if owner_uid != uid {
        return Err(request.forbidden(format!("node {node} UID mismatch: expected {owner_uid} got {uid}")));
    }
    Ok(())
}

/// The kind of API object that the pod references, if any, worded for the error message.
fn referenced_kind(pod: &Value) -> Option<&'static str> {
    if !text(pod, "/spec/serviceAccountName").is_empty() {
        return Some("a service account");
    }
    if pod.pointer("/spec/resourceClaims").and_then(Value::as_array).is_some_and(|c| !c.is_empty()) {
        return Some("resourceclaims");
    }
    let has_field = |what: &[&str]| contains_key(pod.get("spec").unwrap_or(&Value::Null), what);
    if references_secrets(pod) {
        return Some("secrets");
    }
    if has_field(&["configMapKeyRef", "configMapRef", "configMap"]) {
        return Some("configmaps");
    }
    let volumes = list(pod, "spec.volumes");
    let sources = || volumes.iter().chain(volumes.iter().flat_map(|volume| list(volume, "projected.sources")));
    VOLUME_REFERENCES.into_iter().find(|(field, _)| sources().any(|source| source[field].is_object())).map(|(_, kind)| kind)
}

/// Whether a pod has a field that names a Secret. This does not cover projected volumes, which use `secret.name`.
pub(super) fn references_secrets(pod: &Value) -> bool {
    let fields = ["secretKeyRef", "secretName", "secretRef", "nodePublishSecretRef", "imagePullSecrets"];
    contains_key(pod.get("spec").unwrap_or(&Value::Null), &fields)
}

fn contains_key(value: &Value, keys: &[&str]) -> bool {
    match value {
        Value::Object(object) => object.iter().any(|(key, value)| keys.contains(&key.as_str()) || contains_key(value, keys)),
        Value::Array(list) => list.iter().any(|value| contains_key(value, keys)),
        _ => false,
    }
}

fn admit_pod_status(request: &AdmissionAttributes<'_>, node: &str) -> Result<(), Status> {
    if request.operation != Operation::Update {
        return Err(request.forbidden(format!("unexpected operation {:?}", request.operation.as_str())));
    }
    if text(request.old_object(), "/spec/nodeName") != node {
        return Err(request.forbidden(format!("node {node:?} can only update pod status for pods with spec.nodeName set to itself")));
    }
    let labels = |pod: &Value| pod.pointer("/metadata/labels").cloned().unwrap_or_default();
    if labels(request.old_object()) != labels(request.new_object()) {
        return Err(request.forbidden(format!("node {node:?} cannot update labels through pod status")));
    }
    // The node authorizer lets a node read any claim that these fields name. The typo "statues" is Kubernetes' own.
    for (field, description) in [
        ("resourceClaimStatuses", "resource claim statues"),
        ("extendedResourceClaimStatus", "extended resource claim status"),
        ("nodeAllocatableResourceClaimStatuses", "node allocatable resource claim statuses"),
    ] {
        let status = |pod: &Value| pod.get("status").and_then(|status| status.get(field)).cloned().unwrap_or_default();
        if status(request.old_object()) != status(request.new_object()) {
            return Err(request.forbidden(format!("node {node:?} cannot update {description}")));
        }
    }
    Ok(())
}

async fn admit_eviction(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, node: &str) -> Result<(), Status> {
    if request.operation != Operation::Create {
        return Err(request.forbidden(format!("unexpected operation {:?}", request.operation.as_str())));
    }
    let name = if request.name.is_empty() { text(request.new_object(), "/metadata/name") } else { request.name };
    if name.is_empty() {
        return Err(request.forbidden("could not determine pod from request data"));
    }
    let pod = cluster.get("", "pods", request.namespace, name).await?.ok_or_else(|| Status::not_found("", "pods", name))?;
    if text(&pod, "/spec/nodeName") != node {
        return Err(request.forbidden(format!("node {node} can only evict pods with spec.nodeName set to itself")));
    }
    Ok(())
}

fn admit_node(request: &AdmissionAttributes<'_>, node: &str) -> Result<(), Status> {
    let (old, new) = (request.old_object(), request.new_object());
    let name = match request.operation {
        Operation::Create => text(new, "/metadata/name"),
        _ => request.name,
    };
    if name != node {
        return Err(request.forbidden(format!("node {node:?} is not allowed to modify node {name:?}")));
    }
    if !matches!(request.operation, Operation::Create | Operation::Update) {
        return Ok(());
    }
    let forbidden = changed_labels(old, new).into_iter().filter(|l| is_reserved(l)).collect::<Vec<_>>();
    if !forbidden.is_empty() {
        let labels = forbidden.join(", ");
        return Err(request.forbidden(match request.operation {
            Operation::Create => format!("node {node:?} is not allowed to set the following labels: {labels}"),
            _ => format!("is not allowed to modify labels: {labels}"),
        }));
    }
    if request.operation == Operation::Update {
        let list = |o: &Value, pointer: &str| o.pointer(pointer).filter(|l| l.as_array().is_some_and(|l| !l.is_empty())).cloned();
        if list(old, "/spec/taints") != list(new, "/spec/taints") {
            return Err(request.forbidden(format!("node {node:?} is not allowed to modify taints")));
        }
        if list(old, "/metadata/ownerReferences") != list(new, "/metadata/ownerReferences") {
            return Err(request.forbidden(format!("node {node:?} is not allowed to modify ownerReferences")));
        }
    }
    Ok(())
}

fn changed_labels<'a>(old: &'a Value, new: &'a Value) -> BTreeSet<&'a str> {
    let labels = |o: &'a Value| o.pointer("/metadata/labels").and_then(Value::as_object);
    let (old, new) = (labels(old), labels(new));
    let keys = old.into_iter().chain(new).flat_map(|l| l.keys());
    keys.filter(|k| old.and_then(|l| l.get(*k)) != new.and_then(|l| l.get(*k))).map(String::as_str).collect()
}

/// Whether a node is forbidden to change this label on itself.
pub fn is_reserved(label: &str) -> bool {
    let Some((domain, _)) = label.split_once('/') else { return false };
    let of = |suffix: &str| domain == suffix || domain.strip_suffix(suffix).is_some_and(|d| d.ends_with('.'));
    if of("node-restriction.kubernetes.io") {
        return true;
    }
    if !of("kubernetes.io") && !of("k8s.io") {
        return false;
    }
    !KUBELET_LABELS.contains(&label) && !of("kubelet.kubernetes.io") && !of("node.kubernetes.io")
}

fn admit_claim_status(request: &AdmissionAttributes<'_>, node: &str) -> Result<(), Status> {
    if request.operation != Operation::Update {
        return Err(request.forbidden(format!("unexpected operation {:?}", request.operation.as_str())));
    }
    let protected_fields = |claim: &Value| {
        let mut claim = claim.clone();
        for path in [
            "status.conditions",
            "status.capacity",
            "status.allocatedResources",
            "status.allocatedResourceStatuses",
            "metadata.managedFields",
            "metadata.resourceVersion",
        ] {
            tricorn_meta::json::remove(&mut claim, path);
        }
        claim
    };
    if protected_fields(request.old_object()) != protected_fields(request.new_object()) {
        return Err(
            request.forbidden(format!("node {node:?} is not allowed to update fields other than status.quantity and status.conditions"))
        );
    }
    Ok(())
}

/// A kubelet may request only tokens that are bound to one of its pods, for that pod's service account.
async fn admit_token(request: &AdmissionAttributes<'_>, cluster: &dyn ClusterReader, node: &str) -> Result<(), Status> {
    let bound = request.new_object().pointer("/spec/boundObjectRef").unwrap_or(&Value::Null);
    if text(bound, "/kind") != "Pod" || text(bound, "/apiVersion") != "v1" || text(bound, "/name").is_empty() {
        return Err(request.forbidden("node requested token not bound to a pod"));
    }
    let (name, uid) = (text(bound, "/name"), text(bound, "/uid"));
    if uid.is_empty() {
        return Err(request.forbidden("node requested token with a pod binding without a uid"));
    }
    let pod = cluster.get("", "pods", request.namespace, name).await?.ok_or_else(|| Status::not_found("", "pods", name))?;
    if text(&pod, "/metadata/uid") != uid {
        let actual = text(&pod, "/metadata/uid");
        return Err(request.forbidden(format!("the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated: {actual}")));
    }
    if text(&pod, "/spec/nodeName") != node {
        return Err(request.forbidden("node requested token bound to a pod scheduled on a different node"));
    }
    if text(&pod, "/spec/serviceAccountName") != request.name {
        return Err(request.forbidden("node requested token for a service account that its pod does not run as"));
    }
    audience::check(request, cluster, &pod).await
}

fn admit_lease(request: &AdmissionAttributes<'_>, node: &str) -> Result<(), Status> {
    if request.namespace != NODE_LEASE_NAMESPACE {
        return Err(request.forbidden(format!("can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace")));
    }
    let name = if request.operation == Operation::Create { text(request.new_object(), "/metadata/name") } else { request.name };
    if name != node {
        return Err(request.forbidden("can only access node lease with the same name as the requesting node"));
    }
    Ok(())
}

fn admit_csi_node(request: &AdmissionAttributes<'_>, node: &str) -> Result<(), Status> {
    let name = if request.operation == Operation::Create { text(request.new_object(), "/metadata/name") } else { request.name };
    if name != node {
        return Err(request.forbidden("can only access CSINode with the same name as the requesting node"));
    }
    Ok(())
}

fn admit_resource_slice(request: &AdmissionAttributes<'_>, node: &str) -> Result<(), Status> {
    let (object, verb) = match request.operation {
        Operation::Create => (request.new_object(), "create"),
        Operation::Update => (request.old_object(), "update"),
        _ => (request.old_object(), "delete"),
    };
    // A deletecollection has no object. The authorizer has checked its field selector.
    if !object.is_null() && text(object, "/spec/nodeName") != node {
        return Err(request.forbidden(format!("can only {verb} ResourceSlice with the same NodeName as the requesting node")));
    }
    Ok(())
}
