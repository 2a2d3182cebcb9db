//! The scheduler's writes to ResourceClaims. The test acts as the driver, and no pod runs.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tricorn_e2e::{SingleServer, until};

use super::{DEADLINE, create};

struct Fixture {
    client: kube::Client,
    pods: Api<Pod>,
    claims: Api<ResourceClaim>,
}

impl Fixture {
    /// Publishes devices on the node, and a class for them. The extended resource is `example.com/NAME`.
    async fn add_driver(&self, name: &str, devices: Value) {
        let selectors = json!([{"cel": {"expression": format!("device.driver == '{name}.example.com'")}}]);
        let spec = json!({"selectors": selectors, "extendedResourceName": format!("example.com/{name}")});
        create(&Api::<DeviceClass>::all(self.client.clone()), json!({"metadata": {"name": name}, "spec": spec})).await;
        let pool = json!({"name": "w1", "generation": 1, "resourceSliceCount": 1});
        let spec = json!({"driver": format!("{name}.example.com"), "nodeName": "w1", "pool": pool, "devices": devices});
        create(&Api::<ResourceSlice>::all(self.client.clone()), json!({"metadata": {"name": name}, "spec": spec})).await;
    }

    async fn add_claim(&self, name: &str, class: &str) {
        let requests = json!([{"name": "r", "exactly": {"deviceClassName": class}}]);
        create(&self.claims, json!({"metadata": {"name": name}, "spec": {"devices": {"requests": requests}}})).await;
    }

    async fn add_pod(&self, name: &str, claim: Option<&str>, limits: Value) {
        let spec = json!({"containers": [{"name": "a", "image": "a", "resources": {"limits": limits}}], "tolerations": [{"operator": "Exists"}],
            "resourceClaims": claim.map(|claim| json!([{"name": "c", "resourceClaimName": claim}]))});
        create(&self.pods, json!({"metadata": {"name": name}, "spec": spec})).await;
    }

    async fn bound(&self, prefix: &str) -> Vec<Pod> {
        let pods = self.pods.list(&ListParams::default().fields("spec.nodeName=w1")).await.unwrap();
        pods.into_iter().filter(|pod| pod.name_any().starts_with(prefix)).collect()
    }

    async fn wait_for_bound(&self, prefix: &str, count: usize) -> Vec<Pod> {
        let bound = async || Some(self.bound(prefix).await).filter(|pods| pods.len() == count).ok_or("another number is");
        until(&format!("{count} pods named {prefix}* are bound"), DEADLINE, bound).await
    }

    async fn status(&self, claim: &str) -> Value {
        json!(self.claims.get(claim).await.unwrap().status)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn devices_are_allocated_before_their_pods_are_bound() {
    let server = SingleServer::start().await;
    let client = server.client().await;
    create(&Api::<Node>::all(client.clone()), json!({"metadata": {"name": "w1"}, "status": {"allocatable": {"pods": "100"}}})).await;
    until("the service account exists", DEADLINE, async || Api::<ServiceAccount>::default_namespaced(client.clone()).get("default").await)
        .await;
    let fixture = Fixture { pods: Api::default_namespaced(client.clone()), claims: Api::default_namespaced(client.clone()), client };
    tokio::join!(
        pods_compete(&fixture),
        pods_share_a_claim(&fixture),
        a_pod_waits_for_its_device(&fixture),
        a_class_is_a_resource(&fixture)
    );
}

async fn pods_compete(fixture: &Fixture) {
    fixture.add_driver("gpu", json!([{"name": "a"}, {"name": "b"}])).await;
    for name in ["gpu-1", "gpu-2", "gpu-3"] {
        fixture.add_claim(name, "gpu").await;
        fixture.add_pod(name, Some(name), Value::Null).await;
    }
    let first = fixture.wait_for_bound("gpu-", 2).await[0].name_any();
    fixture.pods.delete(&first, &DeleteParams::default().grace_period(0)).await.unwrap();
    let mut devices = BTreeSet::new();
    for name in fixture.wait_for_bound("gpu-", 2).await.iter().map(ResourceExt::name_any) {
        assert_eq!(fixture.claims.get(&name).await.unwrap().finalizers(), ["resource.kubernetes.io/delete-protection"]);
        devices.insert(fixture.status(&name).await["allocation"]["devices"]["results"][0]["device"].to_string());
    }
    assert_eq!(devices.len(), 2, "{devices:?}");
}

async fn pods_share_a_claim(fixture: &Fixture) {
    fixture.add_driver("nic", json!([{"name": "a"}])).await;
    for number in 0..10 {
        fixture.add_pod(&format!("nic-{number}"), Some("nic"), Value::Null).await;
    }
    fixture.add_claim("nic", "nic").await;
    fixture.wait_for_bound("nic-", 10).await;
    assert_eq!(fixture.status("nic").await["reservedFor"].as_array().map(Vec::len), Some(10));
}

async fn a_pod_waits_for_its_device(fixture: &Fixture) {
    fixture.add_driver("fpga", json!([{"name": "a", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Failed"]}])).await;
    fixture.add_claim("fpga", "fpga").await;
    fixture.add_pod("fpga", Some("fpga"), Value::Null).await;
    for condition in ["Failed", "Attached"] {
        let is_new = |status: &Value| status["allocation"].is_object() && status["devices"].is_null();
        until("the claim has a new allocation", DEADLINE, async || is_new(&fixture.status("fpga").await).ok_or("it has none")).await;
        assert!(fixture.bound("fpga").await.is_empty(), "the pod must wait for its device");
        let conditions =
            json!([{"type": condition, "status": "True", "reason": "Test", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        let status = json!({"devices": [{"driver": "fpga.example.com", "pool": "w1", "device": "a", "conditions": conditions}]});
        fixture.claims.patch_status("fpga", &PatchParams::default(), &Patch::Merge(json!({"status": status}))).await.unwrap();
    }
    fixture.wait_for_bound("fpga", 1).await;
}

async fn a_class_is_a_resource(fixture: &Fixture) {
    fixture.add_pod("tpu", None, json!({"example.com/tpu": "2"})).await;
    fixture.add_driver("tpu", json!([{"name": "a"}, {"name": "b"}])).await;
    let status = fixture.wait_for_bound("tpu", 1).await.remove(0).status.unwrap().extended_resource_claim_status.unwrap();
    assert_eq!(status.request_mappings[0].request_name, "container-0-request-0");
    let results = &fixture.status(&status.resource_claim_name).await["allocation"]["devices"]["results"];
    assert_eq!(results.as_array().map(Vec::len), Some(2));
}
