//! The controllers of this group under their roles.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ServiceAccount};
use k8s_openapi::api::rbac::v1::ClusterRole;
use serde_json::json;

use crate::Config;
use crate::framework::harness::Harness;

#[tokio::test]
async fn a_namespace_gets_and_keeps_its_service_account_and_root_ca() {
    let config = Config { root_ca_pem: "PEM".to_owned(), ..Config::default() };
    let h = Harness::with_config(&["service-account-controller", "root-ca-cert-publisher"], config).await;
    let has_ca = |map: &ConfigMap| json!(map.data) == json!({"ca.crt": "PEM"});
    h.create::<Namespace>(json!({"metadata": {"name": "app"}})).await;
    let account = h.wait_for::<ServiceAccount>("app/default", |_| true).await;
    h.wait_for("app/kube-root-ca.crt", has_ca).await;

    h.delete::<ServiceAccount>("app/default").await;
    h.patch::<ConfigMap>("app/kube-root-ca.crt", json!({"data": {"ca.crt": "changed"}})).await;
    h.wait_for::<ServiceAccount>("app/default", |new| new.metadata.uid != account.metadata.uid).await;
    h.wait_for("app/kube-root-ca.crt", has_ca).await;
}

#[tokio::test]
async fn an_aggregated_role_follows_the_roles_that_it_selects() {
    let h = Harness::start(&["clusterrole-aggregation-controller"]).await;
    let selector = json!({"matchLabels": {"part-of": "all"}});
    h.create::<ClusterRole>(json!({"metadata": {"name": "all"}, "aggregationRule": {"clusterRoleSelectors": [selector]}})).await;
    // A rule that the controller does not hold itself, which takes the verb `escalate`.
    let rules = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["delete"]}]);
    h.create::<ClusterRole>(json!({"metadata": {"name": "part", "labels": {"part-of": "all"}}, "rules": rules})).await;
    h.wait_for::<ClusterRole>("all", |role| json!(role.rules) == rules).await;
    h.patch::<ClusterRole>("part", json!({"metadata": {"labels": null}})).await;
    h.wait_for::<ClusterRole>("all", |role| role.rules.as_ref().is_none_or(Vec::is_empty)).await;
}
