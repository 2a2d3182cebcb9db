#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;

use serde_json::{Value, from_value, json};
use tricorn_client::volumes::{BOUND_BY_CONTROLLER, PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER};

use super::*;
use crate::framework::harness::Harness;

async fn start() -> Harness {
    Harness::start(&["persistent-volume-binder", "pvc-protection-controller", "pv-protection-controller"]).await
}

fn object(name: &str, mut spec: Value, extra: &Value) -> Value {
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({"metadata": {"name": name}, "spec": spec})
}

fn pv(name: &str, extra: &Value) -> Value {
    object(name, json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}, "hostPath": {"path": "/data"}}), extra)
}

fn pvc(name: &str, extra: &Value) -> Value {
    object(name, json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}), extra)
}

fn reference(claim: &PersistentVolumeClaim) -> Value {
    json!({"namespace": "default", "name": claim.name_any(), "uid": claim.uid()})
}

async fn claim_in(h: &Harness, name: &str, phase: &str) -> PersistentVolumeClaim {
    h.wait_for::<PersistentVolumeClaim>(name, |claim| claim::phase(claim) == phase).await
}

async fn volume_in(h: &Harness, name: &str, phase: &str) -> PersistentVolume {
    h.wait_for::<PersistentVolume>(name, |volume| volumes::volume_phase(volume) == phase).await
}

#[tokio::test]
async fn each_volume_gets_one_claim() {
    let h = start().await;
    for n in 0..6 {
        h.create::<PersistentVolumeClaim>(pvc(&format!("c{n}"), &json!({}))).await;
    }
    h.wait_event("FailedBinding").await;
    for n in 0..5 {
        h.create::<PersistentVolume>(pv(&format!("v{n}"), &json!({}))).await;
    }
    let is_bound = |claim: &&PersistentVolumeClaim| claim::phase(claim) == "Bound";
    let claims = h.wait_list::<PersistentVolumeClaim>(|claims| claims.iter().filter(is_bound).count() == 5).await;
    assert_eq!(claims.iter().filter_map(volumes::volume_name).collect::<BTreeSet<_>>().len(), 5);
    for claim in claims.iter().filter(is_bound) {
        let volume = volume_in(&h, volumes::volume_name(claim).unwrap(), "Bound").await;
        assert_eq!(volume::claim_ref(&volume).unwrap().uid, claim.uid());
        assert!(volume.annotations().contains_key(BOUND_BY_CONTROLLER) && claim.annotations().contains_key(BOUND_BY_CONTROLLER));
        assert_eq!(claim.status.as_ref().unwrap().capacity.as_ref().unwrap()["storage"].0, "2Gi");
    }
}

#[tokio::test]
async fn either_side_can_name_the_other() {
    let h = start().await;
    h.create::<PersistentVolume>(pv("reserved", &json!({"claimRef": {"namespace": "default", "name": "owner"}}))).await;
    h.create::<PersistentVolume>(pv("small", &json!({"capacity": {"storage": "1Mi"}}))).await;
    for (name, volume) in [("intruder", "reserved"), ("greedy", "small"), ("early", "late")] {
        h.create::<PersistentVolumeClaim>(pvc(name, &json!({"volumeName": volume}))).await;
    }
    assert!(h.wait_event("FailedBinding").await.message.unwrap().contains("already bound to a different claim"));
    assert!(h.wait_event("VolumeMismatch").await.message.unwrap().contains("too small"));
    h.create::<PersistentVolume>(pv("late", &json!({}))).await;
    assert!(!claim_in(&h, "early", "Bound").await.annotations().contains_key(BOUND_BY_CONTROLLER));
    h.create::<PersistentVolumeClaim>(pvc("owner", &json!({}))).await;
    assert_eq!(volumes::volume_name(&claim_in(&h, "owner", "Bound").await), Some("reserved"));
    claim_in(&h, "intruder", "Pending").await;
}

#[tokio::test]
async fn a_claim_gets_a_later_default_class_and_is_provisioned_for_its_first_consumer() {
    let h = start().await;
    h.create::<PersistentVolumeClaim>(pvc("c", &json!({}))).await;
    h.create::<PersistentVolumeClaim>(pvc("classless", &json!({"storageClassName": ""}))).await;
    h.create::<PersistentVolume>(pv("free", &json!({"storageClassName": "late"}))).await;
    let metadata = json!({"name": "late", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}});
    h.create::<StorageClass>(json!({"metadata": metadata, "provisioner": "example.com/p", "volumeBindingMode": "WaitForFirstConsumer"}))
        .await;
    h.wait_event("WaitForFirstConsumer").await;
    h.wait_idle().await;
    assert!(!claim_in(&h, "c", "Pending").await.annotations().contains_key(STORAGE_PROVISIONER));
    assert_eq!(volumes::claim_class(&claim_in(&h, "classless", "Pending").await), "");

    h.patch::<PersistentVolumeClaim>("c", json!({"metadata": {"annotations": {SELECTED_NODE: "n"}}})).await;
    let claim = h.wait_for::<PersistentVolumeClaim>("c", |claim| claim.annotations().contains_key(STORAGE_PROVISIONER)).await;
    assert_eq!(claim.annotations()[STORAGE_PROVISIONER], "example.com/p");
    let mut made =
        pv("made", &json!({"storageClassName": "late", "claimRef": reference(&claim), "persistentVolumeReclaimPolicy": "Delete"}));
    made["metadata"]["annotations"] = json!({PROVISIONED_BY: "example.com/p"});
    h.create::<PersistentVolume>(made).await;
    assert_eq!(volumes::volume_name(&claim_in(&h, "c", "Bound").await), Some("made"));

    h.delete::<PersistentVolumeClaim>("c").await;
    volume_in(&h, "made", "Released").await;
    h.wait_idle().await;
    volume_in(&h, "made", "Released").await;
}

#[tokio::test]
async fn a_released_volume_follows_its_policy_and_no_new_claim_takes_it() {
    let h = start().await;
    for (policy, phase) in [("Retain", "Released"), ("Delete", "Failed"), ("Recycle", "Failed")] {
        let name = policy.to_lowercase();
        h.create::<PersistentVolume>(pv(&name, &json!({"persistentVolumeReclaimPolicy": policy}))).await;
        h.create::<PersistentVolumeClaim>(pvc(&name, &json!({}))).await;
        assert_eq!(volumes::volume_name(&claim_in(&h, &name, "Bound").await), Some(name.as_str()));
        h.delete::<PersistentVolumeClaim>(&name).await;
        volume_in(&h, &name, phase).await;
    }
    h.wait_event("VolumeFailedDelete").await;
    h.wait_event("VolumeFailedRecycle").await;
    h.create::<PersistentVolumeClaim>(pvc("retain", &json!({}))).await;
    h.wait_idle().await;
    claim_in(&h, "retain", "Pending").await;
    h.patch::<PersistentVolume>("retain", json!({"spec": {"claimRef": null}})).await;
    claim_in(&h, "retain", "Bound").await;
}

#[tokio::test]
async fn a_claim_is_lost_with_its_volume_and_found_again() {
    let h = start().await;
    h.create::<PersistentVolume>(pv("v", &json!({}))).await;
    h.create::<PersistentVolumeClaim>(pvc("c", &json!({}))).await;
    claim_in(&h, "c", "Bound").await;
    h.delete::<PersistentVolume>("v").await;
    h.patch::<PersistentVolume>("v", json!({"metadata": {"finalizers": null}})).await;
    assert_eq!(claim_in(&h, "c", "Lost").await.status.unwrap().capacity, None);
    h.wait_event("ClaimLost").await;
    h.create::<PersistentVolume>(pv("v", &json!({}))).await;
    claim_in(&h, "c", "Bound").await;
}

#[tokio::test]
async fn a_new_leader_completes_half_a_binding_and_frees_a_second_volume() {
    let mut h = start().await;
    h.stop().await;
    let claim: PersistentVolumeClaim = h.create(pvc("c", &json!({}))).await;
    for name in ["a", "b"] {
        let mut volume = pv(name, &json!({"claimRef": reference(&claim)}));
        volume["metadata"]["annotations"] = json!({BOUND_BY_CONTROLLER: "yes"});
        h.create::<PersistentVolume>(volume).await;
    }
    h.resume();
    assert_eq!(volumes::volume_name(&claim_in(&h, "c", "Bound").await), Some("a"));
    assert_eq!(volume::claim_ref(&volume_in(&h, "b", "Available").await), None);
}

/// The binder is given caches that no watch feeds, so they stay as stale as the test makes them.
#[tokio::test]
async fn a_stale_cache_neither_releases_a_volume_nor_loses_a_claim() {
    let h = Harness::start(&[]).await;
    let mut claim = pvc("c", &json!({"volumeName": "v"}));
    claim["metadata"]["annotations"] = json!({volumes::BIND_COMPLETED: "yes"});
    let claim: PersistentVolumeClaim = h.create(claim).await;
    let volume: PersistentVolume =
        h.create(pv("v", &json!({"claimRef": reference(&claim), "persistentVolumeReclaimPolicy": "Delete"}))).await;
    let binder = |claims: Vec<PersistentVolumeClaim>, volumes: Vec<PersistentVolume>| {
        let (cached_claims, cached_volumes) = (Informer::new(), Informer::new());
        cached_claims.replace_all(claims);
        cached_volumes.replace_all(volumes);
        Arc::new(Binder {
            claims_by_volume: cached_claims.index(claim_by_volume),
            waiting_claims_by_class: cached_claims.index(waiting_claim_by_class),
            volumes_by_claim: cached_volumes.index(volume_by_claim),
            free_volumes_by_class: cached_volumes.index(free_volume_by_class),
            pods_by_claim: Informer::new().index(pods::by_claim),
            claims: cached_claims,
            volumes: cached_volumes,
            classes: Informer::new(),
            objects: h.objects.clone(),
            recorder: Recorder::silent(),
        })
    };
    let mut earlier = claim.clone();
    earlier.metadata.uid = Some("earlier".to_owned());
    for cached in [vec![], vec![earlier]] {
        binder(cached, vec![volume.clone()]).reconcile_volume(Key::of(&volume)).await.unwrap();
        assert_eq!(h.get::<PersistentVolume>("v").await.unwrap().status, volume.status);
    }
    binder(vec![claim.clone()], vec![]).reconcile_claim(Key::of(&claim)).await.unwrap();
    assert_eq!(claim::phase(&h.get("c").await.unwrap()), "Bound");
}

#[test]
fn a_volume_is_not_released_while_its_claim_may_exist() {
    let claim: PersistentVolumeClaim =
        from_value(json!({"metadata": {"namespace": "default", "name": "c", "uid": "u"}, "spec": {"volumeName": "other"}})).unwrap();
    let provisioned = |reference: Value| -> PersistentVolume {
        let mut volume = pv("v", &json!({"claimRef": reference, "persistentVolumeReclaimPolicy": "Delete"}));
        volume["metadata"]["annotations"] = json!({PROVISIONED_BY: "example.com/p"});
        from_value(volume).unwrap()
    };
    assert_eq!(volume::plan(&provisioned(reference(&claim)), Some(&claim)), VolumeAction::Wait);
    assert_eq!(volume::plan(&provisioned(json!({"name": "c", "uid": "u"})), None), VolumeAction::Wait);
    assert_eq!(volume::plan(&provisioned(reference(&claim)), None), VolumeAction::Release);
}

#[test]
fn a_claim_that_is_being_deleted_takes_no_volume() {
    let mut volume = pv("v", &json!({}));
    volume["status"] = json!({"phase": "Available"});
    let free = [Arc::new(from_value::<PersistentVolume>(volume).unwrap())];
    let mut claim = pvc("c", &json!({}));
    assert_eq!(claim::choose(&from_value(claim.clone()).unwrap(), &free, &[]), ClaimAction::Bind(&free[0]));
    claim["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    assert_eq!(claim::choose(&from_value(claim).unwrap(), &free, &[]), ClaimAction::Pending(None));
}
