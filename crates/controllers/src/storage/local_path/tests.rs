//! The provisioner against an API server and fake nodes. The tests play the binder and the scheduler.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tricorn_client::volumes::STORAGE_PROVISIONER;

use super::*;
use crate::Config;
use crate::framework::harness::Harness;

#[derive(Default)]
struct FakeNodes {
    paths: Mutex<BTreeSet<String>>,
    is_down: AtomicBool,
}

impl FakeNodes {
    fn answer<T: Send + 'static>(&self, change: impl FnOnce(&mut BTreeSet<String>) -> T) -> BoxFuture<'_, Result<T, String>> {
        ready(if self.is_down.load(Ordering::Relaxed) { Err("connection refused".into()) } else { Ok(change(&mut self.paths.lock())) })
            .boxed()
    }
}

impl Directories for FakeNodes {
    fn create<'a>(&'a self, node: &'a Node, volume: &'a str) -> BoxFuture<'a, Result<String, String>> {
        let path = format!("/{}/{volume}", node.name_any());
        self.answer(|paths| {
            paths.insert(path.clone());
            path
        })
    }

    fn delete<'a>(&'a self, _: &'a Node, _: &'a str, path: &'a str) -> BoxFuture<'a, Result<(), String>> {
        self.answer(|paths| paths.retain(|other| other != path))
    }
}

async fn start(config: Config) -> (Harness, Arc<FakeNodes>) {
    let nodes = Arc::new(FakeNodes::default());
    let fake = nodes.clone();
    let harness = Harness::with_controllers(config, move |manager| {
        let fake = fake.clone();
        manager.add("local-path-provisioner", move |context| run_with(context, fake.clone()));
    })
    .await;
    harness.create::<Node>(json!({"metadata": {"name": "w1"}})).await;
    harness.wait_idle().await;
    (harness, nodes)
}

fn claim(name: &str, node: &str) -> Value {
    json!({
        "metadata": {"name": name, "annotations": {STORAGE_PROVISIONER: PROVISIONER, SELECTED_NODE: node}},
        "spec": {"storageClassName": class::NAME, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    })
}

/// Provisions a volume for a claim, and returns the volume's name.
async fn provision(h: &Harness, claim_name: &str) -> String {
    let name = plan::volume_name(&h.create(claim(claim_name, "w1")).await);
    h.wait_for::<PersistentVolume>(&name, |_| true).await;
    h.patch::<PersistentVolumeClaim>(claim_name, json!({"metadata": {"finalizers": null}, "spec": {"volumeName": name}})).await;
    // Without pv-protection, whose controller does not run here.
    h.patch::<PersistentVolume>(&name, json!({"metadata": {"finalizers": [plan::FINALIZER]}})).await;
    set_phase(h, &name, "Bound").await;
    name
}

async fn set_phase(h: &Harness, volume: &str, phase: &str) {
    h.patch_status::<PersistentVolume>(volume, json!({"status": {"phase": phase}})).await;
}

#[tokio::test]
async fn a_volume_is_held_until_its_claim_and_then_its_data_are_gone() {
    let (mut h, nodes) = start(Config::default()).await;
    let name = provision(&h, "data").await;
    let spec = json!(h.get::<PersistentVolume>(&name).await.unwrap().spec);
    assert_eq!((&spec["local"]["path"], &spec["capacity"]["storage"]), (&json!(format!("/w1/{name}")), &json!("1Gi")));
    assert_eq!(spec["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0]["values"], json!(["w1"]));

    h.delete::<PersistentVolume>(&name).await;
    h.wait_idle().await;
    set_phase(&h, &name, "Released").await;
    h.restart().await;
    h.wait_idle().await;
    assert_eq!(nodes.paths.lock().len(), 1, "the claim exists, whatever the phase says");

    nodes.is_down.store(true, Ordering::Relaxed);
    h.delete::<PersistentVolumeClaim>("data").await;
    h.advance(RETRY_INTERVAL).await;
    assert!(h.wait_event("VolumeFailedDelete").await.message.unwrap().contains("on node w1: connection refused"));
    assert!(h.get::<PersistentVolume>(&name).await.is_some());

    nodes.is_down.store(false, Ordering::Relaxed);
    h.advance(RETRY_INTERVAL).await;
    h.wait_gone::<PersistentVolume>(&name).await;
    assert!(nodes.paths.lock().is_empty());
}

#[tokio::test]
async fn only_a_released_volume_with_policy_delete_loses_its_data() {
    let (h, nodes) = start(Config::default()).await;
    let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
    for (claim, change) in [("retained", retain), ("unclaimed", json!({"spec": {"claimRef": null}})), ("deleted", json!({}))] {
        let name = provision(&h, claim).await;
        h.patch::<PersistentVolume>(&name, change).await;
        h.delete::<PersistentVolumeClaim>(claim).await;
        set_phase(&h, &name, "Released").await;
        if claim != "deleted" {
            h.delete::<PersistentVolume>(&name).await;
        }
        h.wait_gone::<PersistentVolume>(&name).await;
        assert_eq!(nodes.paths.lock().contains(&format!("/w1/{name}")), claim != "deleted", "{claim}");
    }
}

#[tokio::test]
async fn the_scheduler_chooses_again_if_the_node_fails_or_does_not_exist() {
    let (h, nodes) = start(Config::default()).await;
    for (name, node, is_down) in [("unknown", "w1/proxy/other?", false), ("down", "w1", true)] {
        nodes.is_down.store(is_down, Ordering::Relaxed);
        h.create::<PersistentVolumeClaim>(claim(name, node)).await;
        h.wait_for::<PersistentVolumeClaim>(name, |claim| !claim.annotations().contains_key(SELECTED_NODE)).await;
    }
    h.wait_event("ProvisioningFailed").await;
    let (claim, class) = (h.get("down").await.unwrap(), h.get(class::NAME).await.unwrap());
    assert_eq!(plan::check(&claim, &class), Ok(None), "waiting for the scheduler is no failure");
    assert!(h.list::<PersistentVolume>().await.is_empty() && nodes.paths.lock().is_empty());
}

#[tokio::test]
async fn an_expansion_raises_the_capacity_of_the_volume_and_then_of_the_claim() {
    let (h, _) = start(Config::default()).await;
    let name = provision(&h, "data").await;
    h.patch_status::<PersistentVolumeClaim>("data", json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}})).await;
    h.patch::<PersistentVolumeClaim>("data", json!({"spec": {"resources": {"requests": {"storage": "3Gi"}}}})).await;
    let grown = h.wait_for::<PersistentVolumeClaim>("data", |claim| json!(claim.status)["capacity"]["storage"] == "3Gi").await;
    let mut volume = h.get::<PersistentVolume>(&name).await.unwrap();
    assert_eq!(capacity(&volume).to_string(), "3Gi");
    volume.annotations_mut().clear();
    assert!(plan::expand(volume, &grown).is_none(), "another provisioner's volume");

    let tiny = serde_json::from_value(json!({"spec": {"resources": {"requests": {"storage": "1"}}}})).unwrap();
    assert_eq!(capacity(&plan::volume(&tiny, &StorageClass::default(), "w1", String::new())).to_string(), "1Mi");
}

#[test]
fn what_a_directory_cannot_provide_is_refused() {
    for (of_claim, of_class, cause) in [
        (json!({"accessModes": ["ReadWriteMany"]}), json!({}), "access mode ReadWriteMany"),
        (json!({"volumeMode": "Block"}), json!({}), "volumeMode Block"),
        (json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "other"}}), json!({}), "spec.dataSource"),
        (json!({}), json!({"parameters": {"nodePath": "/"}}), "parameters"),
        (json!({}), json!({"mountOptions": ["noexec"]}), "mountOptions"),
        (json!({}), json!({}), "WaitForFirstConsumer"),
    ] {
        let class = StorageClass { provisioner: PROVISIONER.into(), ..serde_json::from_value(of_class).unwrap() };
        let error = plan::check(&serde_json::from_value(json!({"spec": of_claim})).unwrap(), &class).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn the_class_yields_to_another_default_and_to_its_user() {
    let (mut h, _) = start(Config::default()).await;
    let is_default = async |h: &Harness| h.wait_for::<StorageClass>(class::NAME, |_| true).await.annotations()[class::IS_DEFAULT] == "true";
    assert!(is_default(&h).await);

    h.patch::<StorageClass>(class::NAME, json!({"metadata": {"annotations": {class::IS_DEFAULT: "false"}}})).await;
    h.restart().await;
    h.wait_idle().await;
    assert!(!is_default(&h).await);

    // A cluster that already has another default class.
    h.stop().await;
    h.delete::<StorageClass>(class::NAME).await;
    h.create::<StorageClass>(json!({"metadata": {"name": "own", "annotations": {class::IS_DEFAULT: "true"}}, "provisioner": "a.b/c"}))
        .await;
    h.resume();
    assert!(!is_default(&h).await);
}

#[tokio::test]
async fn when_disabled_it_removes_only_its_own_class() {
    let (h, _) = start(Config { local_storage: false, ..Config::default() }).await;
    h.create::<StorageClass>(json!({"metadata": {"name": class::NAME}, "provisioner": PROVISIONER})).await;
    h.wait_gone::<StorageClass>(class::NAME).await;
    h.create::<StorageClass>(json!({"metadata": {"name": class::NAME}, "provisioner": "rancher.io/local-path"})).await;
    h.wait_idle().await;
    assert!(h.get::<StorageClass>(class::NAME).await.is_some());
}
