use std::path::Path;

use serde_json::{Value, json};

use super::testing::{CDI_DEVICE, DRIVER, FakeDriver, claim, plugin};
use super::*;
use crate::resources::fit;
use crate::resources::tests::until;

/// A kubelet whose API server has one claim.
fn node(root: &Path, claim: &Value) -> Arc<Context> {
    let body = claim.to_string().into_bytes();
    let api = tower::service_fn(move |_| {
        std::future::ready(Ok::<_, std::io::Error>(http::Response::new(kube::client::Body::from(body.clone()))))
    });
    let mut context = crate::testing::context(crate::testing::config(root), tricorn_client::in_process(api, "default"));
    context.runtime.cdi = true;
    Arc::new(context)
}

/// A pod whose containers use the whole claim, its request, another request and nothing.
fn pod(uid: &str) -> Pod {
    let uses = [json!([{"name": "e"}]), json!([{"name": "e", "request": "r"}]), json!([{"name": "e", "request": "other"}]), json!([])];
    let containers = uses.map(|claims| json!({"name": "c", "resources": {"claims": claims}}));
    let spec = json!({"containers": containers, "resourceClaims": [{"name": "e", "resourceClaimName": "gpu"}]});
    serde_json::from_value(json!({"metadata": {"name": uid, "namespace": "default", "uid": uid}, "spec": spec})).unwrap()
}

/// The CDI devices of each container.
async fn devices(context: &Context, pod: &Pod) -> Vec<String> {
    let mut all = Vec::new();
    for container in &pod.spec.as_ref().unwrap().containers {
        let mut config = cri::ContainerConfig::default();
        context.resources.claims.add_devices(context, pod, container, &mut config).await.unwrap();
        all.push(config.cdi_devices.into_iter().map(|device| device.name).collect());
    }
    all
}

#[tokio::test]
async fn a_shared_claim_is_prepared_for_its_first_pod_and_unprepared_after_its_last() {
    let (root, driver) = (tempfile::tempdir().unwrap(), FakeDriver::default());
    let context = node(root.path(), &claim("1", &["a", "b"]));
    let (claims, _registered) = (&context.resources.claims, driver.register(&context, "dra.sock"));
    for uid in ["a", "b"] {
        claims.prepare(&context, &pod(uid)).await.unwrap();
    }
    assert!(claims.prepare(&context, &pod("c")).await.unwrap_err().contains("is not allowed to use ResourceClaim gpu"));
    assert_eq!(devices(&context, &pod("b")).await, [CDI_DEVICE, CDI_DEVICE, "", ""]);

    claims.unprepare("a").await.unwrap();
    assert_eq!(driver.calls(), "prepare");
    claims.unprepare("b").await.unwrap();
    assert_eq!(driver.calls(), "prepare unprepare");
    assert!(!node(root.path(), &Value::Null).resources.claims.is_held_by("b"));
}

#[tokio::test]
async fn a_restarted_kubelet_undoes_a_failed_call_before_it_prepares_a_new_claim_of_that_name() {
    let (root, driver) = (tempfile::tempdir().unwrap(), FakeDriver::default());
    let first = node(root.path(), &claim("1", &["a"]));
    let _registered = driver.register(&first, "first.sock");
    driver.set_failing(true);
    assert!(first.resources.claims.prepare(&first, &pod("a")).await.unwrap_err().ends_with("broken"));

    let context = node(root.path(), &claim("2", &["b"]));
    let (claims, _registered) = (&context.resources.claims, driver.register(&context, "second.sock"));
    driver.set_failing(false);
    assert!(claims.prepare(&context, &pod("b")).await.unwrap_err().starts_with("old ResourceClaim with same name gpu"));
    claims.sweep(&context, &CancellationToken::new()).await.unwrap();
    claims.prepare(&context, &pod("b")).await.unwrap();
    assert_eq!(driver.calls(), "prepare unprepare prepare");

    // A container restarts without the API server and the driver.
    assert_eq!(devices(&node(root.path(), &Value::Null), &pod("b")).await[0], CDI_DEVICE);
}

#[tokio::test]
async fn a_new_plugin_that_does_not_answer_leaves_the_old_one_in_use() {
    let (root, driver) = (tempfile::tempdir().unwrap(), FakeDriver::default());
    let context = node(root.path(), &claim("1", &["a"]));
    let (claims, registered) = (&context.resources.claims, driver.register(&context, "old.sock"));
    let is_absent = || claims.plugins.subscribe().borrow().absent.contains_key(DRIVER);
    claims.plugins.wait_for(DRIVER).await.unwrap();
    until(|| !is_absent()).await;
    claims.plugins.change(DRIVER, |registered| registered.push(Arc::new(plugin(&root.path().join("new.sock")))));

    claims.prepare(&context, &pod("a")).await.unwrap();
    assert!(!is_absent());
    drop(registered);
    until(is_absent).await;
}

#[tokio::test]
async fn an_extended_resource_from_a_claim_is_not_asked_of_the_node() {
    let (root, driver) = (tempfile::tempdir().unwrap(), FakeDriver::default());
    let mut generated = claim("1", &["a"]);
    generated["metadata"]["ownerReferences"] = json!([{"uid": "a", "controller": true}]);
    let context = node(root.path(), &generated);
    let _registered = driver.register(&context, "dra.sock");
    let resource = "deviceclass.resource.kubernetes.io/gpu";
    let mappings = json!([{"containerName": "with", "resourceName": resource, "requestName": "r"}]);
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": "a", "namespace": "default", "uid": "a"},
        "spec": {"containers": [{"name": "with", "resources": {"requests": {resource: "1"}}}, {"name": "without"}]},
        "status": {"extendedResourceClaimStatus": {"resourceClaimName": "gpu", "requestMappings": mappings}},
    }))
    .unwrap();
    // As it comes back from a checkpoint.
    let pod = crate::pod::status::merged(&pod, &Default::default());
    assert!(!fit::requests(&pod).contains_key(resource));
    assert_eq!(devices(&context, &pod).await, [CDI_DEVICE, ""]);
}
