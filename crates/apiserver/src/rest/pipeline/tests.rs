use crate::testing::TestApi;
use http::Method;
use serde_json::json;
use tricorn_meta::Status;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const OTHER_UID: &str = "11111111-2222-3333-4444-555555555555";

#[tokio::test]
async fn name_conflicts_say_whether_a_retry_can_help() {
    let api = TestApi::start().await;
    api.create(MAPS, &json!({"metadata": {"name": "a", "finalizers": ["example.com/keep"]}})).await;
    let (code, err) = api.post(MAPS, &json!({"metadata": {"name": "a"}})).await;
    assert_eq!((code, err["message"].as_str()), (409, Some("configmaps \"a\" already exists")));
    let (_, err) = api.post(MAPS, &json!({"metadata": {"name": "a", "generateName": "a-"}})).await;
    let why = "configmaps \"a\" already exists, the server was not able to generate a unique name for the object";
    assert_eq!((err["message"].as_str(), &err["details"]["retryAfterSeconds"]), (Some(why), &json!(1)));
    api.delete(&format!("{MAPS}/a")).await;
    let (code, err) = api.post(MAPS, &json!({"metadata": {"name": "a"}})).await;
    assert_eq!((code, err["reason"].as_str()), (409, Some("AlreadyExists")));
    assert_eq!(err["message"], "object is being deleted: configmaps \"a\" already exists");
    api.stop().await;
}

/// Upstream's controllers use the reason of a rejected patch to detect that their object is gone.
#[tokio::test]
async fn a_wrong_uid_is_rejected() {
    let api = TestApi::start().await;
    let uid = api.create(MAPS, &json!({"metadata": {"name": "a"}})).await["metadata"]["uid"].clone();
    let (one, other) = (format!("{MAPS}/a"), json!({"metadata": {"name": "a", "uid": OTHER_UID}}));
    let (code, err) = api.put(&one, &other).await;
    let why = format!(
        "Operation cannot be fulfilled on configmaps \"a\": StorageError: invalid object, Code: 4, Key: /registry/configmaps/default/a, \
         ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: UID in precondition: {OTHER_UID}, UID in object meta: {}",
        uid.as_str().unwrap_or_default()
    );
    assert_eq!((code, err["message"].as_str()), (409, Some(why.as_str())));
    let why = format!("ConfigMap \"a\" is invalid: metadata.uid: Invalid value: \"{OTHER_UID}\": field is immutable");
    let (code, err) = api.patch(&one, &other).await;
    assert_eq!((code, err["message"].as_str()), (422, Some(why.as_str())));
    let applied = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": other["metadata"]});
    let (code, _) = api.send(Method::PATCH, &format!("{one}?fieldManager=m"), "", Some(("application/apply-patch+yaml", &applied))).await;
    assert_eq!(code, 422);
    let mut old = other;
    old["metadata"]["resourceVersion"] = json!("1");
    assert_eq!(api.patch(&one, &old).await.0, 409);
    api.stop().await;
}

#[tokio::test]
async fn a_complete_object_must_carry_its_name() {
    let api = TestApi::start().await;
    let (one, managed) = (format!("{MAPS}/a"), format!("{MAPS}/a?fieldManager=m"));
    let nameless = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "b"}});
    let apply = || api.send_json(Method::PATCH, &managed, "", Some(("application/apply-patch+yaml", &nameless)));
    let mut refused = vec![apply().await];
    api.create(MAPS, &json!({"metadata": {"name": "a"}})).await;
    refused.push(api.put(&one, &nameless).await);
    refused.push(api.patch(&one, &json!({"metadata": {"name": null}})).await);
    for (code, err) in refused {
        let why = "the name of the object (a based on URL) was undeterminable: name must be provided";
        assert_eq!((code, err["message"].as_str()), (400, Some(why)));
    }
    // An apply to an existing object can omit the name.
    assert_eq!(apply().await.0, 200);
    api.stop().await;
}

/// Upstream checks the namespace before the name, with the same message for every verb.
#[tokio::test]
async fn nothing_is_written_into_another_namespace() {
    let api = TestApi::start().await;
    let (one, other_namespace) = (format!("{MAPS}/a"), json!({"metadata": {"name": "b", "namespace": "other"}}));
    api.create(MAPS, &json!({"metadata": {"name": "a"}})).await;
    let why = "the namespace of the provided object does not match the namespace sent on the request";
    for (code, err) in
        [api.post(MAPS, &other_namespace).await, api.put(&one, &other_namespace).await, api.patch(&one, &other_namespace).await]
    {
        assert_eq!((code, err["message"].as_str()), (400, Some(why)));
    }
    api.stop().await;
}

#[tokio::test]
async fn a_missing_object_is_reported_before_a_missing_resource_version() {
    let api = TestApi::start().await;
    let all = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let name = "crowns.sea.example";
    let definition = json!({"metadata": {"name": name}, "spec": {
        "group": "sea.example", "scope": "Namespaced", "names": {"plural": "crowns", "singular": "crown", "kind": "Crown"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
    assert_eq!(api.put(&format!("{all}/{name}"), &definition).await.0, 404);
    api.create(all, &definition).await;
    let (code, err) = api.put(&format!("{all}/{name}"), &definition).await;
    let why = "customresourcedefinitions.apiextensions.k8s.io \"crowns.sea.example\" is invalid: \
               metadata.resourceVersion: Invalid value: 0: must be specified for an update";
    assert_eq!((code, err["message"].as_str()), (422, Some(why)));
    api.stop().await;
}

/// Upstream's controllers treat a deleted object like a replaced one.
#[tokio::test]
async fn a_uid_precondition_fails_for_a_missing_object() {
    let api = TestApi::start().await;
    let (one, lease) = (format!("{MAPS}/a"), "/apis/coordination.k8s.io/v1/namespaces/default/leases/a");
    for path in [one.as_str(), lease] {
        let (code, err) = api.put(path, &json!({"metadata": {"name": "a", "uid": OTHER_UID}})).await;
        assert_eq!((code, err["reason"].as_str()), (409, Some("Conflict")), "{path}");
        let why = format!("UID in precondition: {OTHER_UID}, UID in object meta: ");
        assert!(err["message"].as_str().is_some_and(|text| text.ends_with(&why)), "{err}");
    }
    assert_eq!(api.put(&one, &json!({"metadata": {"name": "a"}})).await.0, 404);
    // Create on update ignores `resourceVersion`. A plain create rejects it.
    let versioned = json!({"metadata": {"name": "a", "resourceVersion": "1"}});
    assert_eq!(api.put(lease, &versioned).await.0, 201);
    let (code, err) = api.post(MAPS, &versioned).await;
    assert_eq!((code, err["message"].as_str()), (400, Some("resourceVersion should not be set on objects to be created")));
    assert_eq!(api.post(MAPS, &json!({"metadata": {"name": "A", "resourceVersion": "1"}})).await.0, 422);
    api.stop().await;
}

#[tokio::test]
async fn removing_the_last_finalizer_returns_the_updated_object() {
    let api = TestApi::start().await;
    let one = format!("{MAPS}/a");
    api.create(MAPS, &json!({"metadata": {"name": "a", "finalizers": ["example.com/keep"]}})).await;
    let (_, held) = api.delete(&one).await;
    let (code, last) = api.patch(&one, &json!({"metadata": {"finalizers": null}, "data": {"a": "b"}})).await;
    assert_eq!((code, last["metadata"].get("finalizers"), &last["data"]), (200, None, &json!({"a": "b"})), "{last}");
    assert_eq!(last["metadata"]["resourceVersion"], held["metadata"]["resourceVersion"]);
    assert_eq!(api.get(&one, "").await.0, 404);
    api.stop().await;
}

/// Each key is stored twice: in the data and in `managedFields`.
#[tokio::test]
async fn managed_fields_are_dropped_from_an_oversized_object() {
    let api = TestApi::start().await;
    let keys = (0..4500).map(|number| format!("{}{number}", "k".repeat(200)));
    let data: serde_json::Map<String, serde_json::Value> = keys.map(|key| (key, json!(""))).collect();
    let large = |name: &str| json!({"metadata": {"name": name}, "data": data});
    let made = api.create(MAPS, &large("a")).await;
    let small = api.create(MAPS, &json!({"metadata": {"name": "b"}, "data": {"a": "b"}})).await;
    assert!(small["metadata"].get("managedFields").is_some());
    let (code, changed) = api.put(&format!("{MAPS}/b"), &large("b")).await;
    assert_eq!(code, 200);
    for object in [made, changed] {
        assert_eq!((object["metadata"].get("managedFields"), object["data"] == json!(data)), (None, true));
    }
    api.stop().await;
}

#[tokio::test]
async fn admin_access_needs_the_namespace_label() {
    let api = TestApi::start().await;
    let claims = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let request = json!({"name": "a", "exactly": {"deviceClassName": "gpu", "adminAccess": true}});
    let claim = json!({"metadata": {"name": "a"}, "spec": {"devices": {"requests": [request]}}});
    let labelled = |value| json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": value}}});
    for (label, code) in [(None, 422), (Some("true"), 201), (Some("false"), 422)] {
        api.patch("/api/v1/namespaces/default", &labelled(label)).await;
        assert_eq!(api.post(claims, &claim).await.0, code, "{label:?}");
    }
    assert_eq!(api.patch(&format!("{claims}/a"), &json!({"metadata": {"labels": {"a": "b"}}})).await.0, 200, "what is there stays");
    api.stop().await;
}

/// JSON parsers stop at 127 levels, and a list nests two deeper than its items.
#[tokio::test]
async fn nothing_is_stored_that_could_not_be_listed() {
    let api = TestApi::start().await;
    let revisions = "/apis/apps/v1/namespaces/default/controllerrevisions";
    for (levels, key, expected) in [(110, "a", 201), (125, "a", 400), (1, "$serde_json::private::RawValue", 400)] {
        let data = (0..levels).fold(json!(1), |below, _| json!({key: below}));
        let (code, response) = api.post(revisions, &json!({"metadata": {"generateName": "a-"}, "revision": 1, "data": data})).await;
        assert_eq!(code, expected, "{levels}: {}", response["message"]);
    }
    assert_eq!(api.get(revisions, "").await.1["items"].as_array().map(Vec::len), Some(1));
    api.stop().await;
}

#[tokio::test]
async fn concurrent_patches_all_succeed() {
    const MANY: usize = 80;
    let started = TestApi::start().await;
    let api = &started;
    api.create(MAPS, &json!({"metadata": {"name": "a"}})).await;
    let one = &format!("{MAPS}/a");
    let patches = (0..MANY).map(|key| async move { api.patch(one, &json!({"data": {key.to_string(): ""}})).await.0 });
    assert_eq!(futures::future::join_all(patches).await, [200; MANY]);
    assert_eq!(api.get(one, "").await.1["data"].as_object().map(|data| data.len()), Some(MANY));
    started.stop().await;
}

/// The scheduler, controllers and kubelet decode whole lists into these types, and one bad item would stop them.
#[tokio::test]
async fn nothing_is_stored_that_typed_clients_cannot_decode() {
    use k8s_openapi::api::core::v1::{Pod, Secret};
    let api = TestApi::start().await;
    let (pods, secrets) = ("/api/v1/namespaces/default/pods", "/api/v1/namespaces/default/secrets");
    api.create_pod("first", &json!({})).await;
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}]});
    let started = |time: &str| json!({"spec": spec, "status": {"startTime": time}});
    for (path, mut pod, expected) in [
        ("a", json!({"spec": {"terminationGracePeriodSeconds": 1.5, "containers": spec["containers"]}}), 400),
        ("a", json!({"spec": spec}), 201),
        ("a/status", json!({"status": {"containerStatuses": [{"name": "c", "restartCount": 3_000_000_000_i64}]}}), 400),
        ("a/status", started("soon"), 400),
        ("a/status", started("9999-12-30T22:00:01Z"), 400),
        ("a/status", started("2020-01-01T00:00:00.0000000001Z"), 400),
        ("a/status", started("9999-12-30T22:00:00.999999999Z"), 200),
    ] {
        (pod["apiVersion"], pod["kind"], pod["metadata"]) = (json!("v1"), json!("Pod"), json!({"name": "a"}));
        let path = format!("{pods}/{path}?fieldManager=m");
        let (code, response) = api.send_json(Method::PATCH, &path, "", Some(("application/apply-patch+yaml", &pod))).await;
        assert_eq!(code, expected, "{pod}: {response}");
    }
    let (_, going) = api.delete(&format!("{pods}/a?gracePeriodSeconds=1000000000000")).await;
    assert!(serde_json::from_value::<Pod>(going).is_ok_and(|pod| pod.metadata.deletion_timestamp.is_some()));
    let secret = api.create(secrets, &json!({"metadata": {"name": "a"}, "data": {"k": "YWJj\r\nZA==\n"}})).await;
    assert_eq!(secret["data"]["k"], "YWJjZA==");
    assert!(serde_json::from_value::<Secret>(secret).is_ok());

    api.create_pod("free", &json!({})).await;
    let binding = json!({"metadata": {"name": "free", "annotations": {"a": null}}, "target": {"name": "n"}});
    api.create(&format!("{pods}/free/binding"), &binding).await;
    assert!(serde_json::from_value::<Pod>(api.get(&format!("{pods}/free"), "").await.1).is_ok());
    let claim = json!({"kind": "claim", "metadata": {"name": "c"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}});
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": spec["containers"]}});
    let set = json!({"metadata": {"name": "a"}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template, "volumeClaimTemplates": [claim]}});
    let set = api.create("/apis/apps/v1/namespaces/default/statefulsets", &set).await;
    assert!(serde_json::from_value::<k8s_openapi::api::apps::v1::StatefulSet>(set).is_ok());
    api.stop().await;
}

#[tokio::test]
async fn a_taken_generated_name_is_retried_a_limited_number_of_times() {
    let (taken, wrong) = (Status::generate_name_conflict("", "pods", "a"), Status::bad_request("wrong"));
    for (err, refusals, expected) in [(&taken, 7, (true, 8)), (&taken, 8, (false, 8)), (&wrong, 1, (false, 1))] {
        let mut names = Vec::new();
        let create = |named: serde_json::Value| {
            names.push(named["metadata"]["name"].clone());
            std::future::ready(if names.len() > refusals { Ok(()) } else { Err(err.clone()) })
        };
        let made = super::with_generated_name("a-", json!({"metadata": {}}), create).await;
        names.dedup();
        assert_eq!((made.is_ok(), names.len()), expected, "{names:?}");
    }
}
