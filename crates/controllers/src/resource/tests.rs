use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, ResourceQuota};
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice};
use kube::ResourceExt;
use serde_json::{Value, json};
use tricorn_client::resource_claims::{self, FINALIZER, consumers, is_allocated};
use tricorn_meta::UserInfo;

use crate::framework::harness::Harness;
use crate::framework::pods;

const CLAIMS: &str = "resource-claim-controller";
const EVICTION: &str = "device-taint-eviction-controller";

fn claim_spec() -> Value {
    json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}})
}

async fn pod_with(h: &Harness, name: &str, entry: Value) -> Pod {
    let spec = json!({"nodeName": "w1", "containers": [{"name": "c", "image": "i"}], "resourceClaims": [entry]});
    h.create(json!({"metadata": {"name": name}, "spec": spec})).await
}

fn allocation(device: &str, tolerations: &Value) -> Value {
    let results = json!([{"request": "r", "driver": "a.b", "pool": "p", "device": device, "tolerations": tolerations}]);
    json!({"status": {"allocation": {"devices": {"results": results}}}})
}

/// Creates the claim `name` with the device `name`, as the scheduler leaves it, and waits until it is reserved for a new pod `name`.
async fn pod_with_device(h: &Harness, name: &str, tolerations: Value) {
    h.create::<ResourceClaim>(json!({"metadata": {"name": name, "finalizers": [FINALIZER]}, "spec": claim_spec()})).await;
    h.patch_status::<ResourceClaim>(name, allocation(name, &tolerations)).await;
    pod_with(h, name, json!({"name": "e", "resourceClaimName": name})).await;
    h.wait_for::<ResourceClaim>(name, |claim| consumers(claim).len() == 1).await;
}

#[tokio::test]
async fn a_generated_claim_lasts_as_long_as_its_pod_runs() {
    let h = Harness::start(&[CLAIMS]).await;
    let name = format!("{}.b", "a".repeat(32));
    pod_with(&h, &name, json!({"name": "e", "resourceClaimTemplateName": "t"})).await;
    assert!(h.wait_event("FailedResourceClaimCreation").await.message.unwrap().contains("\"t\" not found"));

    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": claim_spec()});
    h.create::<ResourceClaimTemplate>(json!({"metadata": {"name": "t"}, "spec": template})).await;
    let pod = h.wait_for::<Pod>(&name, |pod| resource_claims::of_pod(pod).all(|claim| claim.name().is_some())).await;
    h.wait_idle().await;
    let [claim] = &h.list::<ResourceClaim>().await[..] else { panic!("expected one claim") };
    assert_eq!(resource_claims::of_pod(&pod).next().unwrap().name(), claim.metadata.name.as_deref());
    assert!(resource_claims::is_created_for(claim, &pod) && claim.labels()["a"] == "b");

    h.set_phase(&name, "Succeeded").await;
    h.wait_list::<ResourceClaim>(<[_]>::is_empty).await;
}

#[tokio::test]
async fn a_shared_claim_is_deallocated_after_its_last_pod() {
    let h = Harness::start(&[CLAIMS]).await;
    pod_with_device(&h, "a", json!([])).await;
    pod_with(&h, "b", json!({"name": "e", "resourceClaimName": "a"})).await;
    h.wait_for::<ResourceClaim>("a", |claim| consumers(claim).len() == 2).await;

    h.set_phase("a", "Failed").await;
    assert!(is_allocated(&h.wait_for::<ResourceClaim>("a", |claim| consumers(claim).len() == 1).await));
    h.set_phase("b", "Succeeded").await;
    let claim = h.wait_for::<ResourceClaim>("a", |claim| claim.finalizers().is_empty()).await;
    assert!(!is_allocated(&claim) && consumers(&claim).is_empty());
}

#[tokio::test]
async fn an_allocated_claim_without_consumers_can_be_deleted() {
    let h = Harness::start(&[CLAIMS]).await;
    h.create::<ResourceClaim>(json!({"metadata": {"name": "a", "finalizers": [FINALIZER]}, "spec": claim_spec()})).await;
    h.patch_status::<ResourceClaim>("a", allocation("a", &json!([]))).await;
    h.delete::<ResourceClaim>("a").await;
    h.wait_gone::<ResourceClaim>("a").await;
}

#[tokio::test]
async fn the_claim_controller_cannot_write_the_status_of_a_driver() {
    let h = Harness::start(&[CLAIMS]).await;
    pod_with_device(&h, "a", json!([])).await;
    let status = json!({"status": {"devices": [{"driver": "a.b", "pool": "p", "device": "a"}]}});
    let objects = h.objects_of(UserInfo::service_account("kube-system", CLAIMS));
    let error = objects.merge_status::<ResourceClaim>(Some("default"), "a", status.clone()).await.unwrap_err();
    assert!(error.to_string().contains("resourceclaims/driver"), "{error}");
    h.patch_status::<ResourceClaim>("a", status).await;
}

#[tokio::test]
async fn a_rule_first_predicts_and_then_evicts() {
    let h = Harness::start(&[CLAIMS, EVICTION]).await;
    pod_with_device(&h, "a", json!([])).await;
    pod_with_device(&h, "b", json!([{"operator": "Exists"}])).await;
    h.wait_idle().await;
    let message = |rule: &DeviceTaintRule| serde_json::to_value(&rule.status).unwrap()["conditions"][0]["message"].to_string();

    let spec = json!({"deviceSelector": {"driver": "a.b"}, "taint": {"key": "k", "effect": "None"}});
    h.create::<DeviceTaintRule>(json!({"metadata": {"name": "r"}, "spec": spec})).await;
    h.wait_for("r", |rule| message(rule).contains("2 allocated devices selected. 1 pod would be evicted in 1 namespace")).await;

    h.patch::<DeviceTaintRule>("r", json!({"spec": {"taint": {"effect": "NoExecute"}}})).await;
    let pod = h.wait_for::<Pod>("a", pods::is_deleting).await;
    assert_eq!(pods::condition(&pod, "DisruptionTarget").unwrap().reason.as_deref(), Some("DeletionByDeviceTaintManager"));
    h.advance(Duration::from_secs(11)).await;
    h.wait_for("r", |rule| message(rule) == "\"1 pod evicted since starting the controller.\"").await;
    assert!(!pods::is_deleting(&h.get("b").await.unwrap()));
}

#[tokio::test]
async fn a_taint_of_the_driver_evicts_when_its_toleration_ends() {
    let h = Harness::start(&[CLAIMS, EVICTION]).await;
    pod_with_device(&h, "a", json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 600}])).await;
    let devices = json!([{"name": "a", "taints": [{"key": "k", "effect": "NoExecute"}]}]);
    let spec = json!({"driver": "a.b", "nodeName": "w1", "pool": {"name": "p", "resourceSliceCount": 1}, "devices": devices});
    h.create::<ResourceSlice>(json!({"metadata": {"name": "s"}, "spec": spec})).await;
    h.advance(Duration::from_secs(300)).await;
    assert!(!pods::is_deleting(&h.get("a").await.unwrap()));
    h.advance(Duration::from_secs(600)).await;
    h.wait_for::<Pod>("a", pods::is_deleting).await;
}

#[tokio::test]
async fn claims_count_toward_the_quotas_of_their_class_and_its_extended_resource() {
    let h = Harness::start(&["resourcequota-controller"]).await;
    h.create::<DeviceClass>(json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "a.b/gpu"}})).await;
    h.create::<ResourceClaim>(json!({"metadata": {"name": "a"}, "spec": claim_spec()})).await;
    let hard = json!({"gpu.deviceclass.resource.k8s.io/devices": "1", "requests.a.b/gpu": "1"});
    h.create::<ResourceQuota>(json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await;
    h.wait_for::<ResourceQuota>("q", |quota| serde_json::to_value(&quota.status).unwrap()["used"] == hard).await;

    let second = serde_json::from_value(json!({"metadata": {"name": "b", "namespace": "default"}, "spec": claim_spec()})).unwrap();
    let error = h.objects_of(UserInfo::new("admin", ["system:masters"])).create::<ResourceClaim>(&second).await.unwrap_err();
    assert!(error.to_string().contains("requested: gpu.deviceclass.resource.k8s.io/devices=1,requests.a.b/gpu=1"), "{error}");
}
