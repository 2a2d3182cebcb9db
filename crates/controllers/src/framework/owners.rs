//! Controller references, and the adoption and release of objects by their controller.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::core::Status;
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};
use tricorn_client::{Change, Index, Key, Kind, Objects, RequestError};

use super::labels;

/// The owner that is marked as the controller.
pub(crate) fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.as_deref().unwrap_or_default().iter().find(|owner| owner.controller == Some(true))
}

/// The key of that controller, if it is of this kind.
pub(crate) fn controller_key(kind: &str, meta: &ObjectMeta) -> Option<Key> {
    let owner = controller_of(meta).filter(|owner| owner.kind == kind)?;
    Some(Key::new(meta.namespace.clone().unwrap_or_default(), owner.name.clone()))
}

/// The keys of a changed object's controller and of its former one, if they are of this kind. They may be the same.
pub(crate) fn controller_keys<K: Resource>(kind: &str, change: &Change<K>) -> impl Iterator<Item = Key> {
    change.old().into_iter().chain([change.latest()]).filter_map(move |object| controller_key(kind, object.meta()))
}

/// A controller reference to `owner`, for the objects that it creates.
pub(crate) fn controller_reference<K: Resource<DynamicType = ()>>(owner: &K) -> OwnerReference {
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: owner.meta().name.clone().unwrap_or_default(),
        uid: owner.meta().uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// What a controller should do about an object that it may own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// The owner controls it, and it still matches the selector.
    Keep,
    /// It is an orphan that matches the selector.
    Adopt,
    /// The owner controls it, but it no longer matches the selector.
    Release,
    /// It belongs to another controller, does not match, or cannot change owner because of a deletion.
    Ignore,
}

/// Decides how to claim one object. `owner_deleting` is whether the claiming owner is being deleted.
fn claim(object: &ObjectMeta, owner_uid: &str, owner_deleting: bool, matches: bool) -> Claim {
    match controller_of(object) {
        Some(owner) if owner.uid != owner_uid => Claim::Ignore,
        Some(_) if matches => Claim::Keep,
        Some(_) if owner_deleting => Claim::Ignore,
        Some(_) => Claim::Release,
        None if matches && !owner_deleting && object.deletion_timestamp.is_none() => Claim::Adopt,
        None => Claim::Ignore,
    }
}

/// Index function for [`claim_candidates`]: the labels of objects that have no controller.
pub(crate) fn orphans_by_label<K: Resource>(object: &K) -> Vec<String> {
    if controller_of(object.meta()).is_none() { labels::by_label(object) } else { Vec::new() }
}

/// The objects that `owner` controls, and the orphans of its namespace that have the selector's `matchLabels`.
pub(crate) fn claim_candidates<K: Kind>(orphans: &Index<K>, owner: &impl Kind, selector: &LabelSelector) -> Vec<Arc<K>> {
    let (cache, namespace) = (orphans.informer(), owner.meta().namespace.as_deref().unwrap_or_default());
    let mut candidates = cache.controlled_by(owner.meta().uid.as_deref().unwrap_or_default());
    candidates.extend(match selector.match_labels.as_ref().filter(|labels| !labels.is_empty()) {
        Some(required) => labels::selected(orphans, namespace, required),
        None => cache.uncontrolled_in(namespace),
    });
    candidates
}

/// The `candidates` that `owner` controls, after it has adopted the orphans that match and released the objects that no longer do.
/// Adoption adds `finalizer`, and release removes it.
pub(crate) async fn claim_all<K: Kind, O: Kind>(
    objects: &Objects,
    candidates: Vec<Arc<K>>,
    owner: &O,
    finalizer: Option<&str>,
    matches: impl Fn(&K) -> bool,
) -> Result<Vec<Arc<K>>, RequestError> {
    let (reference, namespace) = (controller_reference(owner), owner.meta().namespace.as_deref());
    let (mut owned, mut may_adopt) = (Vec::new(), false);
    for object in candidates {
        let adopt = match claim(object.meta(), &reference.uid, owner.meta().deletion_timestamp.is_some(), matches(&object)) {
            Claim::Adopt => true,
            Claim::Release => false,
            Claim::Ignore => continue,
            Claim::Keep => {
                owned.push(object);
                continue;
            }
        };
        if adopt && !std::mem::replace(&mut may_adopt, true) {
            confirm_not_deleted(objects, owner).await?;
        }
        match objects.merge(namespace, &object.name_any(), ownership_patch(object.meta(), &reference, finalizer, adopt)).await {
            Ok(patched) => owned.extend(adopt.then(|| Arc::new(patched))),
            Err(error) if error.is_gone() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(owned)
}

/// An owner that was deleted with `--cascade=orphan` must not take its dependents back. The cache may not show the deletion yet,
/// so this asks the server.
async fn confirm_not_deleted<O: Kind>(objects: &Objects, owner: &O) -> Result<(), RequestError> {
    let live = objects.get::<O>(owner.meta().namespace.as_deref(), &owner.name_any()).await?;
    if live.is_some_and(|live| live.uid() == owner.uid() && live.meta().deletion_timestamp.is_none()) {
        return Ok(());
    }
    let source = kube::Error::Api(Status::failure("the owner has just been deleted", "Conflict").with_code(409).boxed());
    Err(RequestError { operation: "adopt orphans for", object: format!("{} {}", O::kind(&()), Key::of(owner)), source })
}

/// The merge patch that adds (`adopt`) or removes an owner and its finalizer, on exactly this version of the object.
fn ownership_patch(object: &ObjectMeta, owner: &OwnerReference, finalizer: Option<&str>, adopt: bool) -> Value {
    let others = object.owner_references.iter().flatten().filter(|other| other.uid != owner.uid);
    let owners: Vec<_> = others.chain(adopt.then_some(owner)).collect();
    let mut metadata = json!({"uid": object.uid, "resourceVersion": object.resource_version, "ownerReferences": owners});
    if let Some(finalizer) = finalizer {
        let others = object.finalizers.iter().flatten().map(String::as_str).filter(|other| *other != finalizer);
        metadata["finalizers"] = others.chain(adopt.then_some(finalizer)).collect();
    }
    json!({"metadata": metadata})
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use k8s_openapi::jiff::Timestamp;

    fn owned_by(uid: Option<&str>) -> ObjectMeta {
        let owners = uid.map(|uid| vec![OwnerReference { uid: uid.into(), controller: Some(true), ..Default::default() }]);
        ObjectMeta { owner_references: owners, ..Default::default() }
    }

    #[test]
    fn objects_are_adopted_and_released_by_selector_unless_being_deleted() {
        let mut deleting = owned_by(None);
        deleting.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        for (object, owner_deleting, matches, expected) in [
            (owned_by(Some("me")), false, true, Claim::Keep),
            (owned_by(Some("me")), false, false, Claim::Release),
            (owned_by(Some("me")), true, false, Claim::Ignore),
            (owned_by(Some("you")), false, true, Claim::Ignore),
            (owned_by(None), false, true, Claim::Adopt),
            (owned_by(None), true, true, Claim::Ignore),
            (owned_by(None), false, false, Claim::Ignore),
            (deleting, false, true, Claim::Ignore),
        ] {
            assert_eq!(claim(&object, "me", owner_deleting, matches), expected, "{object:?} {owner_deleting} {matches}");
        }
    }
}
