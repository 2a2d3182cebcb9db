use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::sources::fake_api::{FakeApi, until};

const REQUESTS: &str = "podcertificaterequests";
const CHAIN: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

/// A node with one pod, whose first request has been made.
struct Fixture {
    api: FakeApi,
    certificates: Certificates,
    pod: Pod,
    _events: AbortOnDropHandle<()>,
}

impl Fixture {
    async fn new() -> Self {
        let api = FakeApi::default();
        api.put("nodes", json!({"metadata": {"name": "w1", "uid": "node-uid"}}));
        api.put("serviceaccounts", json!({"metadata": {"name": "web", "uid": "account-uid"}}));
        let source =
            json!({"signerName": "a.io/b", "keyType": "ED25519", "maxExpirationSeconds": 3600, "userAnnotations": {"a.io/c": "d"}});
        let spec =
            json!({"serviceAccountName": "web", "volumes": [{"name": "v", "projected": {"sources": [{}, {"podCertificate": source}]}}]});
        let pod = serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec})).unwrap();
        let (recorder, events) = Recorder::new(api.client(), "kubelet", "w1", CancellationToken::new());
        let certificates = Certificates::new(Shared::new(api.client()), "w1", recorder);
        let node = Self { api, certificates, pod, _events: AbortOnDropHandle::new(tokio::spawn(events)) };
        assert_eq!(node.key().await, Err(NOT_ISSUED.to_owned()));
        node
    }

    async fn key(&self) -> Result<String, String> {
        self.certificates.get(&self.pod, "v", 1).await.map(|credentials| credentials.key)
    }

    async fn unanswered(&self) -> Value {
        let find = || self.api.objects(REQUESTS).into_values().find(|request| request["status"].is_null());
        until("a request is made and watched", || find().is_some() && self.api.open_watches() == 1).await;
        find().unwrap()
    }

    /// Answers the open request. A certificate lasts an hour, and is to be refreshed after half of it.
    async fn answer(&self, outcome: &str) {
        let (mut request, now) = (self.unanswered().await, self.certificates.clock.now());
        let condition =
            json!({"type": outcome, "status": "True", "reason": "Why", "message": "because", "lastTransitionTime": now.to_string()});
        let [refresh, end] = [30, 60].map(|minutes| later(now, Duration::from_mins(minutes)).to_string());
        request["status"] =
            json!({"conditions": [condition], "certificateChain": format!("text\n{CHAIN}"), "beginRefreshAt": refresh, "notAfter": end});
        self.api.put(REQUESTS, request);
        until("the watch has ended", || self.api.open_watches() == 0).await;
    }

    fn advance(&self, minutes: u64) {
        self.certificates.clock.advance(Duration::from_mins(minutes));
    }

    fn state(&self) -> &'static str {
        self.certificates.counts().into_keys().next().unwrap().1
    }

    async fn until_event(&self, reason: &str) {
        until(reason, || self.api.objects("events").values().any(|event| event["reason"] == reason)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_requested_for_the_pod_and_refreshed_with_a_new_key() {
    let node = Fixture::new().await;
    let mut request = node.unanswered().await;
    let stub: k8s_openapi::ByteString = serde_json::from_value(request["spec"]["stubPKCS10Request"].take()).unwrap();
    assert_eq!(tricorn_pki::check_stub_request(&stub.0), Ok(()));
    let expected = json!({"signerName": "a.io/b", "podName": "p", "podUID": "u", "serviceAccountName": "web", "serviceAccountUID": "account-uid",
        "nodeName": "w1", "nodeUID": "node-uid", "maxExpirationSeconds": 3600, "unverifiedUserAnnotations": {"a.io/c": "d"}, "stubPKCS10Request": null});
    assert_eq!((&request["spec"], &request["metadata"]["ownerReferences"][0]["uid"]), (&expected, &json!("u")));

    node.answer("Issued").await;
    let first = node.certificates.get(&node.pod, "v", 1).await.unwrap();
    assert_eq!((first.chain.as_str(), node.state()), (CHAIN, "fresh"));
    assert!(node.certificates.issuer.shared.changed_pods.lock().remove("u"));
    node.advance(29);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(node.api.objects(REQUESTS).len(), 1);

    node.advance(3);
    node.unanswered().await;
    assert_eq!(node.key().await.unwrap(), first.key);
    node.answer("Issued").await;
    assert_ne!(node.key().await.unwrap(), first.key);
    assert!(node.certificates.issuer.shared.changed_pods.lock().remove("u"));
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_permanent() {
    for (outcome, verb, state) in [("Denied", "was denied", "denied"), ("Failed", "failed", "failed")] {
        let node = Fixture::new().await;
        node.answer(outcome).await;
        node.until_event(outcome).await;
        tokio::time::sleep(Duration::from_hours(1)).await;
        assert!(node.key().await.unwrap_err().ends_with(&format!(r#"{verb}, reason="Why", message="because""#)));
        assert_eq!((node.api.objects(REQUESTS).len(), node.state()), (1, state));
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_refresh_is_reported_and_the_old_certificate_stays() {
    let node = Fixture::new().await;
    node.answer("Issued").await;
    let key = node.key().await.unwrap();
    for (minutes, reason, state) in [(41, "CertificateOverdueForRefresh", "overdue_for_refresh"), (20, "CertificateExpired", "expired")] {
        node.advance(minutes);
        node.until_event(reason).await;
        assert_eq!(node.state(), state);
    }
    node.answer("Denied").await;
    assert_eq!(node.key().await, Ok(key));
}

#[tokio::test(start_paused = true)]
async fn a_deleted_request_is_made_again_until_the_pod_is_gone() {
    let node = Fixture::new().await;
    let name = node.unanswered().await["metadata"]["name"].clone();
    node.api.delete(REQUESTS, name.as_str().unwrap());
    assert_ne!(node.unanswered().await["metadata"]["name"], name);
    node.certificates.evict_unused(|_| false);
    until("the watch has ended", || node.api.open_watches() == 0).await;
    assert!(node.certificates.counts().is_empty());
}
