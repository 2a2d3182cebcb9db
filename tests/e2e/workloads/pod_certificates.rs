//! A pod with the API server's trust bundle and a certificate of its own, from a signer that the test plays.

use std::time::{Duration, SystemTime};

use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use tricorn_e2e::{TestCluster, until};
use tricorn_pki::{Authority, KeyUsages, SigningRequest, key_pair_error};

use super::volumes::{TIMEOUT, pod, shell};

/// The pod gets its certificate, and a bundle that is created later. Runs on the cluster of another test.
pub(super) async fn issued_and_trusted(cluster: &TestCluster) {
    let sources = json!([
        {"podCertificate": {"signerName": "example.com/e2e", "keyType": "ECDSAP256", "credentialBundlePath": "own.pem", "keyPath": "key.pem"}},
        {"clusterTrustBundle": {"signerName": "kubernetes.io/kube-apiserver-serving", "labelSelector": {}, "path": "api.pem"}},
        {"clusterTrustBundle": {"name": "peers", "optional": true, "path": "peers.pem"}},
    ]);
    let volumes = json!([{"name": "tls", "projected": {"sources": sources}}]);
    cluster.apply(&pod("identified", &volumes, &json!([{"name": "tls", "mountPath": "/tls"}]))).await.ok();
    let authority = Authority::create("e2e", SystemTime::now(), Duration::from_hours(2)).unwrap();
    let chain = issue(cluster, &authority).await;

    let key = shell(cluster, "identified", "cat /tls/key.pem").await;
    assert_eq!(key_pair_error(chain.as_bytes(), key.as_bytes()), None);
    assert_eq!(shell(cluster, "identified", "cat /tls/own.pem").await, key + &chain);
    let script = "cd /tls; stat -Lc '%u:%g %a' own.pem; stat -fc %T .; cat peers.pem; cmp api.pem /var/run/secrets/*/*/ca.crt";
    assert_eq!(shell(cluster, "identified", script).await, "1000:2000 640\ntmpfs\n");

    let (kind, spec) = ("ClusterTrustBundle", json!({"trustBundle": authority.certificate_pem()}));
    cluster
        .apply(&json!({"apiVersion": "certificates.k8s.io/v1", "kind": kind, "metadata": {"name": "peers"}, "spec": spec}).to_string())
        .await
        .ok();
    assert_eq!(shell(cluster, "identified", "grep . /tls/peers.pem").await, authority.certificate_pem());
    cluster.kubectl("delete pod identified --wait=false").await.ok();
}

/// Issues a certificate for the only request, and returns it.
async fn issue(cluster: &TestCluster, authority: &Authority) -> String {
    let get = "get podcertificaterequests -o jsonpath={.items[0]}";
    let request: Value = serde_json::from_str(&until("a request", TIMEOUT, async || cluster.kubectl(get).await.result()).await).unwrap();
    let stub = request["spec"]["stubPKCS10Request"].as_str().unwrap();
    let pem = format!("-----BEGIN CERTIFICATE REQUEST-----\n{stub}\n-----END CERTIFICATE REQUEST-----\n");
    let verified = SigningRequest::read(pem.as_bytes()).unwrap().verify().unwrap();
    let now = Timestamp::from_second(Timestamp::now().as_second()).unwrap();
    let [start, refresh, end] = [0, 30, 60].map(|minutes| now + Duration::from_mins(minutes));
    let usages = KeyUsages { is_server: false, digital_signature: true, key_encipherment: false };
    let chain = authority.sign_request(&verified, usages, start.into()..end.into()).unwrap();
    let [start, refresh, end] = [start, refresh, end].map(|time| time.to_string());
    let condition = json!({"type": "Issued", "status": "True", "reason": "Test", "message": "", "lastTransitionTime": start});
    let status =
        json!({"conditions": [condition], "certificateChain": chain, "notBefore": start, "beginRefreshAt": refresh, "notAfter": end});
    let (name, patch) = (request["metadata"]["name"].as_str().unwrap(), json!({"status": status}).to_string());
    cluster.kubectl_args(&["patch", "podcertificaterequest", name, "--subresource=status", "--type=merge", "-p", &patch]).await.ok();
    chain
}
