//! Conversion through the API. A Port has `hostPort` and `size` in `v1`, and `host`, `port` and `replicas` in `v2`.
#![allow(clippy::unwrap_used)]

mod reads;
mod writes;

use crate::apiextensions::controller;
use crate::handlers::custom::crd::crd_resource;
use crate::testing::{MockWebhook, TestApi, within};
use axum::body::Body;
use http::{Method, Response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::{Deserializer, Value, json};
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;
use tricorn_meta::json::{list, remove, set, text};
use tricorn_registry::StoredResource;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFINITION: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/ports.sea.example";
const V1: &str = "/apis/sea.example/v1/namespaces/default/ports";
const V2: &str = "/apis/sea.example/v2/namespaces/default/ports";

/// Changes the mock's answer. Null makes it answer 404.
type Fault = fn(&mut Value);

fn versions(storage: &str) -> Value {
    let version = |name: &str, spec: Value, size: &str, selectable: &str| {
        let status = json!({"type": "object", "properties": {size: {"type": "integer"}}});
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": spec}, "status": status}});
        let scale = json!({"specReplicasPath": format!(".spec.{size}"), "statusReplicasPath": format!(".status.{size}")});
        json!({
            "name": name, "served": true, "storage": name == storage, "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}, "scale": scale}, "selectableFields": [{"jsonPath": selectable}],
            "additionalPrinterColumns": [{"name": "Address", "type": "string", "jsonPath": selectable}],
        })
    };
    let (string, integer) = (json!({"type": "string"}), json!({"type": "integer"}));
    let v2 = json!({"host": string, "port": {"type": "string", "maxLength": 5}, "replicas": integer});
    json!([
        version("v1", json!({"hostPort": string, "size": integer}), "size", ".spec.hostPort"),
        version("v2", v2, "replicas", ".spec.host")
    ])
}

/// What the mock does to an object. It also adds a field that no version has, and in `v2` a label.
fn convert(mut object: Value, to: &str) -> Value {
    let is_to_v2 = to.ends_with("v2");
    let (old, new) = if is_to_v2 { ("size", "replicas") } else { ("replicas", "size") };
    for part in ["spec", "status"] {
        if let Some(size) = remove(&mut object, &format!("{part}.{old}")) {
            set(&mut object, &format!("{part}.{new}"), size);
        }
    }
    let [both, host, port] = ["spec.hostPort", "spec.host", "spec.port"].map(|path| remove(&mut object, path));
    if let Some((host, port)) = both.as_ref().and_then(|both| both.as_str()?.split_once(':')) {
        set(&mut object, "spec.host", host);
        set(&mut object, "spec.port", port);
        set(&mut object, "metadata.labels.port", port);
    }
    if let Some(host) = host {
        set(&mut object, "spec.hostPort", format!("{}:{}", host.as_str().unwrap(), port.unwrap_or_default().as_str().unwrap_or_default()));
        remove(&mut object, "metadata.labels.port");
    }
    object["unknown"] = true.into();
    object["apiVersion"] = to.into();
    object
}

struct Fixture {
    api: TestApi,
    mock: MockWebhook,
    fault: Arc<Mutex<Fault>>,
    _controller: AbortOnDropHandle<()>,
}

impl Fixture {
    async fn start() -> Self {
        let fault = Arc::new(Mutex::<Fault>::new(|_| {}));
        let current = fault.clone();
        let mock = MockWebhook::start(move |review| {
            let objects =
                list(&review, "request.objects").iter().map(|object| convert(object.clone(), text(&review, "request.desiredAPIVersion")));
            let response =
                json!({"uid": review["request"]["uid"], "result": {"status": "Success"}, "convertedObjects": objects.collect::<Value>()});
            let mut answer = json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
            current.lock()(&mut answer);
            std::future::ready(
                Response::builder().status(if answer.is_null() { 404 } else { 200 }).body(Body::from(answer.to_string())).unwrap(),
            )
        })
        .await;
        let api = TestApi::start().await;
        api.server.custom_resources.revision.send_replace(0);
        let controller = AbortOnDropHandle::new(tokio::spawn(controller::run(api.server.custom_resources.clone())));
        let webhook = json!({"clientConfig": mock.client_config(), "conversionReviewVersions": ["v9", "v1"]});
        let spec = json!({
            "group": "sea.example", "scope": "Namespaced", "names": {"plural": "ports", "kind": "Port"}, "versions": versions("v1"),
            "conversion": {"strategy": "Webhook", "webhook": webhook},
        });
        let fixture = Self { api, mock, fault, _controller: controller };
        fixture.serve(&fixture.api.create(DEFINITIONS, &json!({"metadata": {"name": "ports.sea.example"}, "spec": spec})).await).await;
        fixture
    }

    /// Waits until the handlers reflect `crd`.
    async fn serve(&self, crd: &Value) {
        let revision: i64 = text(crd, "metadata.resourceVersion").parse().unwrap();
        within(self.api.server.custom_resources.revision.subscribe().wait_for(|at| *at >= revision)).await.unwrap();
    }

    async fn change_spec(&self, spec: Value) {
        self.serve(&ok(self.api.patch(DEFINITION, &json!({"spec": spec})).await)).await;
    }

    fn fail(&self, fault: Fault) {
        *self.fault.lock() = fault;
    }

    /// Creates an object in `v1`.
    async fn create(&self, name: &str, host_port: &str) -> Value {
        self.api.create(V1, &json!({"kind": "Port", "metadata": {"name": name}, "spec": {"hostPort": host_port}})).await
    }

    async fn get(&self, path: &str) -> Value {
        ok(self.api.get(path, "application/json").await)
    }

    async fn stored(&self, name: &str) -> Value {
        let resource = StoredResource::custom("sea.example", "ports", true);
        self.api.server.storage.registry.read(&resource, "default", name).await.unwrap().value().clone()
    }

    /// How many objects each call so far has converted.
    fn calls(&self) -> Vec<usize> {
        self.mock.requests().iter().map(|review| list(review, "request.objects").len()).collect()
    }

    async fn watch(&self, path: &str) -> Events {
        let (code, body) = self.api.send(Method::GET, path, "", None).await;
        assert_eq!(code, 200);
        Events { body, received: Vec::new() }
    }

    async fn stop(self) {
        let Self { api, .. } = { self };
        api.stop().await;
    }
}

/// The body of a watch.
struct Events {
    body: Body,
    received: Vec<Value>,
}

impl Events {
    /// The next event, or null at the end.
    async fn next(&mut self) -> Value {
        while self.received.is_empty() {
            let Some(frame) = within(self.body.frame()).await else { return Value::Null };
            self.received.extend(Deserializer::from_slice(frame.unwrap().data_ref().unwrap()).into_iter::<Value>().map(Result::unwrap));
        }
        self.received.remove(0)
    }
}

#[track_caller]
fn ok((code, response): (u16, Value)) -> Value {
    assert!(matches!(code, 200 | 201), "{code} {response}");
    response
}

fn first(answer: &mut Value) -> &mut Value {
    &mut answer["response"]["convertedObjects"][0]
}

#[tokio::test]
async fn bad_responses_get_upstreams_errors() {
    let fixture = Fixture::start().await;
    fixture.create("a", "h:1").await;
    let faults: [(Fault, &str); 15] = [
        (|answer| *answer = Value::Null, "failed: the server could not find the requested resource"),
        (|answer| *answer = 1.into(), "failed: couldn't get version/kind; json parse error: "),
        (
            |answer| drop(remove(answer, "kind")),
            "failed: expected webhook response of apiextensions.k8s.io/v1, Kind=ConversionReview, got ",
        ),
        (|answer| answer["response"] = Value::Null, "failed: no response provided"),
        (|answer| answer["response"]["uid"] = "x".into(), "failed: expected response.uid=\""),
        (|answer| answer["response"]["result"] = json!({"status": "Failure", "message": "why", "code": 404}), "failed: why"),
        (|answer| answer["response"]["result"] = json!({}), "failed: response.result.status was '', not 'Success'"),
        (|answer| answer["response"]["convertedObjects"] = json!([]), "returned 0 objects, expected 1"),
        (
            |answer| *first(answer) = 1.into(),
            "returned invalid object at index 0: invalid groupVersion (expected sea.example/v2, received )",
        ),
        (|answer| first(answer)["kind"] = "Sea".into(), "returned invalid object at index 0: invalid kind (expected Port, received Sea)"),
        (|answer| set(first(answer), "metadata.name", "b"), "returned invalid object: must have the same name: a != b"),
        (|answer| set(first(answer), "metadata.uid", "u"), "returned invalid object: must have the same UID: "),
        (
            |answer| set(first(answer), "metadata.labels.a", 1),
            "returned invalid metadata: metadata.labels[a] must be a string, but is int64",
        ),
        (|answer| set(first(answer), "metadata.labels.a", "!"), "returned invalid metadata: metadata.labels: Invalid value: \"!\""),
        (
            |answer| first(answer)["$serde_json::private::RawValue"] = "1".into(),
            "returned invalid object at index 0: the object has the reserved",
        ),
    ];
    for (fault, expected) in faults {
        fixture.fail(fault);
        for path in [V2, &format!("{V2}/a"), &format!("{V2}/a/scale"), &format!("{V2}?watch=true")] {
            let (code, error) = fixture.api.get(path, "").await;
            let expected = format!("conversion webhook for sea.example/v1, Kind=Port {expected}");
            assert!(code == 500 && text(&error, "message").starts_with(&expected), "{path}: {code} {error}, expected {expected}");
        }
    }
    fixture.fail(|_| {});
    assert_eq!(fixture.get(&format!("{V2}/a")).await["spec"]["host"], "h");
    let metrics = fixture.api.server.render_metrics().unwrap();
    for line in [
        r#"apiserver_conversion_webhook_request_total{failure_type="conversion_webhook_partial_response_failure",result="failure"} 4"#,
        r#"apiserver_conversion_webhook_duration_seconds_count{failure_type="",result="success"} 1"#,
        r#"apiserver_crd_conversion_webhook_duration_seconds_count{crd_name="ports.sea.example",from_version="v1",succeeded="true",to_version="v2"} 1"#,
    ] {
        assert!(metrics.contains(line), "{line} is not in {metrics}");
    }
    fixture.stop().await;
}

#[tokio::test]
async fn a_webhook_changes_no_metadata_but_labels_and_annotations() {
    let fixture = Fixture::start().await;
    let mut expected = fixture.create("a", "h:1").await["metadata"].take();
    fixture.fail(|answer| {
        let changes = json!({"resourceVersion": "1", "finalizers": ["a/b"], "managedFields": [], "annotations": {"a": "$serde_json::private::RawValue"}});
        first(answer)["metadata"].as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    });
    (expected["labels"], expected["annotations"]) = (json!({"port": "1"}), json!({"a": "$serde_json::private::RawValue"}));
    assert_eq!(fixture.get(&format!("{V2}/a")).await["metadata"], expected);
    fixture.stop().await;
}

#[tokio::test]
async fn a_v1beta1_response_needs_no_type_or_uid() {
    let fixture = Fixture::start().await;
    fixture.change_spec(json!({"conversion": {"webhook": {"conversionReviewVersions": ["v1beta1", "v1"]}}})).await;
    fixture.create("a", "h:1").await;
    fixture.fail(|answer| ["apiVersion", "kind", "response.uid"].into_iter().for_each(|path| drop(remove(answer, path))));
    assert_eq!(fixture.get(&format!("{V2}/a")).await["spec"]["host"], "h");
    assert_eq!(fixture.mock.requests()[0]["apiVersion"], "apiextensions.k8s.io/v1beta1");
    fixture.stop().await;
}

#[tokio::test]
async fn a_crd_is_deleted_without_its_webhook() {
    let fixture = Fixture::start().await;
    fixture.create("a", "h:1").await;
    fixture.change_spec(json!({"versions": versions("v2")})).await;
    fixture.fail(|answer| *answer = Value::Null);
    let mut changes = fixture.api.server.storage.registry.cache(&crd_resource()).subscribe();
    ok(fixture.api.delete(DEFINITION).await);
    while fixture.api.get(DEFINITION, "").await.0 != 404 {
        within(changes.changed()).await.unwrap();
    }
    assert!(fixture.calls().is_empty());
    fixture.stop().await;
}

/// 0.1.0 stored what was written in `v2` unconverted, as `v1`.
#[tokio::test]
async fn an_object_that_was_stored_unconverted_keeps_its_fields() {
    let fixture = Fixture::start().await;
    let spec = json!({"host": "a", "port": "1"});
    let owner = json!({"manager": "m", "operation": "Update", "apiVersion": "sea.example/v2", "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {}}});
    let metadata = json!({"name": "old", "namespace": "default", "uid": "1", "generation": 1, "managedFields": [owner]});
    let old = json!({"apiVersion": "sea.example/v1", "kind": "Port", "metadata": metadata, "spec": spec});
    let resource = StoredResource::custom("sea.example", "ports", true);
    fixture.api.server.storage.registry.create(&resource, "default", "old", old, Default::default()).await.unwrap();
    // A change of the CRD makes the object one that may need pruning.
    fixture.change_spec(json!({"names": {"shortNames": ["p"]}})).await;

    assert_eq!(fixture.get(&format!("{V2}/old")).await["spec"], spec);
    assert_eq!(fixture.get(V1).await["items"][0]["spec"], json!({"hostPort": "a:1"}));
    ok(fixture.api.patch(&format!("{V1}/old"), &json!({"metadata": {"labels": {"a": "b"}}})).await);
    assert_eq!(fixture.stored("old").await["spec"], json!({"hostPort": "a:1"}));
    fixture.api.stop().await;
}
