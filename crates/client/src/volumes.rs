//! The rules of persistent volumes that the binder, the scheduler, provisioners and the kubelet must agree on: which volume matches a claim,
//! how a binding is written down, and which claims a pod uses.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use kube::core::{Selector, SelectorExt};
use kube::{Resource, ResourceExt};
use tricorn_meta::Quantity;

use crate::scheduling::matches_term;

/// On a claim whose binding is complete.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// On a claim or volume whose half of the binding was chosen by the binder or the scheduler, not by a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// On a claim: the node that the scheduler chose, for which a volume is to be provisioned.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// On a claim: the provisioner that is to create its volume.
pub const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// On a volume: the provisioner that created it, and is to delete it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The provisioner of a class whose volumes are created by hand.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The older way to name a class. It takes precedence over `spec.storageClassName`.
const BETA_STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const CSI_NAME_PREFIX: &str = "kubernetes.io/csi/";

/// The name of a CSI volume in a Node's `volumesInUse` and `volumesAttached`.
pub fn csi_unique_name(driver: &str, handle: &str) -> String {
    format!("{CSI_NAME_PREFIX}{driver}^{handle}")
}

/// The driver and the handle in a name that [`csi_unique_name`] made.
pub fn parse_csi_unique_name(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix(CSI_NAME_PREFIX)?.split_once('^')
}

/// The class that a claim asks for. `Some("")` asks for no class; `None` leaves it to the default class.
pub fn requested_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotations().get(BETA_STORAGE_CLASS).or_else(|| claim.spec.as_ref()?.storage_class_name.as_ref()).map(String::as_str)
}

/// The class of a claim, empty if it has none.
pub fn claim_class(claim: &PersistentVolumeClaim) -> &str {
    requested_class(claim).unwrap_or_default()
}

/// The class of a volume, empty if it has none.
pub fn volume_class(volume: &PersistentVolume) -> &str {
    volume.annotations().get(BETA_STORAGE_CLASS).or_else(|| volume.spec.as_ref()?.storage_class_name.as_ref()).map_or("", String::as_str)
}

/// The volume that a claim names in its spec.
pub fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// The phase of a volume, empty if it has none yet.
pub fn volume_phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Whether the binder has finished binding the claim.
pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim).is_some() && claim.annotations().contains_key(BIND_COMPLETED)
}

/// Whether the volume's `claimRef` points at the claim. A reference without a UID reserves the volume for any claim of that name.
pub fn is_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).is_some_and(|reference| {
        let uid = reference.uid.as_ref().filter(|uid| !uid.is_empty());
        reference.name == claim.metadata.name
            && reference.namespace == claim.metadata.namespace
            && uid.is_none_or(|uid| Some(uid) == claim.metadata.uid.as_ref())
    })
}

/// The volume with its half of the binding to `claim` filled in, ready for an update. It equals `volume` if that half is there already.
pub fn with_claim_ref(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> PersistentVolume {
    let mut bound = volume.clone();
    let reserved = is_reserved_for(volume, claim);
    if !reserved {
        bound.annotations_mut().insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
    }
    let reference = &mut bound.spec.get_or_insert_default().claim_ref;
    if !reserved || reference.as_ref().is_some_and(|reference| reference.uid != claim.metadata.uid) {
        *reference = Some(claim.object_ref(&()));
    }
    bound
}

/// Whether the volume's node affinity allows its use on `node`.
pub fn is_accessible_from(volume: &PersistentVolume, node: &Node) -> bool {
    let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required.is_none_or(|required| required.node_selector_terms.iter().any(|term| matches_term(term, node)))
}

/// The size of a volume.
pub fn capacity(volume: &PersistentVolume) -> Quantity {
    let size = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage")?.0.parse().ok());
    size.unwrap_or(Quantity::ZERO)
}

/// The size that a claim asks for.
pub fn requested_size(claim: &PersistentVolumeClaim) -> Quantity {
    let size = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get("storage")?.0.parse().ok());
    size.unwrap_or(Quantity::ZERO)
}

fn access_modes(volume: &PersistentVolume) -> &[String] {
    volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

/// Why a volume cannot serve a claim.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The volume, named here, is being deleted.
    #[error("the volume is marked for deletion {0:?}")]
    Deleting(String),
    /// It is smaller than the request.
    #[error("requested PV is too small")]
    TooSmall,
    /// Its VolumeAttributesClass differs.
    #[error("volumeAttributesClassName does not match")]
    AttributesClass,
    /// One is a block device and the other a file system.
    #[error("incompatible volumeMode")]
    VolumeMode,
    /// It lacks an access mode.
    #[error("incompatible accessMode")]
    AccessMode,
    /// Its StorageClass differs. This is reported only if all else matches.
    #[error("storageClassName does not match")]
    StorageClass,
}

/// Checks the volume's properties against the claim's requests. Reservations, the phase, labels and node affinity are not considered.
pub fn check_match(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), Mismatch> {
    let (offered, wanted) = (volume.spec.as_ref(), claim.spec.as_ref());
    let offered_attributes = offered.and_then(|spec| spec.volume_attributes_class_name.as_deref()).unwrap_or_default();
    let wanted_attributes = wanted.and_then(|spec| spec.volume_attributes_class_name.as_deref()).unwrap_or_default();
    let offered_mode = offered.and_then(|spec| spec.volume_mode.as_deref()).unwrap_or("Filesystem");
    let wanted_mode = wanted.and_then(|spec| spec.volume_mode.as_deref()).unwrap_or("Filesystem");
    let wanted_access = wanted.and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    if volume.metadata.deletion_timestamp.is_some() {
        Err(Mismatch::Deleting(volume.name_any()))
    } else if capacity(volume) < requested_size(claim) {
        Err(Mismatch::TooSmall)
    } else if offered_attributes != wanted_attributes {
        Err(Mismatch::AttributesClass)
    } else if offered_mode != wanted_mode {
        Err(Mismatch::VolumeMode)
    } else if !wanted_access.iter().all(|mode| access_modes(volume).contains(mode)) {
        Err(Mismatch::AccessMode)
    } else if volume_class(volume) != claim_class(claim) {
        Err(Mismatch::StorageClass)
    } else {
        Ok(())
    }
}

/// Chooses the volume for an unbound claim among `volumes`.
///
/// A volume that is reserved for the claim wins, whatever its class and labels. Otherwise it is the Available volume with the fewest access
/// modes, then the smallest, then the first by name. With a `node`, only a volume that is accessible from it is chosen, and none at all if
/// the reserved one is not.
pub fn find_matching_volume<'a>(
    claim: &PersistentVolumeClaim,
    volumes: impl IntoIterator<Item = &'a PersistentVolume>,
    node: Option<&Node>,
) -> Option<&'a PersistentVolume> {
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.clone()).map(Selector::try_from).transpose().ok()?;
    let accessible = |volume: &PersistentVolume| node.is_none_or(|node| is_accessible_from(volume, node));
    let candidates = volumes.into_iter().filter(|volume| {
        if volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some()) {
            return is_reserved_for(volume, claim) && matches!(check_match(volume, claim), Ok(()) | Err(Mismatch::StorageClass));
        }
        volume_phase(volume) == "Available"
            && selector.as_ref().is_none_or(|selector| selector.matches(volume.labels()))
            && check_match(volume, claim).is_ok()
            && accessible(volume)
    });
    let rank = |volume: &&'a PersistentVolume| {
        (!is_reserved_for(volume, claim), access_modes(volume).len(), capacity(volume), volume.metadata.name.as_deref())
    };
    candidates.min_by_key(rank).filter(|volume| accessible(volume))
}

/// The name of the claim behind one of a pod's volumes: the one it names, or the one that is created for a generic ephemeral volume.
pub fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some(source.claim_name.clone()),
        (None, Some(_)) => Some(format!("{}-{}", pod.name_any(), volume.name)),
        (None, None) => None,
    }
}

/// The names of all claims of a pod.
pub fn claim_names(pod: &Pod) -> impl Iterator<Item = String> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| claim_name(pod, volume))
}

/// Whether the claim was created for this pod. A pod must not use a claim that only happens to have the name of its ephemeral volume.
pub fn is_created_for(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    claim.owner_references().iter().any(|owner| owner.controller == Some(true) && Some(&owner.uid) == pod.metadata.uid.as_ref())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn merged(mut base: Value, extra: &Value) -> Value {
        base.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        base
    }

    fn claim(spec: &Value) -> PersistentVolumeClaim {
        let spec = merged(json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}), spec);
        from_value(json!({"metadata": {"name": "c", "namespace": "n", "uid": "u"}, "spec": spec})).unwrap()
    }

    fn volume(name: &str, size: &str, spec: &Value) -> PersistentVolume {
        let spec = merged(json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}}), spec);
        from_value(json!({"metadata": {"name": name, "labels": {"name": name}}, "spec": spec, "status": {"phase": "Available"}})).unwrap()
    }

    fn chosen(claim: &PersistentVolumeClaim, volumes: &[PersistentVolume], node: Option<&Node>) -> Option<String> {
        find_matching_volume(claim, volumes, node).map(ResourceExt::name_any)
    }

    #[test]
    fn the_smallest_available_volume_with_the_fewest_modes_is_chosen() {
        let mut released = volume("released", "1Gi", &json!({}));
        released.status = from_value(json!({"phase": "Released"})).unwrap();
        let volumes = [
            volume("large", "10Gi", &json!({})),
            volume("small", "1G", &json!({})),
            volume("shared", "1Gi", &json!({"accessModes": ["ReadWriteOnce", "ReadWriteMany"]})),
            volume("block", "1Gi", &json!({"volumeMode": "Block"})),
            volume("fast", "1Gi", &json!({"storageClassName": "fast"})),
            volume("tuned", "1Gi", &json!({"volumeAttributesClassName": "gold"})),
            volume("taken", "1Gi", &json!({"claimRef": {"namespace": "n", "name": "c", "uid": "earlier"}})),
            volume("fitting", "2048Mi", &json!({})),
            released,
        ];
        for (spec, expected) in [
            (json!({}), Some("fitting")),
            (json!({"accessModes": ["ReadWriteMany"]}), Some("shared")),
            (json!({"volumeMode": "Block"}), Some("block")),
            (json!({"storageClassName": "fast"}), Some("fast")),
            (json!({"selector": {"matchLabels": {"name": "large"}}}), Some("large")),
            (json!({"accessModes": ["ReadWriteOncePod"]}), None),
        ] {
            assert_eq!(chosen(&claim(&spec), &volumes, None).as_deref(), expected, "{spec}");
        }
    }

    #[test]
    fn a_reserved_volume_wins_and_decides_the_node() {
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "disk", "operator": "Exists"}]}]}});
        let reserved = json!({"claimRef": {"namespace": "n", "name": "c"}, "storageClassName": "other", "nodeAffinity": affinity});
        let volumes = [volume("free", "1Gi", &json!({})), volume("reserved", "5Gi", &reserved)];
        let node = |labels: Value| from_value::<Node>(json!({"metadata": {"labels": labels}})).unwrap();
        let claim = claim(&json!({}));
        assert_eq!(chosen(&claim, &volumes, None).as_deref(), Some("reserved"));
        assert_eq!(chosen(&claim, &volumes, Some(&node(json!({"disk": "a"})))).as_deref(), Some("reserved"));
        assert_eq!(chosen(&claim, &volumes, Some(&node(json!({})))), None);
    }

    #[test]
    fn a_binding_records_who_chose_it() {
        let claim = claim(&json!({}));
        let chosen = with_claim_ref(&volume("v", "1Gi", &json!({})), &claim);
        assert!(chosen.annotations().contains_key(BOUND_BY_CONTROLLER));
        assert_eq!(with_claim_ref(&chosen, &claim), chosen);
        let reserved = with_claim_ref(&volume("v", "1Gi", &json!({"claimRef": {"namespace": "n", "name": "c"}})), &claim);
        assert!(!reserved.annotations().contains_key(BOUND_BY_CONTROLLER));
        assert_eq!(reserved.spec.unwrap().claim_ref.unwrap().uid.as_deref(), Some("u"));
    }
}
