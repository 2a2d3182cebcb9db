#![allow(clippy::unwrap_used)]
use super::backend::Sink;
use super::*;
use crate::testing::{TestApi, within};
use axum::body::Body;
use futures::FutureExt;
use http::Request;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::time::Duration;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Stores events in memory. With `None`, every write fails.
#[derive(Clone, Default)]
struct Memory(Option<Arc<Mutex<Vec<Value>>>>);

impl Sink for Memory {
    const NAME: &'static str = "memory";
    const BATCH_DELAY: Duration = Duration::from_hours(1);

    async fn write_batch(&mut self, events: Vec<Bytes>) -> Result<(), String> {
        self.0.as_ref().ok_or("broken")?.lock().extend(events.iter().map(|event| serde_json::from_slice::<Value>(event).unwrap()));
        Ok(())
    }
}

struct Audited {
    api: TestApi,
    audit: Arc<Audit>,
    memory: Memory,
}

impl Audited {
    async fn start(rule: &str, mode: AuditMode, works: bool) -> Self {
        let policy = Policy::read(&format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{{{rule}}}]}}")).unwrap();
        let memory = Memory(works.then(Arc::default));
        let audit = Audit::new(policy, vec![Backend::start(memory.clone(), mode)]);
        let mut api = TestApi::start().await;
        Arc::get_mut(&mut api.server).unwrap().config.audit = Some(audit.clone());
        Self { api, audit, memory }
    }

    async fn events(&self) -> Vec<Value> {
        self.audit.flush().await;
        std::mem::take(&mut self.memory.0.as_ref().unwrap().lock())
    }

    async fn stages(&self) -> Vec<String> {
        self.events()
            .await
            .iter()
            .map(|event| format!("{} {}", event["stage"].as_str().unwrap(), event["responseStatus"]["code"]))
            .collect()
    }
}

#[tokio::test]
async fn every_request_gets_exactly_one_final_event() {
    let audited = Audited::start("level: Metadata", AuditMode::Batch, true).await;
    let api = &audited.api;
    api.get(MAPS, "").await;
    assert_eq!(audited.stages().await, ["RequestReceived null", "ResponseComplete 200"]);

    let watch = api.request(Request::get(format!("{MAPS}?watch=1")), "").await;
    assert_eq!(audited.stages().await, ["RequestReceived null", "ResponseStarted 200"]);
    drop(watch);
    assert_eq!(audited.stages().await, ["ResponseComplete 200"]);

    let endless = Body::from_stream(futures::stream::pending::<std::io::Result<&'static str>>());
    assert!(api.request(Request::post(MAPS), endless).now_or_never().is_none());
    assert_eq!(audited.stages().await, ["RequestReceived null", "ResponseComplete 504"]);

    let fatal = futures::stream::poll_fn(|_| -> std::task::Poll<Option<std::io::Result<&'static str>>> { panic!("on purpose") });
    api.request(Request::post(MAPS), Body::from_stream(fatal)).await;
    assert_eq!(audited.stages().await, ["RequestReceived null", "Panic 500"]);

    api.as_eve(Request::get(MAPS).header("impersonate-user", "root"), "").await;
    assert_eq!(audited.stages().await, ["RequestReceived null", "ResponseComplete 403"]);

    api.get(&format!("{MAPS}?timeout=soon"), "").await;
    assert_eq!(audited.stages().await, ["ResponseStarted 400"]);
    audited.api.stop().await;
}

#[tokio::test]
async fn only_constrained_impersonation_is_recorded_with_its_verb() {
    let audited = Audited::start("level: Metadata, omitStages: [RequestReceived]", AuditMode::Blocking, true).await;
    for (group, expected) in [("a", json!({"impersonationConstraint": "impersonate:user-info"})), ("system:masters", Value::Null)] {
        audited.api.request(Request::get(MAPS).header("impersonate-user", "bob").header("impersonate-group", group), "").await;
        let [event] = &audited.events().await[..] else { panic!("one request, one event") };
        assert_eq!((&event["impersonatedUser"]["username"], &event["authenticationMetadata"]), (&json!("bob"), &expected));
    }
    audited.api.stop().await;
}

#[tokio::test]
async fn clients_cannot_hide_a_body_or_forge_the_object_ref() {
    let audited = Audited::start("level: Request, omitStages: [RequestReceived]", AuditMode::Batch, true).await;
    let padded = format!("{{metadata: {{name: a}}, data: {{a: swordfish}}, padding: \"{}\"}}", r"\0".repeat(1_000_000));
    assert_eq!(audited.api.request(Request::post(MAPS).header("content-type", "application/yaml"), padded).await.status(), 201);
    assert_eq!(audited.api.request(Request::delete(MAPS), r#"{"metadata": {"name": "harmless"}}"#).await.status(), 200);
    let [made, deleted] = &audited.events().await[..] else { panic!("two requests, two events") };
    assert_eq!((&made["requestObject"]["data"]["a"], &deleted["objectRef"]["name"]), (&json!("swordfish"), &Value::Null));
    audited.api.stop().await;
}

#[tokio::test]
async fn bodies_are_recorded_according_to_the_level() {
    for (level, received) in [("Metadata", 0), ("Request", 1), ("RequestResponse", 2)] {
        let audited = Audited::start(&format!("level: {level}, omitStages: [RequestReceived]"), AuditMode::Blocking, true).await;
        audited.api.create(MAPS, &json!({"metadata": {"name": "a"}, "data": {"password": "swordfish"}})).await;
        // No flush: in blocking mode the event is written before the response.
        let event = audited.memory.0.as_ref().unwrap().lock().pop().unwrap();
        assert_eq!(event["objectRef"]["name"], "a");
        assert_eq!(event.to_string().matches("swordfish").count(), received, "{event}");
        audited.api.stop().await;
    }
}

#[tokio::test]
async fn oversized_events_are_truncated_and_annotated() {
    let audited = Audited::start("level: RequestResponse, verbs: [list], omitStages: [RequestReceived]", AuditMode::Batch, true).await;
    for name in ["a", "b", "c", "d", "e"] {
        audited.api.create(MAPS, &json!({"metadata": {"name": name}, "data": {"a": "x".repeat(1_000_000)}})).await;
    }
    let (long, addresses) = ("é".repeat(100_000), "10.0.0.1,".repeat(10_000));
    audited
        .api
        .request(
            Request::get(format!("{MAPS}?{}", "a".repeat(60_000)))
                .header("user-agent", long.as_bytes())
                .header("x-forwarded-for", addresses),
            "",
        )
        .await;
    let [event] = &audited.events().await[..] else { panic!("one request, one event") };
    assert!(event["annotations"]["audit.k8s.io/truncated"] == "true" && event.to_string().len() < 8000, "{event}");
    audited.api.stop().await;
}

#[tokio::test]
async fn only_a_failing_strict_backend_rejects_requests() {
    for (mode, code) in [(AuditMode::Batch, 201), (AuditMode::Blocking, 201), (AuditMode::BlockingStrict, 500)] {
        let Audited { api, audit, .. } = Audited::start("level: Metadata, verbs: [create]", mode, false).await;
        assert_eq!(api.post(MAPS, &json!({"metadata": {"name": "a"}})).await.0, code, "{mode:?}");
        assert_eq!(api.get(&format!("{MAPS}/a"), "").await.0 == 404, code == 500);
        audit.flush().await;
        let metrics = api.server.render_metrics().unwrap();
        let rejected = format!("apiserver_audit_requests_rejected_total {}", u8::from(code == 500));
        assert!(metrics.contains("apiserver_audit_error_total{plugin=\"memory\"} 2") && metrics.contains(&rejected), "{metrics}");
        api.stop().await;
    }
}

#[tokio::test]
async fn large_events_have_their_own_budget_and_blocking_sends_wait_for_it() {
    let backend = Backend::start(Memory(Some(Arc::default())), AuditMode::Blocking);
    let large = Bytes::from(format!("{}1", " ".repeat((1 << 20) - 1)));
    let queued = (0..40).filter(|_| backend.offer(&large)).count();
    assert_eq!((queued, backend.lost.get(), backend.offer(&"1".into())), (32, 8, true));
    assert_eq!((backend.send(&large).now_or_never(), backend.lost.get()), (None, 9));
    assert_eq!((within(backend.send(&large)).await, backend.lost.get()), (true, 9));
}

#[tokio::test]
async fn a_webhook_is_retried_except_after_a_client_error() {
    let _installed = tricorn_pki::provider().install_default();
    let (responses, (emit, mut received)) = (Arc::new(Mutex::new(vec![403, 200, 429, 503])), tokio::sync::mpsc::unbounded_channel());
    let receive = async move |axum::Json(list): axum::Json<Value>| {
        emit.send(list).unwrap();
        http::StatusCode::from_u16(responses.lock().pop().unwrap()).unwrap()
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let kubeconfig = json!({
        "clusters": [{"name": "a", "cluster": {"server": format!("http://{}/events", listener.local_addr().unwrap())}}],
        "contexts": [{"name": "a", "context": {"cluster": "a"}}], "current-context": "a",
    });
    let receiver = axum::serve(listener, axum::Router::new().route("/events", axum::routing::post(receive)));
    let _receiver = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(receiver.into_future()));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, kubeconfig.to_string()).unwrap();
    let config = AuditWebhook { config_file: file.path().to_owned(), mode: AuditMode::Batch, initial_backoff: Duration::ZERO };
    let mut webhook = webhook::Webhook::open(&config).await.unwrap();
    assert_eq!(within(webhook.write_batch(vec!["1".into(), "2".into()])).await, Ok(()));
    assert_eq!(within(webhook.write_batch(vec!["3".into()])).await, Err("the response has status 403 Forbidden".to_owned()));
    let lists = std::iter::from_fn(|| received.try_recv().ok()).map(|list| format!("{} {}", list["kind"], list["items"]));
    assert_eq!(lists.collect::<Vec<_>>(), [r#""EventList" [1,2]"#, r#""EventList" [1,2]"#, r#""EventList" [1,2]"#, r#""EventList" [3]"#]);
}

#[tokio::test]
async fn a_recorded_error_leaks_no_secret_and_is_bounded() {
    let audited = Audited::start("level: Metadata, omitStages: [RequestReceived]", AuditMode::Batch, true).await;
    let (secrets, value) = ("/api/v1/namespaces/default/secrets", "aHVudGVyMg==");
    audited.api.create(secrets, &json!({"metadata": {"name": "a"}, "data": {"a": value}})).await;
    let (_, err) = audited.api.patch(&format!("{secrets}/a"), &json!({"metadata": {"labels": {"a": 1}}})).await;
    assert!(err.to_string().contains(value), "{err}");
    audited.api.post(secrets, &json!({"kind": "x".repeat(100_000)})).await;
    let events = audited.events().await;
    assert_eq!(events.iter().map(|event| &event["responseStatus"]["code"]).collect::<Vec<_>>(), [201, 422, 400]);
    for event in events.iter().map(Value::to_string) {
        assert!(!event.contains(value) && event.len() < 8000, "{event}");
    }
    audited.api.stop().await;
}
