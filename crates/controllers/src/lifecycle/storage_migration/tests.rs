//! The migrator against an API server.

use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind};
use serde_json::Value;

use super::*;
use crate::framework::harness::Harness;

const CONTROLLER: &str = "storage-version-migrator-controller";
const POOLS: &str = "pools.a.example";

fn versions(storage: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    json!(["v1", "v2"].map(|name| json!({"name": name, "served": true, "storage": name == storage, "schema": schema})))
}

/// Stores one object in v1, and then makes v2 the storage version. Returns the resource and the object.
async fn outdated_pool(h: &Harness) -> (ApiResource, DynamicObject) {
    let spec =
        json!({"group": "a.example", "scope": "Namespaced", "names": {"plural": "pools", "kind": "Pool"}, "versions": versions("v1")});
    h.create::<CustomResourceDefinition>(json!({"metadata": {"name": POOLS}, "spec": spec})).await;
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("a.example", "v2", "Pool"));
    let (pools, pool) = (pools(h, &resource), DynamicObject::new("p", &resource));
    let pool = h.until("pools are served", async || pools.create(&Default::default(), &pool).await.ok()).await;
    h.patch::<CustomResourceDefinition>(POOLS, json!({"spec": {"versions": versions("v2")}})).await;
    (resource, pool)
}

fn pools(h: &Harness, resource: &ApiResource) -> Api<DynamicObject> {
    Api::default_namespaced_with(h.client.clone(), resource)
}

async fn migrate(h: &Harness, name: &str, group: &str, resource: &str) {
    h.create::<Migration>(json!({"metadata": {"name": name}, "spec": {"resource": {"group": group, "resource": resource}}})).await;
}

/// Waits until the migration's conditions contain this text.
async fn wait_says(h: &Harness, name: &str, text: &str) -> Migration {
    h.wait_for(name, |migration: &Migration| json!(migration.status).to_string().contains(text)).await
}

/// The stored versions of the CRD, and the reason of its condition.
async fn state_of_pools(h: &Harness) -> Value {
    let status = h.get::<CustomResourceDefinition>(POOLS).await.unwrap().status.unwrap();
    let condition = status.conditions.into_iter().flatten().find(|condition| condition.type_ == "StorageMigrating");
    json!([status.stored_versions, condition.and_then(|condition| condition.reason)])
}

/// Makes updates of pools fail with a 500, by a webhook whose Service does not exist.
async fn break_updates(h: &Harness) {
    let rule = json!({"operations": ["UPDATE"], "apiGroups": ["a.example"], "apiVersions": ["*"], "resources": ["pools"]});
    let webhook = json!({
        "name": "down.a.example", "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "missing"}},
    });
    h.create::<ValidatingWebhookConfiguration>(json!({"metadata": {"name": "down"}, "webhooks": [webhook]})).await;
}

#[tokio::test]
async fn a_migration_outlasts_errors_and_leaders_and_then_trims_the_stored_versions() {
    let mut h = Harness::start(&[CONTROLLER]).await;
    let (resource, before) = outdated_pool(&h).await;
    break_updates(&h).await;
    migrate(&h, "deleted", "a.example", "pools").await;
    wait_says(&h, "deleted", "transient error").await;
    h.delete::<Migration>("deleted").await;
    h.until("the CRD is released", async || (state_of_pools(&h).await == json!([["v1", "v2"], "MigrationFailed"])).then_some(())).await;

    for name in ["first", "second"] {
        migrate(&h, name, "a.example", "pools").await;
    }
    wait_says(&h, "first", "transient error").await;
    assert_eq!(state_of_pools(&h).await, json!([["v1", "v2"], "MigrationRunning"]));
    assert!(!plan::holds(&h.get("second").await.unwrap(), "Running"));

    h.stop().await;
    h.delete::<ValidatingWebhookConfiguration>("down").await;
    h.resume();
    for name in ["first", "second"] {
        let migration = wait_says(&h, name, "StorageVersionMigrationSucceeded").await;
        assert!(!plan::holds(&migration, "Running") && migration.status.unwrap().resource_version.is_some());
    }
    assert_eq!(state_of_pools(&h).await, json!([["v2"], "MigrationSucceeded"]));
    let after = pools(&h, &resource).get("p").await.unwrap();
    assert_ne!(after.metadata.resource_version, before.metadata.resource_version);
    assert_eq!(after.metadata.generation, before.metadata.generation);
}

#[tokio::test]
async fn the_stored_versions_stay_if_the_definition_changes_meanwhile() {
    let h = Harness::start(&[]).await;
    let mut rewriter = Rewriter::start(&h.client, &outdated_pool(&h).await.0).await.unwrap();
    assert!(matches!(rewriter.next_page().await.unwrap()[..], [Ok(true)]));
    h.patch::<CustomResourceDefinition>(POOLS, json!({"spec": {"versions": versions("v1")}})).await;
    assert!(!rewriter.finish().await.unwrap());
    assert_eq!(state_of_pools(&h).await, json!([["v1", "v2"], null]));
}

#[tokio::test]
async fn current_objects_are_left_alone_and_what_is_not_stored_fails() {
    let h = Harness::start(&[CONTROLLER]).await;
    let before = h.create::<ConfigMap>(json!({"metadata": {"name": "c"}})).await;
    migrate(&h, "maps", "", "configmaps").await;
    migrate(&h, "reviews", "authentication.k8s.io", "tokenreviews").await;
    migrate(&h, "typo", "", "configmap").await;
    wait_says(&h, "maps", "StorageVersionMigrationSucceeded").await;
    assert_eq!(h.get::<ConfigMap>("c").await, Some(before));
    assert!(plan::holds(&wait_says(&h, "reviews", "does not support list and patch").await, "Failed"));
    h.wait_event("ResourceNotFound").await;
    h.advance(DISCOVERY_TIMEOUT).await;
    assert!(plan::holds(&wait_says(&h, "typo", "does not exist in discovery").await, "Failed"));
}
