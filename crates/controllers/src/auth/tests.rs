//! The controllers of this group under their roles.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::time::{Duration, SystemTime};

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ServiceAccount};
use k8s_openapi::api::rbac::v1::ClusterRole;
use serde_json::json;
use tricorn_pki::{Authority, PodKey};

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

#[tokio::test]
async fn the_serving_signer_has_one_bundle_with_the_current_ca() {
    let [current, former] =
        ["a", "b"].map(|name| Authority::create(name, SystemTime::now(), Duration::from_hours(1)).unwrap().certificate_pem().to_owned());
    let config = Config { root_ca_pem: current.clone(), ..Config::default() };
    let h = Harness::with_config(&["kube-apiserver-serving-clustertrustbundle-publisher"], config).await;
    let name = format!("kubernetes.io:kube-apiserver-serving:{}", &tricorn_pki::sha256_hex(current.as_bytes())[..24]);
    let is_current = |bundle: &ClusterTrustBundle| bundle.spec.trust_bundle == current;
    h.wait_for(&name, is_current).await;
    h.patch::<ClusterTrustBundle>(&name, json!({"spec": {"trustBundle": former}})).await;
    h.wait_for(&name, is_current).await;

    let (unrelated, outdated) = ("a.io:b:c", "kubernetes.io:kube-apiserver-serving:former");
    for (name, signer) in [(unrelated, "a.io/b"), (outdated, "kubernetes.io/kube-apiserver-serving")] {
        h.create::<ClusterTrustBundle>(json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": former}})).await;
    }
    h.wait_gone::<ClusterTrustBundle>(outdated).await;
    h.wait_idle().await;
    assert_eq!(h.list::<ClusterTrustBundle>().await.len(), 2);
}

#[tokio::test]
async fn a_pod_certificate_request_is_deleted_after_fifteen_minutes() {
    let h = Harness::start(&["podcertificaterequestcleaner"]).await;
    let stub = ByteString(PodKey::generate("ED25519").unwrap().stub_request);
    let spec = json!({"signerName": "a.io/b", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
        "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": stub});
    h.create::<PodCertificateRequest>(json!({"metadata": {"name": "r"}, "spec": spec})).await;
    h.advance(Duration::from_mins(14)).await;
    assert!(h.get::<PodCertificateRequest>("r").await.is_some());
    h.advance(Duration::from_mins(1)).await;
    h.wait_gone::<PodCertificateRequest>("r").await;
}
