//! Finds the objects that a pod or a PersistentVolume references.

use serde_json::Value;
use tricorn_meta::json::{get, list};

/// Kinds of objects that a node may reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum ObjectKind {
    Secret,
    ConfigMap,
    Claim,
    Volume,
    ResourceClaim,
    ServiceAccount,
    Pod,
    Attachment,
    Slice,
    CertificateRequest,
}

/// A referenced object, in the namespace of the referrer.
pub(super) type Reference = (ObjectKind, String);

fn text<'a>(value: &'a Value, path: &str) -> Option<&'a str> {
    get(value, path).and_then(Value::as_str).filter(|t| !t.is_empty())
}

/// The pod fields that this module and the graph read.
pub(crate) const POD_PATHS: &[&str] = &[
    "metadata.annotations",
    "metadata.deletionTimestamp",
    "metadata.name",
    "metadata.namespace",
    "spec.containers.env.valueFrom",
    "spec.containers.envFrom",
    "spec.ephemeralContainers",
    "spec.imagePullSecrets",
    "spec.initContainers.env.valueFrom",
    "spec.initContainers.envFrom",
    "spec.nodeName",
    "spec.resourceClaims",
    "spec.serviceAccountName",
    "spec.volumes",
    "status.extendedResourceClaimStatus",
    "status.phase",
    "status.resourceClaimStatuses",
];

/// The objects that a pod references. A mirror pod has none, because static pods cannot reference API objects.
pub(super) fn pod_references(pod: &Value) -> Vec<Reference> {
    let mut out = Vec::new();
    if get(pod, "metadata.annotations").and_then(|a| a.get("kubernetes.io/config.mirror")).is_some() {
        return out;
    }
    let mut add = |kind: ObjectKind, name: Option<&str>| out.extend(name.map(|n| (kind, n.to_owned())));
    add(ObjectKind::ServiceAccount, text(pod, "spec.serviceAccountName"));
    for secret in list(pod, "spec.imagePullSecrets") {
        add(ObjectKind::Secret, text(secret, "name"));
    }
    for claim in list(pod, "spec.resourceClaims").iter().chain(list(pod, "status.resourceClaimStatuses")) {
        add(ObjectKind::ResourceClaim, text(claim, "resourceClaimName"));
    }
    add(ObjectKind::ResourceClaim, text(pod, "status.extendedResourceClaimStatus.resourceClaimName"));
    for containers in ["spec.initContainers", "spec.containers", "spec.ephemeralContainers"] {
        for container in list(pod, containers) {
            for env in list(container, "env") {
                add(ObjectKind::Secret, text(env, "valueFrom.secretKeyRef.name"));
                add(ObjectKind::ConfigMap, text(env, "valueFrom.configMapKeyRef.name"));
            }
            for from in list(container, "envFrom") {
                add(ObjectKind::Secret, text(from, "secretRef.name"));
                add(ObjectKind::ConfigMap, text(from, "configMapRef.name"));
            }
        }
    }
    let pod_name = text(pod, "metadata.name").unwrap_or_default();
    for volume in list(pod, "spec.volumes") {
        add(ObjectKind::ConfigMap, text(volume, "configMap.name"));
        add(ObjectKind::Claim, text(volume, "persistentVolumeClaim.claimName"));
        if volume.get("ephemeral").is_some() {
            let claim = format!("{pod_name}-{}", text(volume, "name").unwrap_or_default());
            add(ObjectKind::Claim, Some(&claim));
        }
        for source in list(volume, "projected.sources") {
            add(ObjectKind::Secret, text(source, "secret.name"));
            add(ObjectKind::ConfigMap, text(source, "configMap.name"));
        }
        for secret in secrets_of_source(volume) {
            add(ObjectKind::Secret, Some(secret));
        }
    }
    out
}

/// The names of the Secrets that a pod references.
pub fn pod_secret_names(pod: &Value) -> impl Iterator<Item = String> {
    pod_references(pod).into_iter().filter(|(kind, _)| *kind == ObjectKind::Secret).map(|(_, name)| name)
}

/// Names of secrets that a volume source needs for mounting.
fn secrets_of_source(volume: &Value) -> impl Iterator<Item = &str> {
    let plain = ["secret.secretName", "azureFile.secretName", "csi.nodePublishSecretRef.name"];
    let named = plain.into_iter().filter_map(|p| text(volume, p));
    let plugins = volume.as_object().into_iter().flat_map(|o| o.values());
    named.chain(plugins.filter_map(|plugin| text(plugin, "secretRef.name")))
}

/// Namespace and name.
pub(super) type NamespacedName = (String, String);

/// The claim a persistent volume is bound to, and the secrets that a kubelet needs to mount it.
pub(super) fn volume_references(volume: &Value) -> Option<(NamespacedName, Vec<NamespacedName>)> {
    let spec = volume.get("spec")?;
    let claim = (text(spec, "claimRef.namespace")?.to_owned(), text(spec, "claimRef.name")?.to_owned());
    let mut secrets = Vec::new();
    let mut add = |reference: Option<&Value>| {
        if let Some(name) = reference.and_then(|r| text(r, "name")) {
            let namespace = reference.and_then(|r| text(r, "namespace")).unwrap_or(&claim.0);
            secrets.push((namespace.to_owned(), name.to_owned()));
        }
    };
    for reference in ["nodePublishSecretRef", "nodeStageSecretRef", "nodeExpandSecretRef"] {
        add(spec.get("csi").and_then(|csi| csi.get(reference)));
    }
    for plugin in spec.as_object().into_iter().flat_map(|o| o.values()) {
        add(plugin.get("secretRef"));
    }
    if let Some(name) = text(spec, "azureFile.secretName") {
        let namespace = text(spec, "azureFile.secretNamespace").unwrap_or(&claim.0);
        secrets.push((namespace.to_owned(), name.to_owned()));
    }
    Some((claim, secrets))
}
