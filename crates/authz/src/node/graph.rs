//! The graph of the Node authorizer: reference-counted edges from nodes to the objects that their pods use, and from claims to volumes.

use std::collections::HashMap;

use serde_json::Value;
use tricorn_meta::json::{get, text};

use super::references::{NamespacedName, ObjectKind, pod_references, volume_references};

#[derive(Clone, Debug, Default)]
pub(super) struct Graph {
    /// For each node, the objects that its pods reference, with reference counts.
    pub(super) nodes: HashMap<String, HashMap<(ObjectKind, NamespacedName), usize>>,
    /// For each pod, its node and the objects that it references.
    pods: HashMap<NamespacedName, (String, Vec<(ObjectKind, NamespacedName)>)>,
    /// For each volume, its bound claim and its secrets.
    volumes: HashMap<String, (NamespacedName, Vec<NamespacedName>)>,
    /// For each secret that volumes use, the claims bound to those volumes.
    volume_secrets: HashMap<NamespacedName, Vec<NamespacedName>>,
    /// The node of each object that names one in `spec.nodeName`, other than pods.
    bound: HashMap<(ObjectKind, NamespacedName), String>,
}

/// The kinds in [`Graph::bound`].
fn bound_kind(kind: &str) -> Option<ObjectKind> {
    match kind {
        "VolumeAttachment" => Some(ObjectKind::Attachment),
        "ResourceSlice" => Some(ObjectKind::Slice),
        "PodCertificateRequest" => Some(ObjectKind::CertificateRequest),
        _ => None,
    }
}

impl Graph {
    pub(super) fn apply(&mut self, kind: &str, object: &Value) {
        let (namespace, name) = (text(object, "metadata.namespace"), text(object, "metadata.name"));
        match (kind, bound_kind(kind)) {
            ("Pod", _) => self.apply_pod(namespace, name, object),
            ("PersistentVolume", _) => self.apply_volume(name, object),
            (_, Some(kind)) => {
                self.bound.insert((kind, (namespace.to_owned(), name.to_owned())), text(object, "spec.nodeName").to_owned());
            }
            _ => {}
        }
    }

    pub(super) fn remove(&mut self, kind: &str, namespace: &str, name: &str) {
        let key = (namespace.to_owned(), name.to_owned());
        match (kind, bound_kind(kind)) {
            ("Pod", _) => self.remove_pod(&key),
            ("PersistentVolume", _) => self.remove_volume(name),
            (_, Some(kind)) => {
                self.bound.remove(&(kind, key));
            }
            _ => {}
        }
    }

    pub(super) fn has_path(&self, node: &str, kind: ObjectKind, namespace: &str, name: &str) -> bool {
        let key = (namespace.to_owned(), name.to_owned());
        if matches!(kind, ObjectKind::Attachment | ObjectKind::Slice | ObjectKind::CertificateRequest) {
            return self.bound.get(&(kind, key)).is_some_and(|own| own == node);
        }
        let Some(reached) = self.nodes.get(node) else { return false };
        let claim = |claim: &NamespacedName| reached.contains_key(&(ObjectKind::Claim, claim.clone()));
        match kind {
            ObjectKind::Volume => self.volumes.get(name).is_some_and(|(of, _)| claim(of)),
            ObjectKind::Secret => {
                self.volume_secrets.get(&key).is_some_and(|claims| claims.iter().any(claim)) || reached.contains_key(&(kind, key))
            }
            _ => reached.contains_key(&(kind, key)),
        }
    }

    fn apply_pod(&mut self, namespace: &str, name: &str, pod: &Value) {
        let key = (namespace.to_owned(), name.to_owned());
        let node = text(pod, "spec.nodeName");
        let ended = matches!(text(pod, "status.phase"), "Succeeded" | "Failed") && get(pod, "metadata.deletionTimestamp").is_some();
        if node.is_empty() || ended {
            self.remove_pod(&key);
            return;
        }
        let mut references: Vec<(ObjectKind, NamespacedName)> =
            pod_references(pod).into_iter().map(|(kind, name)| (kind, (namespace.to_owned(), name))).collect();
        references.push((ObjectKind::Pod, key.clone()));
        if self.pods.get(&key).is_some_and(|(old_node, old)| old_node == node && *old == references) {
            return;
        }
        self.remove_pod(&key);
        let reached = self.nodes.entry(node.to_owned()).or_default();
        for reference in &references {
            *reached.entry(reference.clone()).or_default() += 1;
        }
        self.pods.insert(key, (node.to_owned(), references));
    }

    fn remove_pod(&mut self, key: &NamespacedName) {
        let Some((node, references)) = self.pods.remove(key) else { return };
        let Some(reached) = self.nodes.get_mut(&node) else { return };
        for reference in references {
            if let Some(count) = reached.get_mut(&reference) {
                *count -= 1;
                if *count == 0 {
                    reached.remove(&reference);
                }
            }
        }
        if reached.is_empty() {
            self.nodes.remove(&node);
        }
    }

    fn apply_volume(&mut self, name: &str, volume: &Value) {
        self.remove_volume(name);
        let Some((claim, secrets)) = volume_references(volume) else { return };
        for secret in &secrets {
            self.volume_secrets.entry(secret.clone()).or_default().push(claim.clone());
        }
        self.volumes.insert(name.to_owned(), (claim, secrets));
    }

    fn remove_volume(&mut self, name: &str) {
        let Some((claim, secrets)) = self.volumes.remove(name) else { return };
        for secret in secrets {
            let Some(claims) = self.volume_secrets.get_mut(&secret) else { continue };
            if let Some(at) = claims.iter().position(|c| *c == claim) {
                claims.swap_remove(at);
            }
            if claims.is_empty() {
                self.volume_secrets.remove(&secret);
            }
        }
    }
}
