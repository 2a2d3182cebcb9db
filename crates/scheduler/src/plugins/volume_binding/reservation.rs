//! Reserve, PreBind and Unreserve for claims that wait for their first consumer.
//!
//! The scheduler writes only its half: the `claimRef` of a chosen volume, or the selected node of a claim that is to be provisioned. The
//! persistent volume controller and the provisioner do the rest, and the pod is bound once the cache shows every claim as Bound.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use serde_json::{Value, json};
use tricorn_client::{Key, Kind, Objects, volumes};

use super::is_bound;
use crate::cache::{Assumption, Cache, NodeInfo, Storage, version_of};
use crate::framework::Reservation;

/// How many times a write is tried while other clients keep changing the object.
const WRITE_ATTEMPTS: usize = 5;

/// How one claim gets its volume.
pub(super) struct ClaimBinding {
    claim: Arc<PersistentVolumeClaim>,
    /// An existing volume, or `None` to have one provisioned.
    pub(super) volume: Option<Arc<PersistentVolume>>,
    /// The resource version of the volume or claim after PreBind's write. Older versions in the cache say nothing about the outcome.
    written: OnceLock<u64>,
}

impl ClaimBinding {
    pub(super) fn new(claim: Arc<PersistentVolumeClaim>, volume: Option<Arc<PersistentVolume>>) -> Self {
        Self { claim, volume, written: OnceLock::new() }
    }

    pub(super) fn uses(&self, volume: &Arc<PersistentVolume>) -> bool {
        self.volume.as_ref().is_some_and(|own| Arc::ptr_eq(own, volume))
    }

    async fn write(&self, node: &str, api: &Objects) -> Result<(), String> {
        let version = match &self.volume {
            Some(volume) => patch_latest(api, volume, |volume| claim_ref_patch(volume, &self.claim)).await?,
            None => patch_latest(api, &self.claim, |claim| selected_node_patch(claim, node)).await?,
        };
        self.written.get_or_init(|| version);
        Ok(())
    }

    fn is_ready(&self, node: &NodeInfo, storage: &Storage) -> Result<bool, String> {
        let name = self.claim.name_any();
        let claim = storage.claims.get(&Key::of(self.claim.as_ref()));
        let claim = claim.filter(|claim| claim.metadata.uid == self.claim.metadata.uid && claim.metadata.deletion_timestamp.is_none());
        let claim = claim.ok_or_else(|| format!("persistentvolumeclaim {name:?} was deleted"))?;
        if is_bound(claim) {
            return match storage.volume_of(claim) {
                Some(volume) if !volumes::is_accessible_from(volume, &node.node) => {
                    Err(format!("pv {:?} node affinity doesn't match node {:?}", volume.name_any(), node.name()))
                }
                volume => Ok(volume.is_some()),
            };
        }
        let includes_write = |version: u64| self.written.get().is_some_and(|written| version >= *written);
        if let Some(chosen) = self.volume.as_ref().map(|volume| volume.name_any()) {
            let volume = storage.volume(&chosen).ok_or_else(|| format!("persistentvolume {chosen:?} was deleted"))?;
            if includes_write(version_of(volume.as_ref())) && !volumes::is_reserved_for(volume, claim) {
                return Err(format!("ClaimRef got reset for pv {chosen:?}"));
            }
        } else if includes_write(version_of(claim.as_ref())) && selected_node(claim) != Some(node.name()) {
            // A provisioner removes the annotation to ask for another node.
            return Err(format!("provisioning failed for PVC {name:?}"));
        }
        Ok(false)
    }
}

/// The bindings of one pod on its node.
pub(super) struct VolumeReservation {
    node: String,
    bindings: Vec<ClaimBinding>,
    timeout: Duration,
}

impl VolumeReservation {
    pub(super) fn assume(bindings: Vec<ClaimBinding>, node: &str, timeout: Duration, cache: &mut Cache) -> Self {
        for ClaimBinding { claim, volume, .. } in &bindings {
            let assumption =
                volume.as_ref().map_or_else(|| Assumption::Node(node.to_owned()), |volume| Assumption::Volume(volume.name_any()));
            cache.storage.assumed.assume(claim, assumption);
        }
        Self { node: node.to_owned(), bindings, timeout }
    }
}

impl Reservation for VolumeReservation {
    fn pre_bind<'a>(&'a self, api: &'a Objects) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move { try_join_all(self.bindings.iter().map(|binding| binding.write(&self.node, api))).await.map(drop) })
    }

    fn is_ready(&self, cache: &Cache) -> Result<bool, String> {
        let check = || {
            let node = cache.node(&self.node).ok_or_else(|| format!("node {:?} was deleted", self.node))?;
            self.bindings.iter().try_fold(true, |all, binding| Ok(binding.is_ready(node, &cache.storage)? && all))
        };
        check().map_err(|error: String| format!("binding volumes: {error}"))
    }

    fn timeout(&self) -> Duration {
        self.timeout
    }

    fn unreserve(&self, cache: &mut Cache) {
        self.bindings.iter().for_each(|binding| cache.storage.assumed.release(&binding.claim));
    }
}

fn selected_node(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.annotations().get(volumes::SELECTED_NODE).map(String::as_str)
}

/// The patch that reserves the volume for the claim, or `None` if that is done already.
fn claim_ref_patch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<Option<Value>, String> {
    if volumes::find_matching_volume(claim, [volume], None).is_none() {
        return Err(format!("persistentvolume {:?} is no longer available for claim {:?}", volume.name_any(), claim.name_any()));
    }
    let reserved = volumes::with_claim_ref(volume, claim);
    let claim_ref = reserved.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    Ok((reserved != *volume).then(|| json!({"metadata": {"annotations": reserved.annotations()}, "spec": {"claimRef": claim_ref}})))
}

/// The patch that asks for a volume on the node, or `None` if that is done already.
fn selected_node_patch(claim: &PersistentVolumeClaim, node: &str) -> Result<Option<Value>, String> {
    match (selected_node(claim), volumes::volume_name(claim)) {
        (Some(selected), _) if selected == node => Ok(None),
        (None, None) => Ok(Some(json!({"metadata": {"annotations": {volumes::SELECTED_NODE: node}}}))),
        _ => Err(format!("persistentvolumeclaim {:?} got another node or volume in the meantime", claim.name_any())),
    }
}

/// Applies the merge patch that `plan` returns for the object, on condition that the object has not changed. If it has, the object is read
/// and planned for again, so an unrelated update costs the pod no back-off. Returns the resulting resource version.
async fn patch_latest<K: Kind>(api: &Objects, cached: &Arc<K>, plan: impl Fn(&K) -> Result<Option<Value>, String>) -> Result<u64, String> {
    let (key, mut object) = (Key::of(cached.as_ref()), cached.clone());
    let failed = |why: &str| format!("failed to update {} {key}: {why}", K::kind(&()));
    for _ in 0..WRITE_ATTEMPTS {
        let Some(mut patch) = plan(&object)? else { return Ok(version_of(object.as_ref())) };
        patch["metadata"]["resourceVersion"] = json!(object.meta().resource_version);
        match api.merge::<K>(key.namespace(), &key.name, patch).await {
            Ok(written) => return Ok(version_of(&written)),
            Err(error) if error.is_conflict() => {}
            Err(error) => return Err(failed(&error.message())),
        }
        let latest = api.get::<K>(key.namespace(), &key.name).await.map_err(|error| failed(&error.message()))?;
        object = Arc::new(latest.filter(|latest| latest.meta().uid == cached.meta().uid).ok_or_else(|| failed("it was deleted"))?);
    }
    Err(failed("it keeps being changed by another client"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::delta;

    fn claim(version: &str, node: Option<&str>) -> Value {
        let annotations = node.map(|node| json!({volumes::SELECTED_NODE: node}));
        json!({"metadata": {"name": "c", "namespace": "default", "uid": "u", "resourceVersion": version, "annotations": annotations}})
    }

    #[test]
    fn a_missing_selected_node_is_a_failure_only_once_the_cache_has_seen_the_write() {
        let binding = ClaimBinding::new(delta(claim("5", None)).object, None);
        binding.written.set(7).unwrap();
        let mut cache = Cache::default();
        cache.set_node(delta(crate::testing::node("w1")).object);
        for (version, node, expected) in
            [("6", None, Ok(false)), ("7", Some("w1"), Ok(false)), ("10", None, Err("provisioning failed for PVC \"c\"".to_owned()))]
        {
            cache.storage.claims.apply(&delta(claim(version, node)));
            assert_eq!(binding.is_ready(cache.node("w1").unwrap(), &cache.storage), expected);
        }
    }

    #[test]
    fn writes_never_replace_the_choice_of_another_client() {
        let patch = |node| selected_node_patch(&delta(claim("1", node)).object, "w1").map(|patch| patch.is_some()).ok();
        assert_eq!([patch(None), patch(Some("w1")), patch(Some("w2"))], [Some(true), Some(false), None]);

        let patch = |owner: Option<(&str, &str)>| {
            let claim_ref = owner.map(|(name, uid)| json!({"namespace": "default", "name": name, "uid": uid}));
            let volume = json!({"metadata": {"name": "v"}, "spec": {"claimRef": claim_ref}, "status": {"phase": "Available"}});
            claim_ref_patch(&delta(volume).object, &delta(claim("1", None)).object).map(|patch| patch.is_some()).ok()
        };
        assert_eq!([None, Some(("c", "u")), Some(("c", "earlier")), Some(("d", "v"))].map(patch), [Some(true), Some(false), None, None]);
    }
}
