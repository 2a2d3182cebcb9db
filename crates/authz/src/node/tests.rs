use super::*;
use serde_json::json;

fn node(name: &str) -> UserInfo {
    UserInfo::new(format!("system:node:{name}"), ["system:nodes", "system:authenticated"])
}

fn pod() -> Value {
    json!({"metadata": {"namespace": "a", "name": "p"}, "spec": {"nodeName": "n1", "serviceAccountName": "sa",
        "imagePullSecrets": [{"name": "pull"}],
        "containers": [{"env": [{"valueFrom": {"configMapKeyRef": {"name": "cm-env"}}}], "envFrom": [{"secretRef": {"name": "s-env"}}]}],
        "volumes": [{"name": "v1", "secret": {"secretName": "s-vol"}}, {"name": "v2", "persistentVolumeClaim": {"claimName": "c"}},
            {"name": "v3", "projected": {"sources": [{"configMap": {"name": "cm-proj"}}]}}, {"name": "v4", "ephemeral": {}}]}})
}

fn volume() -> Value {
    json!({"metadata": {"name": "pv"}, "spec": {"claimRef": {"namespace": "a", "name": "c"},
        "csi": {"nodeStageSecretRef": {"namespace": "s", "name": "stage"}}}})
}

#[test]
fn node_can_read_what_its_pods_use() {
    let mut authorizer = NodeAuthorizer::new();
    authorizer.apply("Pod", &pod());
    authorizer.apply("PersistentVolume", &volume());
    let (one, two) = (node("n1"), node("n2"));
    let request_for =
        |user, verb, resource, namespace, name| Attributes { namespace, name, ..Attributes::resource(user, verb, "", resource) };
    for (resource, namespace, name) in [
        ("secrets", "a", "pull"),
        ("secrets", "a", "s-env"),
        ("secrets", "a", "s-vol"),
        ("secrets", "s", "stage"),
        ("configmaps", "a", "cm-env"),
        ("configmaps", "a", "cm-proj"),
        ("persistentvolumeclaims", "a", "c"),
        ("persistentvolumeclaims", "a", "p-v4"),
        ("persistentvolumes", "", "pv"),
        ("pods", "a", "p"),
        ("serviceaccounts", "a", "sa"),
    ] {
        assert!(authorizer.authorize(&request_for(&one, "get", resource, namespace, name)).allowed(), "{resource} {name}");
        let refused = authorizer.authorize(&request_for(&two, "get", resource, namespace, name));
        assert_eq!(refused, no_opinion("no relationship found between node 'n2' and this object"), "{resource} {name}");
        assert!(!authorizer.authorize(&request_for(&one, "get", resource, "other", "other")).allowed(), "{resource}");
    }
    for (resource, name) in [("secrets", "s-vol"), ("configmaps", "cm-env"), ("persistentvolumeclaims", "c")] {
        let may_watch = |user, name| authorizer.authorize(&request_for(user, "watch", resource, "a", name)).allowed();
        assert_eq!([may_watch(&one, name), may_watch(&one, ""), may_watch(&two, name)], [true, false, false], "{resource}");
    }
    let token = Attributes { subresource: "token", ..request_for(&one, "create", "serviceaccounts", "a", "sa") };
    assert!(authorizer.authorize(&token).allowed());
    assert!(!authorizer.authorize(&Attributes { name: "default", ..token }).allowed());

    authorizer.remove("Pod", "a", "p");
    assert!(!authorizer.authorize(&request_for(&one, "get", "secrets", "a", "s-vol")).allowed());
    assert!(!authorizer.authorize(&request_for(&one, "get", "secrets", "s", "stage")).allowed());
    assert!(authorizer.graph.nodes.is_empty());
}

#[test]
fn pod_paths_cover_every_reference() {
    let containers = |name: &str| {
        let named = |what: &str| json!({"name": format!("{name}-{what}")});
        json!([{"env": [{"valueFrom": {"secretKeyRef": named("a")}}, {"valueFrom": {"configMapKeyRef": named("b")}}],
            "envFrom": [{"secretRef": named("c")}, {"configMapRef": named("d")}]}])
    };
    let mut full = pod();
    for name in ["initContainers", "containers", "ephemeralContainers"] {
        full["spec"][name] = containers(name);
    }
    full["spec"]["resourceClaims"] = json!([{"resourceClaimName": "named"}]);
    full["status"] = json!({"phase": "Failed", "resourceClaimStatuses": [{"resourceClaimName": "made"}]});
    let (mut mirror, mut ended) = (full.clone(), full.clone());
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": ""});
    ended["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    for (pod, count) in [(full, 21), (mirror, 1), (ended, 0)] {
        let read = tricorn_meta::excerpt::excerpt(pod.to_string().as_bytes(), POD_PATHS).unwrap_or_default();
        let [whole, read] = [pod, read].map(|pod| {
            let mut authorizer = NodeAuthorizer::new();
            authorizer.apply("Pod", &pod);
            authorizer.graph.nodes.remove("n1").unwrap_or_default()
        });
        assert_eq!((&read, read.len()), (&whole, count));
    }
}

#[test]
fn references_are_counted() {
    let mut authorizer = NodeAuthorizer::new();
    let mut other = pod();
    other["metadata"]["name"] = json!("q");
    authorizer.apply("Pod", &pod());
    authorizer.apply("Pod", &other);
    authorizer.apply("Pod", &other);
    authorizer.remove("Pod", "a", "p");
    let user = node("n1");
    let request = Attributes { namespace: "a", name: "pull", ..Attributes::resource(&user, "get", "", "secrets") };
    assert!(authorizer.authorize(&request).allowed());
    authorizer.remove("Pod", "a", "q");
    assert!(!authorizer.authorize(&request).allowed());
}

#[test]
fn node_can_access_only_its_own_objects() {
    let authorizer = NodeAuthorizer::new();
    let user = node("n1");
    let other = UserInfo::new("system:node:n1", ["system:authenticated"]);
    let lease =
        |verb, namespace, name| Attributes { namespace, name, ..Attributes::resource(&user, verb, "coordination.k8s.io", "leases") };
    let nodes = |verb, name, field_selector| Attributes { name, field_selector, ..Attributes::resource(&user, verb, "", "nodes") };
    let pods = |verb, field_selector| Attributes { field_selector, ..Attributes::resource(&user, verb, "", "pods") };
    let cases = [
        (lease("update", "kube-node-lease", "n1"), true),
        (lease("update", "kube-node-lease", "n2"), false),
        (lease("update", "default", "n1"), false),
        (nodes("get", "n1", ""), true),
        (nodes("get", "n2", ""), false),
        (nodes("get", "n2", "metadata.name=n1"), false),
        (nodes("list", "", ""), false),
        (nodes("watch", "", "metadata.name=n1"), true),
        (nodes("update", "n1", ""), true),
        (nodes("delete", "n1", ""), false),
        (pods("list", "spec.nodeName=n1"), true),
        (pods("list", "spec.nodeName=n2"), false),
        (pods("list", ""), false),
        (Attributes { namespace: "a", name: "p", subresource: "status", ..Attributes::resource(&user, "patch", "", "pods") }, true),
        (Attributes::resource(&user, "list", "", "services"), true),
        (Attributes::resource(&user, "list", "", "secrets"), false),
        (Attributes::resource(&user, "create", "apps", "deployments"), false),
        (Attributes::resource(&other, "list", "", "services"), false),
    ];
    for (request, want) in cases {
        assert_eq!(authorizer.authorize(&request).allowed(), want, "{request:?}");
    }
}

#[test]
fn a_node_creates_certificate_requests_and_reads_only_its_own() {
    let mut authorizer = NodeAuthorizer::new();
    authorizer.apply("PodCertificateRequest", &json!({"metadata": {"namespace": "a", "name": "r"}, "spec": {"nodeName": "n1"}}));
    let (one, two) = (node("n1"), node("n2"));
    let request = |user, verb| Attributes {
        namespace: "a",
        name: "r",
        field_selector: "spec.nodeName=n1",
        ..Attributes::resource(user, verb, "certificates.k8s.io", "podcertificaterequests")
    };
    for (verb, expected) in [("create", [true, true]), ("get", [true, false]), ("watch", [true, false]), ("delete", [false, false])] {
        assert_eq!([&one, &two].map(|user| authorizer.authorize(&request(user, verb)).allowed()), expected, "{verb}");
    }
    assert!(!authorizer.authorize(&Attributes { subresource: "status", ..request(&one, "get") }).allowed());
    authorizer.remove("PodCertificateRequest", "a", "r");
    assert!(!authorizer.authorize(&request(&one, "get")).allowed());
}

#[test]
fn a_node_reads_the_claim_for_a_pods_extended_resources() {
    let (mut authorizer, mut pod, user) = (NodeAuthorizer::new(), pod(), node("n1"));
    pod["status"] = json!({"extendedResourceClaimStatus": {"resourceClaimName": "c"}});
    authorizer.apply("Pod", &pod);
    let request = Attributes { namespace: "a", name: "c", ..Attributes::resource(&user, "get", "resource.k8s.io", "resourceclaims") };
    assert!(authorizer.authorize(&request).allowed());
}
