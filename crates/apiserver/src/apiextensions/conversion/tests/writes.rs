//! Create, update, patch, apply, the subresources and delete.

use super::*;

fn port(version: &str, spec: &Value) -> Value {
    json!({"apiVersion": format!("sea.example/{version}"), "kind": "Port", "metadata": {"name": "a"}, "spec": spec})
}

impl Fixture {
    async fn apply(&self, version: &str, query: &str, spec: Value) -> (u16, Value) {
        let path = format!("/apis/sea.example/{version}/namespaces/default/ports/a?fieldManager={query}");
        self.api.send_json(Method::PATCH, &path, "", Some(("application/apply-patch+yaml", &port(version, &spec)))).await
    }
}

/// The fields of `spec` that a manager owns.
fn owned(object: &Value, manager: &str) -> Vec<String> {
    let entries = list(object, "metadata.managedFields").iter().filter(|entry| entry["manager"] == manager);
    entries.flat_map(|entry| entry["fieldsV1"]["f:spec"].as_object().unwrap().keys().filter(|key| *key != ".").cloned()).collect()
}

#[tokio::test]
async fn writes_are_validated_as_sent_and_stored_converted() {
    let fixture = Fixture::start().await;
    let (api, one) = (&fixture.api, format!("{V2}/a"));
    assert_eq!(api.post(V2, &port("v2", &json!({"host": "h", "port": "too long"}))).await.0, 422);
    assert!(fixture.calls().is_empty());

    let mut object = api.create(V2, &port("v2", &json!({"host": "h", "port": "1"}))).await;
    object["spec"]["port"] = "2".into();
    assert_eq!(ok(api.put(&one, &object).await)["spec"], object["spec"]);
    assert_eq!(ok(api.patch(&one, &json!({"spec": {"host": "i"}})).await)["spec"], json!({"host": "i", "port": "2"}));
    ok(api.patch(&format!("{one}/status"), &json!({"status": {"replicas": 1}, "spec": {"host": "ignored"}})).await);
    let scale = ok(api.patch(&format!("{one}/scale"), &json!({"spec": {"replicas": 5}})).await);
    assert_eq!((&scale["spec"]["replicas"], &scale["status"]["replicas"]), (&json!(5), &json!(1)));
    assert_eq!(fixture.get(&format!("{one}/scale")).await, scale);

    let mut stored = fixture.stored("a").await;
    let metadata = remove(&mut stored, "metadata").unwrap();
    assert_eq!(
        stored,
        json!({"apiVersion": "sea.example/v1", "kind": "Port", "spec": {"hostPort": "i:2", "size": 5}, "status": {"size": 1}})
    );
    assert_eq!((&metadata["generation"], metadata.get("labels")), (&json!(4), None));
    fixture.stop().await;
}

#[tokio::test]
async fn a_dry_run_does_not_change_what_is_served() {
    let fixture = Fixture::start().await;
    let one = format!("{V2}/a");
    for host in ["g", "h"] {
        let dry = fixture.api.create(&format!("{V2}?dryRun=All"), &port("v2", &json!({"host": host}))).await;
        assert_eq!((text(&dry, "spec.host"), dry["metadata"].get("resourceVersion")), (host, None));
    }
    fixture.create("a", "h:1").await;
    assert_eq!(ok(fixture.api.patch(&format!("{one}?dryRun=All"), &json!({"spec": {"host": "i"}})).await)["spec"]["host"], "i");
    assert_eq!(fixture.get(&one).await["spec"]["host"], "h");
    fixture.stop().await;
}

#[tokio::test]
async fn managers_own_fields_across_versions() {
    let fixture = Fixture::start().await;
    ok(fixture.apply("v1", "old", json!({"hostPort": "h:1", "size": 1})).await);
    ok(fixture.apply("v2", "new", json!({"replicas": 1})).await);
    let (code, error) = fixture.apply("v2", "new", json!({"replicas": 1, "port": "2"})).await;
    assert_eq!((code, text(&error, "message")), (409, "Apply failed with 1 conflict: conflict with \"old\": .spec.hostPort"));

    // A field that one manager gives up stays while another owns it under its other name.
    assert_eq!(ok(fixture.apply("v1", "old", json!({"hostPort": "h:1"})).await)["spec"], json!({"hostPort": "h:1", "size": 1}));
    // A manager that changes its version gives up what it no longer applies.
    assert_eq!(ok(fixture.apply("v1", "new", json!({})).await)["spec"], json!({"hostPort": "h:1"}));

    let patched = ok(fixture.api.patch(&format!("{V2}/a?fieldManager=patcher"), &json!({"spec": {"port": "2"}})).await);
    assert_eq!([owned(&patched, "old"), owned(&patched, "patcher")], [vec![], vec!["f:port"]]);
    fixture.stop().await;
}

#[tokio::test]
async fn a_repeated_apply_writes_nothing_even_if_conversion_drops_a_default() {
    let fixture = Fixture::start().await;
    let mut changed = versions("v1");
    set(&mut changed[1], "schema.openAPIV3Schema.properties.spec.properties.zone", json!({"type": "string", "default": "z"}));
    fixture.change_spec(json!({"versions": changed})).await;
    let spec = json!({"host": "h", "port": "1"});
    assert_eq!(ok(fixture.apply("v2", "new", spec.clone()).await), ok(fixture.apply("v2", "new", spec).await));
    fixture.stop().await;
}

#[tokio::test]
async fn scaling_takes_the_replicas_from_a_manager_of_another_version() {
    let fixture = Fixture::start().await;
    ok(fixture.apply("v1", "old", json!({"hostPort": "h:1", "size": 1})).await);
    ok(fixture.api.patch(&format!("{V2}/a/scale?fieldManager=scaler"), &json!({"spec": {"replicas": 2}})).await);
    let stored = fixture.stored("a").await;
    assert_eq!([owned(&stored, "old"), owned(&stored, "scaler")], [["f:hostPort"], ["f:replicas"]]);
    fixture.stop().await;
}

#[tokio::test]
async fn admission_webhooks_see_the_version_that_they_matched() {
    let fixture = Fixture::start().await;
    let admission = MockWebhook::start(|review| {
        let response = json!({"uid": review["request"]["uid"], "allowed": true});
        let answer = json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
        std::future::ready(Response::new(Body::from(answer.to_string())))
    })
    .await;
    fixture.create("a", "h:1").await;
    let webhook = |version: &str| {
        let rule = json!({"apiGroups": ["sea.example"], "apiVersions": [version], "resources": ["ports"], "operations": ["UPDATE"]});
        json!({
            "name": format!("{version}.sea.example"), "clientConfig": admission.client_config(), "rules": [rule],
            "sideEffects": "None", "admissionReviewVersions": ["v1"],
        })
    };
    let configuration = json!({"metadata": {"name": "a"}, "webhooks": [webhook("v2"), webhook("v1")]});
    fixture.api.create("/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations", &configuration).await;
    ok(fixture.api.patch(&format!("{V2}/a"), &json!({"spec": {"port": "2"}})).await);
    let specs = |review: &Value| json!([review["request"]["oldObject"]["spec"], review["request"]["object"]["spec"]]);
    let expected = [json!([{"host": "h", "port": "1"}, {"host": "h", "port": "2"}]), json!([{"hostPort": "h:1"}, {"hostPort": "h:2"}])];
    assert_eq!(admission.requests().iter().map(specs).collect::<Vec<_>>(), expected);
    assert_eq!(fixture.stored("a").await["spec"], json!({"hostPort": "h:2"}));
    fixture.stop().await;
}

#[tokio::test]
async fn a_failing_webhook_changes_nothing_and_spares_the_storage_version() {
    let fixture = Fixture::start().await;
    let (api, one) = (&fixture.api, format!("{V2}/a"));
    let mut object = ok(fixture.apply("v2", "new", json!({"host": "h", "port": "1"})).await);
    let stored = fixture.stored("a").await;
    fixture.fail(|answer| *answer = Value::Null);
    object["spec"]["host"] = "i".into();
    for (code, error) in [
        api.post(V2, &json!({"kind": "Port", "metadata": {"name": "b"}})).await,
        api.put(&one, &object).await,
        api.patch(&one, &json!({"spec": {"host": "i"}})).await,
        api.patch(&format!("{one}/scale"), &json!({"spec": {"replicas": 5}})).await,
        fixture.apply("v2", "new", json!({"host": "i"})).await,
        // It cannot tell whether this conflicts with the manager of the other version.
        fixture.apply("v1", "old", json!({"hostPort": "i:1"})).await,
    ] {
        assert!(code == 500 && text(&error, "message").contains("conversion webhook for "), "{code} {error}");
    }
    assert_eq!(fixture.get(V1).await["items"], json!([stored]));

    let patched = ok(api.patch(&format!("{V1}/a"), &json!({"spec": {"size": 2}})).await);
    assert_eq!(owned(&patched, "new"), ["f:host", "f:port"]);
    assert_eq!([api.delete(&one).await.0, api.delete(V2).await.0, api.delete(&format!("{V1}/a")).await.0], [500, 500, 200]);
    fixture.stop().await;
}

#[tokio::test]
async fn an_object_with_a_finalizer_is_deleted_through_another_version() {
    let fixture = Fixture::start().await;
    let (api, one) = (&fixture.api, format!("{V2}/a"));
    api.create(V1, &json!({"kind": "Port", "metadata": {"name": "a", "finalizers": ["a/b"]}, "spec": {"hostPort": "h:1"}})).await;
    let marked = ok(api.delete(&one).await);
    assert!(marked["metadata"]["deletionTimestamp"].is_string() && marked["spec"]["host"] == "h", "{marked}");
    assert_eq!(fixture.stored("a").await["spec"], json!({"hostPort": "h:1"}));
    assert_eq!(ok(api.patch(&one, &json!({"metadata": {"finalizers": null}})).await)["spec"]["host"], "h");
    assert_eq!(api.get(&one, "").await.0, 404);
    fixture.stop().await;
}
