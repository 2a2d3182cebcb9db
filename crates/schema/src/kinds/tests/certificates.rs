//! PodCertificateRequests, and the projections of certificates and trust bundles.

use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use tricorn_meta::Timestamp;
use tricorn_pki::{Authority, KeyUsages, PodKey, SigningRequest};

use super::*;

const START_SECONDS: i64 = 1_800_000_000;

fn new_stub() -> String {
    BASE64_STANDARD.encode(PodKey::generate("ED25519").unwrap().stub_request)
}

fn request(stub: &str) -> Fixture {
    let spec = json!({"signerName": "a.io/b", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
        "nodeName": "n", "nodeUID": "3", "stubPKCS10Request": stub});
    Fixture::new("certificates.k8s.io", "PodCertificateRequest", true, json!({"spec": spec}))
}

fn minute(minutes: i64) -> String {
    Timestamp::from_seconds(START_SECONDS + minutes * 60).rfc3339()
}

fn condition(kind: &str) -> Value {
    json!({"type": kind, "status": "True", "reason": "R", "message": "", "lastTransitionTime": minute(0)})
}

/// A status that issues a certificate for `stub` that lasts `minutes`.
fn issued(stub: &str, minutes: u32) -> Value {
    let pem = format!("-----BEGIN CERTIFICATE REQUEST-----\n{stub}\n-----END CERTIFICATE REQUEST-----\n");
    let verified = SigningRequest::read(pem.as_bytes()).unwrap().verify().unwrap();
    let start = SystemTime::UNIX_EPOCH + Duration::from_secs(START_SECONDS.unsigned_abs());
    let usages = KeyUsages { is_server: false, digital_signature: true, key_encipherment: false };
    let authority = Authority::create("ca", start, Duration::from_hours(100)).unwrap();
    let chain = authority.sign_request(&verified, usages, start..start + Duration::from_mins(minutes.into())).unwrap();
    json!({"conditions": [condition("Issued")], "certificateChain": chain, "notBefore": minute(0), "notAfter": minute(minutes.into()),
        "beginRefreshAt": minute(10)})
}

#[test]
fn a_request_has_a_valid_and_immutable_spec() {
    let (request, spec) = (request(&new_stub()), |spec: Value| json!({"spec": spec}));
    request.accepts(&[json!({}), spec(json!({"maxExpirationSeconds": 7_862_400, "unverifiedUserAnnotations": {"A.io/b": ""}}))]);
    request.rejects(&[
        (spec(json!({"podUID": ""})), "spec.podUID: Invalid value: \"\": must not be empty"),
        (spec(json!({"nodeName": "a/b"})), "spec.nodeName: Invalid value"),
        (
            spec(json!({"maxExpirationSeconds": 3599})),
            "spec.maxExpirationSeconds: Invalid value: 3599: must be in the range [3600, 7862400]",
        ),
        (spec(json!({"signerName": "kubernetes.io/a", "maxExpirationSeconds": 86_401})), "spec.maxExpirationSeconds: Invalid value"),
        (spec(json!({"unverifiedUserAnnotations": {"a": ""}})), "spec.unverifiedUserAnnotations: Invalid value: \"a\": must be a domain-"),
        (spec(json!({"stubPKCS10Request": null})), "spec: Invalid value: exactly one of (stubPKCS10Request)"),
        (spec(json!({"stubPKCS10Request": "AAAA"})), "spec.stubPKCS10Request: Invalid value: must be a valid PKCS#10 CSR"),
    ]);
    let labelled = json!({"metadata": {"labels": {"a": "b"}}});
    request.check_updates(None, &[(json!({}), labelled, ""), (json!({}), spec(json!({"podName": "q"})), "spec: Invalid value")]);
}

#[test]
fn a_status_is_written_once_and_agrees_with_its_certificate() {
    let stub = new_stub();
    let (old, good) = (request(&stub).prepared(&json!({})), issued(&stub, 60));
    let errors = |from: &Value, to: &Value| {
        let [old, new] = [from, to].map(|status| merged(old.clone(), &json!({"status": status})));
        texts(&validate_update("certificates.k8s.io", "PodCertificateRequest", &new, &old, Some("status"))).join("; ")
    };
    let (with, denied) = (|patch: Value| merged(good.clone(), &patch), json!({"conditions": [condition("Denied")]}));
    assert_eq!([errors(&json!({}), &good), errors(&json!({}), &denied), errors(&good, &good)], ["", "", ""]);
    assert!(errors(&denied, &good).contains("immutable after"));
    for (status, expected) in [
        (with(json!({"conditions": null})), "status is immutable unless transitioning"),
        (with(denied.clone()), "non-condition status fields must be empty"),
        (with(json!({"conditions": [condition("Issued"), condition("Failed")]})), "at most one condition"),
        (json!({"conditions": [condition("Ready")]}), "status.conditions.[0].type: Unsupported value"),
        (issued(&new_stub(), 60), "not issued to the requested public key"),
        (with(json!({"notAfter": null})), "status.notAfter: Required value"),
        (with(json!({"notBefore": minute(-1)})), "must be set to the NotBefore time"),
        (with(json!({"notAfter": minute(61)})), "must be set to the NotAfter time"),
        (issued(&stub, 59), "lifetime must be >= 1 hour"),
        (issued(&stub, 1441), "lifetime must be <= spec.maxExpirationSeconds (86400)"),
        (with(json!({"beginRefreshAt": minute(9)})), "at least 10 minutes after"),
        (with(json!({"beginRefreshAt": minute(51)})), "at least 10 minutes before"),
    ] {
        let found = errors(&json!({}), &status);
        assert!(found.contains(expected), "{expected}: {found}");
    }
    let is_skewed = |by| pod_certificate_skew_error(&json!({"status": good}), Timestamp::from_seconds(START_SECONDS + by)).is_some();
    assert_eq!([-300, -299, 299, 300].map(is_skewed), [true, false, false, true]);
}

#[test]
fn projections_of_bundles_and_certificates_are_validated() {
    let bundle = |patch: Value| json!({"clusterTrustBundle": merged(json!({"name": "a.io:b:c", "path": "ca"}), &patch)});
    let good = json!({"signerName": "a.io/b", "keyType": "ED25519", "keyPath": "key"});
    let certificate = |patch: Value| json!({"podCertificate": merged(good.clone(), &patch)});
    let errors = |sources: Value| {
        let spec = json!({"containers": [{"name": "c", "image": "a"}], "volumes": [{"name": "v", "projected": {"sources": sources}}]});
        texts(&validate_create("", "Pod", true, &pod(spec))).join("; ")
    };
    let by_signer = bundle(json!({"name": null, "signerName": "a.io/b", "labelSelector": {}, "path": "all"}));
    assert_eq!(errors(json!([bundle(json!({})), by_signer, certificate(json!({"maxExpirationSeconds": 3600}))])), "");
    for (source, expected) in [
        (bundle(json!({"signerName": "a.io/b"})), "only one of name and signerName"),
        (bundle(json!({"name": null})), "either name or signerName"),
        (bundle(json!({"name": "a.io:b:C"})), "not a valid clustertrustbundlename"),
        (bundle(json!({"labelSelector": {}})), "labelSelector must be unset"),
        (bundle(json!({"path": "../a"})), "clusterTrustBundle.path: Invalid value"),
        (certificate(json!({"keyType": "RSA2048"})), "keyType: Unsupported value"),
        (certificate(json!({"maxExpirationSeconds": 3599})), "if provided, maxExpirationSeconds must be >= 3600"),
        (certificate(json!({"maxExpirationSeconds": 7_862_401})), "if provided, maxExpirationSeconds must be <= 7862400"),
        (certificate(json!({"keyPath": null})), "specify at least one of"),
        (certificate(json!({"keyPath": "/a"})), "podCertificate.keyPath: Invalid value"),
        (certificate(json!({"certificateChainPath": "key"})), "conflicting duplicate paths"),
        (merged(bundle(json!({})), &certificate(json!({}))), "more than 1 volume type"),
    ] {
        let found = errors(json!([source]));
        assert!(found.contains(expected), "{expected}: {found}");
    }
}
