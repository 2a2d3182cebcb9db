//! The controller under its role.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::ByteString;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use serde_json::json;
use tricorn_meta::UserInfo;
use tricorn_pki::{AlternativeNames, Authority, CertificateInfo, Subject, certificate_info, new_request};

use super::Csr;
use crate::Config;
use crate::framework::harness::Harness;

const HOUR: Duration = Duration::from_hours(1);
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";

/// `subject` is a common name and then organizations, and `names` has names of any type. Both are separated by spaces.
pub(super) fn request_pem(subject: &str, names: &str) -> String {
    let mut parts = subject.split(' ').map(str::to_owned);
    let subject = Subject { common_name: parts.next().unwrap(), organizations: parts.collect() };
    let mut typed = AlternativeNames::default();
    for name in names.split_whitespace() {
        match name.parse() {
            Ok(address) => typed.addresses.push(address),
            Err(_) if name.contains('@') => typed.emails.push(name.to_owned()),
            Err(_) if name.contains("://") => typed.uris.push(name.to_owned()),
            Err(_) => typed.dns.push(name.to_owned()),
        }
    }
    new_request(&subject, &typed).unwrap().1
}

fn csr(name: &str, signer: &str, subject: &str, names: &str) -> Csr {
    let usages = ["digital signature", if signer == KUBELET_SERVING { "server auth" } else { "client auth" }];
    let request = ByteString(request_pem(subject, names).into_bytes());
    let spec = json!({"signerName": signer, "request": request, "usages": usages, "expirationSeconds": 7200});
    serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
}

async fn start() -> (Harness, Arc<Authority>) {
    let ca = Arc::new(Authority::create("test", SystemTime::now(), 1000 * HOUR).unwrap());
    (Harness::with_config(&["certificate-controller"], Config { ca: Some(ca.clone()), ..Config::default() }).await, ca)
}

async fn create_with_condition(h: &Harness, csr: Csr, condition: &str) {
    let mut csr = h.objects.create(&csr).await.unwrap();
    csr.status = serde_json::from_value(json!({"conditions": [{"type": condition, "status": "True"}]})).unwrap();
    h.objects.update_subresource("approval", &csr).await.unwrap();
}

fn certificate(csr: &Csr) -> Option<String> {
    String::from_utf8(csr.status.as_ref()?.certificate.clone()?.0).ok()
}

async fn wait_signed(h: &Harness, ca: &Authority, name: &str) -> CertificateInfo {
    let pem = certificate(&h.wait_for(name, |csr| certificate(csr).is_some()).await).unwrap();
    assert!(ca.has_issued(&pem));
    certificate_info(&pem).unwrap()
}

async fn names(h: &Harness, filter: impl Fn(&Csr) -> bool) -> Vec<String> {
    h.wait_idle().await;
    h.list::<Csr>().await.into_iter().filter(filter).filter_map(|csr| csr.metadata.name).collect()
}

#[tokio::test]
async fn only_approved_requests_are_signed_and_all_are_deleted_in_time() {
    let (h, ca) = start().await;
    h.objects.create(&csr("pending", CLIENT, "bob", "")).await.unwrap();
    create_with_condition(&h, csr("denied", CLIENT, "carol", ""), "Denied").await;
    create_with_condition(&h, csr("foreign", "example.org/other", "dave", ""), "Approved").await;
    create_with_condition(&h, csr("alice", CLIENT, "alice a b c", ""), "Approved").await;

    let issued = wait_signed(&h, &ca, "alice").await;
    assert_eq!(issued.subject, Subject { common_name: "alice".into(), organizations: vec!["a".into(), "b".into(), "c".into()] });
    assert_eq!(issued.not_after.duration_since(issued.not_before).unwrap(), 2 * HOUR + Duration::from_mins(5));
    assert_eq!(names(&h, |csr| certificate(csr).is_some()).await, ["alice"]);

    h.advance(HOUR + Duration::from_mins(1)).await;
    assert_eq!(names(&h, |_| true).await, ["foreign", "pending"]);
    h.advance(23 * HOUR).await;
    assert_eq!(names(&h, |_| true).await, [""; 0]);
}

#[tokio::test]
async fn a_serving_certificate_is_refused_for_the_address_of_an_api_server() {
    let (h, ca) = start().await;
    // A server on loopback publishes no endpoints.
    let endpoints = json!([{"addresses": ["192.0.2.1"]}]);
    h.create::<EndpointSlice>(json!({"metadata": {"name": "kubernetes"}, "addressType": "IPv4", "endpoints": endpoints})).await;
    h.wait_idle().await;
    create_with_condition(&h, csr("own", KUBELET_SERVING, "system:node:w1 system:nodes", "w1 10.0.0.2"), "Approved").await;
    create_with_condition(&h, csr("server", KUBELET_SERVING, "system:node:w1 system:nodes", "w1 192.0.2.1"), "Approved").await;

    assert_eq!(wait_signed(&h, &ca, "own").await.names, ["w1", "10.0.0.2"]);
    let failed = h.wait_for::<Csr>("server", |csr| json!(csr.status)["conditions"][1]["type"] == "Failed").await;
    assert_eq!(json!(failed.status)["conditions"][1]["reason"], "SignerValidationFailure");
    assert_eq!(certificate(&failed), None);
}

#[tokio::test]
async fn a_nodes_client_request_is_approved_once_its_user_has_the_permission() {
    let (h, ca) = start().await;
    let bind = async |role: &str, user: &str| {
        let binding = json!({
            "metadata": {"generateName": "test-"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "name": user}],
        });
        h.create::<ClusterRoleBinding>(binding).await
    };
    for (user, csr) in [
        ("joiner", csr("first", KUBELET_CLIENT, "system:node:w2 system:nodes", "")),
        ("joiner", csr("person", CLIENT, "system:node:w2 system:nodes", "")),
        ("joiner", csr("serving", KUBELET_SERVING, "system:node:w2 system:nodes", "w2")),
        ("joiner", csr("wider", KUBELET_CLIENT, "system:node:w2 system:nodes admins", "")),
        ("system:node:w1", csr("renewal", KUBELET_CLIENT, "system:node:w1 system:nodes", "")),
        ("system:node:w1", csr("other-node", KUBELET_CLIENT, "system:node:w3 system:nodes", "")),
    ] {
        bind("system:node-bootstrapper", user).await;
        let objects = h.objects_of(UserInfo::new(user, ["system:authenticated"]));
        h.until("the binding is in effect", async || objects.create(&csr).await.ok()).await;
    }
    assert_eq!(names(&h, |csr| certificate(csr).is_some()).await, [""; 0]);

    bind("system:certificates.k8s.io:certificatesigningrequests:nodeclient", "joiner").await;
    bind("system:certificates.k8s.io:certificatesigningrequests:selfnodeclient", "system:node:w1").await;
    h.until("two are signed", async || {
        h.advance(Duration::from_secs(1)).await;
        (names(&h, |csr| certificate(csr).is_some()).await.len() >= 2).then_some(())
    })
    .await;
    assert_eq!(names(&h, |csr| !json!(csr.status)["conditions"].is_null()).await, ["first", "renewal"]);
    assert_eq!(wait_signed(&h, &ca, "first").await.subject.common_name, "system:node:w2");
}
