//! What webhooks see of each verb, subresource and version.

use super::*;
use http::Method;

/// The operation, resource, subresource, name and kind of each request that the webhook has received.
fn summaries(webhook: &MockWebhook) -> Vec<String> {
    let summary = |request: &Value| {
        let paths = ["operation", "resource.resource", "subResource", "name", "kind.kind", "options.kind"];
        let parts: Vec<_> = paths.iter().map(|path| tricorn_meta::json::text(request, path)).filter(|part| !part.is_empty()).collect();
        parts.join(" ")
    };
    seen(webhook).iter().map(summary).collect()
}

#[tokio::test]
async fn every_write_and_connection_passes_both_phases() {
    let (api, mutating, validating) = (TestApi::start().await, allowing().await, allowing().await);
    api.create_pod("p", &json!({})).await;
    api.create_pod("q", &json!({})).await;
    configure(&api, MUTATING, "a", &mutating, "*/*", json!({})).await;
    configure(&api, VALIDATING, "a", &validating, "*/*", json!({})).await;
    let (map, pod) = (format!("{MAPS}/a"), format!("{PODS}/p"));
    let binding = |name: &str| json!({"metadata": {"name": name}, "target": {"name": "node"}});
    let applied = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "b"}});

    api.create(MAPS, &named("a")).await;
    api.put(&map, &named("a")).await;
    api.patch(&map, &json!({"data": {"a": "b"}})).await;
    api.send_json(Method::PATCH, &format!("{MAPS}/b?fieldManager=m"), "*/*", Some(("application/apply-patch+yaml", &applied))).await;
    api.delete(&map).await;
    api.delete(MAPS).await;
    api.patch(&format!("{pod}/status"), &json!({"status": {"message": "m"}})).await;
    api.patch(&format!("{pod}/ephemeralcontainers"), &json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "i"}]}})).await;
    for subresource in ["exec?command=a", "attach", "portforward", "proxy/path"] {
        api.post(&format!("{pod}/{subresource}"), &json!({})).await;
    }
    api.create(&format!("{pod}/binding"), &binding("p")).await;
    api.create("/api/v1/namespaces/default/bindings", &binding("q")).await;
    api.create(&format!("{pod}/eviction"), &named("p")).await;
    api.create("/api/v1/namespaces/default/serviceaccounts/default/token", &json!({})).await;
    // Webhooks never see a review.
    api.create("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await;

    let expected = [
        "CREATE configmaps a ConfigMap CreateOptions",
        "UPDATE configmaps a ConfigMap UpdateOptions",
        "UPDATE configmaps a ConfigMap UpdateOptions",
        "CREATE configmaps b ConfigMap CreateOptions",
        "DELETE configmaps a ConfigMap DeleteOptions",
        "DELETE configmaps ConfigMap DeleteOptions",
        "UPDATE pods status p Pod UpdateOptions",
        "UPDATE pods ephemeralcontainers p Pod UpdateOptions",
        "CONNECT pods exec p PodExecOptions",
        "CONNECT pods attach p PodAttachOptions",
        "CONNECT pods portforward p PodPortForwardOptions",
        "CONNECT pods proxy p PodProxyOptions",
        "CREATE pods binding p Binding CreateOptions",
        "CREATE bindings q Binding CreateOptions",
        "CREATE pods eviction p Eviction CreateOptions",
        "CREATE serviceaccounts token default TokenRequest CreateOptions",
    ];
    assert_eq!(summaries(&mutating), expected);
    assert_eq!(summaries(&validating), expected);
    for request in seen(&validating).iter().chain(&seen(&mutating)) {
        let has = |field: &str| request[field]["kind"] == request["kind"]["kind"];
        let operation = request["operation"].as_str().unwrap();
        assert_eq!((has("object"), has("oldObject")), (operation != "DELETE", matches!(operation, "UPDATE" | "DELETE")), "{request}");
    }
    api.stop().await;
}

#[tokio::test]
async fn a_write_to_scale_is_admitted_as_a_scale_only() {
    let api = TestApi::start().await;
    let (labels, sets) = (json!({"a": "b"}), "/apis/apps/v1/namespaces/default/replicasets");
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    api.create(sets, &json!({"metadata": {"name": "a"}, "spec": {"selector": {"matchLabels": labels}, "template": template}})).await;
    let (capping, validating, parent) = (patching(json!([add("/spec/replicas", 3)])).await, allowing().await, denying().await);
    configure(&api, MUTATING, "a", &capping, "replicasets/scale", json!({})).await;
    configure(&api, VALIDATING, "a", &validating, "*/scale", json!({})).await;
    configure(&api, MUTATING, "parent", &parent, "replicasets", json!({})).await;
    configure(&api, VALIDATING, "parent", &parent, "replicasets", json!({})).await;
    let (code, scale) = api.patch(&format!("{sets}/a/scale"), &json!({"spec": {"replicas": 100}})).await;
    assert_eq!((code, &scale["spec"]["replicas"]), (200, &json!(3)), "{scale}");
    assert_eq!(summaries(&validating), ["UPDATE replicasets scale a Scale UpdateOptions"]);
    let request = last_seen(&validating);
    assert_eq!((&request["oldObject"]["spec"]["replicas"], &request["object"]["spec"]["replicas"]), (&json!(1), &json!(3)));
    api.stop().await;
}

#[tokio::test]
async fn patches_of_objects_that_are_not_stored_take_effect() {
    let api = TestApi::start().await;
    api.create_pod("p", &json!({})).await;
    let webhook = mock(|request| {
        patch(&json!([match request["subResource"].as_str().unwrap() {
            "binding" => add("/target/name", "chosen"),
            "token" => add("/spec/expirationSeconds", 600),
            _ => add("/container", "other"),
        }]))
    })
    .await;
    configure(&api, MUTATING, "a", &webhook, "*/*", json!({})).await;
    let response = api.post(&format!("{PODS}/p/exec?command=a"), &json!({})).await;
    assert_eq!(error(&response), (400, "container other is not valid for pod p"));
    api.create(&format!("{PODS}/p/binding"), &json!({"metadata": {"name": "p"}, "target": {"name": "asked"}})).await;
    assert_eq!(api.get(&format!("{PODS}/p"), "application/json").await.1["spec"]["nodeName"], "chosen");
    let token = api.create("/api/v1/namespaces/default/serviceaccounts/default/token", &json!({})).await;
    assert_eq!(token["spec"]["expirationSeconds"], 600);
    api.stop().await;
}

#[tokio::test]
async fn an_equivalent_version_is_converted_both_ways() {
    let api = TestApi::start().await;
    let webhook = patching(json!([add("/spec/targetCPUUtilizationPercentage", 42)])).await;
    let rules = json!([merged(rule("horizontalpodautoscalers"), &json!({"apiVersions": ["v1"]}))]);
    configure(&api, MUTATING, "a", &webhook, "", json!({"rules": rules})).await;
    configure(&api, VALIDATING, "exact", &denying().await, "", json!({"rules": rules, "matchPolicy": "Exact"})).await;
    let spec = json!({"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}});
    let autoscalers = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
    let autoscaler = api.create(autoscalers, &json!({"metadata": {"name": "a"}, "spec": spec})).await;
    assert_eq!(autoscaler["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 42);
    let request = last_seen(&webhook);
    assert_eq!([&request["kind"]["version"], &request["requestKind"]["version"]], ["v1", "v2"]);
    assert_eq!(request["object"]["spec"]["targetCPUUtilizationPercentage"], 80);
    api.stop().await;
}

#[tokio::test]
async fn a_custom_object_is_defaulted_after_each_patch_and_pruned_after_the_last() {
    let api = TestApi::start().await;
    let part = json!({"type": "object", "properties": {"size": {"type": "integer", "default": 1}}});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"part": part}}});
    let version = |name: &str, is_current: bool| json!({"name": name, "served": is_current, "storage": is_current, "schema": schema});
    let spec = json!({
        "group": "example.org", "scope": "Cluster", "names": {"plural": "toys", "kind": "Toy"},
        "versions": [version("v1", false), version("v2", true)],
    });
    let crd = json!({"metadata": {"name": "toys.example.org"}, "spec": spec});
    let _controller = api.serve_crd(&crd).await;
    let (first, second) = (patching(json!([add("/part", json!({})), add("/unknown", 1)])).await, allowing().await);
    // The webhooks name only the version that is no longer served.
    let rules = json!({"rules": [merged(rule("toys"), &json!({"apiVersions": ["v1"]}))]});
    configure(&api, MUTATING, "a", &first, "", rules.clone()).await;
    configure(&api, MUTATING, "b", &second, "", rules).await;
    let toy =
        api.create("/apis/example.org/v2/toys", &json!({"apiVersion": "example.org/v2", "kind": "Toy", "metadata": {"name": "a"}})).await;
    let between = &last_seen(&second)["object"];
    assert_eq!([&between["apiVersion"], &between["part"]["size"], &between["unknown"]], [&json!("example.org/v1"), &json!(1), &json!(1)]);
    assert_eq!((&toy["apiVersion"], &toy["part"]["size"], toy.get("unknown")), (&json!("example.org/v2"), &json!(1), None));
    api.stop().await;
}
