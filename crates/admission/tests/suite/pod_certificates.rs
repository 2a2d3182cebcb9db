//! What a kubelet may ask a signer for.

use serde_json::{Value, json};
use tricorn_meta::UserInfo;

use crate::fake_cluster::{FakeCluster, TestRequest, admit};

const GROUP: &str = "certificates.k8s.io";

fn kubelet() -> UserInfo {
    UserInfo::new("system:node:n1", ["system:nodes"])
}

fn cluster() -> FakeCluster {
    let cluster = FakeCluster::new();
    cluster.put("", "nodes", json!({"metadata": {"name": "n1", "uid": "node"}}));
    cluster.put("", "serviceaccounts", json!({"metadata": {"name": "web", "namespace": "a", "uid": "account"}}));
    let volumes = json!([{"projected": {"sources": [{"podCertificate": {"signerName": "a.io/b"}}]}}]);
    for (name, node, annotation) in [("p", "n1", "a"), ("elsewhere", "n2", "a"), ("mirror", "n1", "kubernetes.io/config.mirror")] {
        let metadata = json!({"name": name, "namespace": "a", "uid": "pod", "annotations": {annotation: ""}});
        cluster.put("", "pods", json!({"metadata": metadata, "spec": {"nodeName": node, "serviceAccountName": "web", "volumes": volumes}}));
    }
    cluster
}

/// The rejection of a truthful request in which one field is replaced, or an empty string.
fn rejection(cluster: &FakeCluster, field: &str, value: &str) -> String {
    let mut spec = json!({"signerName": "a.io/b", "podName": "p", "podUID": "pod", "serviceAccountName": "web",
        "serviceAccountUID": "account", "nodeName": "n1", "nodeUID": "node"});
    spec[field] = value.into();
    let request = TestRequest::create(GROUP, "podcertificaterequests", json!({"metadata": {"name": "r", "namespace": "a"}, "spec": spec}));
    admit(cluster, request.by(kubelet())).map_or_else(|status| status.message().to_owned(), |_| String::new())
}

#[test]
fn a_request_must_describe_a_pod_of_the_node() {
    let mut cluster = cluster();
    assert_eq!(rejection(&cluster, "podName", "p"), "");
    for (field, value, expected) in [
        ("nodeName", "n2", "which is not the requesting node"),
        ("nodeUID", "other", "spec.nodeUID is"),
        ("podName", "missing", "not found"),
        ("podName", "elsewhere", "is not running on node"),
        ("podName", "mirror", "is a mirror pod"),
        ("podUID", "other", "spec.podUID is"),
        ("serviceAccountName", "default", "that differs from running pod"),
        ("serviceAccountUID", "other", "spec.serviceAccountUID is"),
        ("signerName", "a.io/other", "does not mount a podCertificate projected volume for signer"),
    ] {
        let message = rejection(&cluster, field, value);
        assert!(message.contains(expected), "{field}: {message}");
    }

    let verb = "request-serviceaccounts-podcertificate-signer";
    let rule = json!({"apiGroups": [GROUP], "resources": ["a.io:other"], "resourceNames": ["web"], "verbs": [verb]});
    let (metadata, subject) = (json!({"name": "r"}), json!({"kind": "Group", "name": "system:nodes"}));
    cluster.authorizer.apply("ClusterRole", &json!({"metadata": metadata, "rules": [rule]}));
    let binding = json!({"metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [subject]});
    cluster.authorizer.apply("ClusterRoleBinding", &binding);
    assert_eq!(rejection(&cluster, "signerName", "a.io/other"), "");
}

#[test]
fn a_mirror_pod_cannot_project_bundles_or_certificates() {
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "node", "controller": true});
    let metadata = json!({"name": "m", "namespace": "a", "annotations": {"kubernetes.io/config.mirror": ""}, "ownerReferences": [owner]});
    for (source, kind) in [("clusterTrustBundle", "clustertrustbundles"), ("podCertificate", "podcertificates")] {
        let volumes: Value = json!([{"name": "v", "projected": {"sources": [{source: {}}]}}]);
        let pod = json!({"metadata": metadata, "spec": {"nodeName": "n1", "containers": [], "volumes": volumes}});
        let refused = admit(&cluster(), TestRequest::create("", "pods", pod).by(kubelet())).unwrap_err();
        assert!(refused.message().ends_with(&format!("can not create pods that reference {kind}")), "{}", refused.message());
    }
}
