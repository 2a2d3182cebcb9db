//! The audit record of one request, and the events made from it.

use super::Audit;
use super::policy::{Level, RuleOutcome, Stage};
use crate::http::RequestInfo;
use crate::http::request_body::MAX_BODY_BYTES;
use crate::object_meta;
use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;
use tricorn_meta::{Status, Timestamp, UserInfo};

/// A larger list is omitted, and the event is annotated as truncated.
const MAX_LIST_BYTES: usize = 4 << 20;
/// The limit for any other body. One byte of a request body can take six as JSON.
const MAX_OBJECT_BYTES: usize = 7 * MAX_BODY_BYTES;
/// A longer Status loses its message and details.
const MAX_STATUS_BYTES: usize = 64 << 10;
const MAX_URI_BYTES: usize = 4096;
/// Client-supplied header values are truncated to this length.
const MAX_HEADER_BYTES: usize = 1024;
const MAX_SOURCE_IPS: usize = 16;

/// What is known about a request on arrival.
pub(crate) struct RequestFacts<'a> {
    pub id: &'a str,
    pub uri: &'a str,
    pub headers: &'a HeaderMap,
    /// `None` for an in-process client.
    pub peer: Option<IpAddr>,
    pub info: &'a RequestInfo,
    pub received: SystemTime,
}

/// An `Event` of `audit.k8s.io/v1`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Event {
    kind: &'static str,
    api_version: &'static str,
    level: Level,
    #[serde(rename = "auditID")]
    audit_id: String,
    stage: Stage,
    #[serde(rename = "requestURI")]
    request_uri: String,
    verb: String,
    user: UserInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    impersonated_user: Option<UserInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    authentication_metadata: Option<Value>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    source_ips: Vec<IpAddr>,
    #[serde(skip_serializing_if = "String::is_empty")]
    user_agent: String,
    #[serde(skip_serializing_if = "Map::is_empty")]
    object_ref: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_status: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_object: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_object: Option<Box<RawValue>>,
    request_received_timestamp: String,
    stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<Cow<'static, str>, String>,
}

impl Event {
    /// Sets a field of `objectRef`, unless it is already set.
    fn set_object_ref(&mut self, field: &str, text: &str) {
        if !text.is_empty() {
            self.object_ref.entry(field).or_insert_with(|| truncate(text).into());
        }
    }
}

/// The audit state of one request. A final event is always emitted, at the latest when this is dropped.
pub(crate) struct Record {
    audit: Arc<Audit>,
    outcome: RuleOutcome,
    event: Mutex<Event>,
}

fn truncate(text: &str) -> String {
    truncate_to(MAX_HEADER_BYTES, text)
}

fn truncate_to(bytes: usize, text: &str) -> String {
    match text.char_indices().find(|(at, _)| *at >= bytes) {
        Some((at, _)) => format!("{}...TRUNCATED", &text[..at]),
        None => text.to_owned(),
    }
}

/// The `sourceIPs`: the unverified addresses from proxy headers, followed by the peer's.
fn addresses(headers: &HeaderMap, peer: Option<IpAddr>) -> Vec<IpAddr> {
    let named = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().split(',');
    let read = |text: &str| text.trim().parse::<IpAddr>().ok();
    let mut all: Vec<IpAddr> = named("x-forwarded-for").filter_map(read).take(MAX_SOURCE_IPS).collect();
    all.extend(named("x-real-ip").find_map(read).filter(|real| !all.contains(real)));
    all.extend(peer.map(|peer| peer.to_canonical()).filter(|peer| all.last() != Some(peer)));
    all
}

fn without_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.shift_remove("managedFields");
    }
}

impl Record {
    pub(super) fn new(audit: Arc<Audit>, outcome: RuleOutcome, user: &UserInfo, arrival: &RequestFacts<'_>) -> Self {
        let RequestFacts { id, uri, headers, peer, info, received } = *arrival;
        let agent = headers.get(http::header::USER_AGENT).map(|agent| String::from_utf8_lossy(agent.as_bytes()));
        let mut event = Event {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: outcome.level,
            audit_id: truncate(id),
            stage: Stage::RequestReceived,
            request_uri: truncate_to(MAX_URI_BYTES, uri),
            verb: truncate(&info.verb),
            user: user.clone(),
            impersonated_user: None,
            authentication_metadata: None,
            source_ips: addresses(headers, peer),
            user_agent: truncate(&agent.unwrap_or_default()),
            object_ref: Map::new(),
            response_status: None,
            request_object: None,
            response_object: None,
            request_received_timestamp: Timestamp::from(received).rfc3339_micro(),
            stage_timestamp: String::new(),
            annotations: BTreeMap::new(),
        };
        let RequestInfo { resource, namespace, group, version, subresource, .. } = info;
        let about = [resource, namespace, info.object_name(), group, version, subresource];
        for (field, text) in ["resource", "namespace", "name", "apiGroup", "apiVersion", "subresource"].into_iter().zip(about) {
            event.set_object_ref(field, text);
        }
        Self { audit, outcome, event: Mutex::new(event) }
    }

    /// Records the impersonated user, and the constrained verb that allowed it.
    pub(crate) fn impersonates(&self, user: &UserInfo, constraint: Option<&str>) {
        let mut event = self.event.lock();
        event.impersonated_user = Some(user.clone());
        event.authentication_metadata = constraint.map(|verb| json!({"impersonationConstraint": verb}));
    }

    /// Adds an annotation. The first value of a key wins.
    pub(crate) fn annotate(&self, key: impl Into<Cow<'static, str>>, value: &str) {
        self.event.lock().annotations.entry(key.into()).or_insert_with(|| value.to_owned());
    }

    /// Records the object in the request body, and fills in `objectRef` from it.
    pub(crate) fn set_request_object(&self, object: &Value) {
        let mut event = self.event.lock();
        for field in ["namespace", "name", "uid", "resourceVersion"] {
            event.set_object_ref(field, object_meta::text(object, field));
        }
        drop(event);
        self.set_request_body(object);
    }

    /// Whether the audit level is at least `Request`.
    pub(crate) fn includes_request_body(&self) -> bool {
        self.outcome.level >= Level::Request
    }

    /// Records the request body, which may also be a patch or options.
    pub(crate) fn set_request_body(&self, body: &Value) {
        if self.includes_request_body() {
            let text = self.serialize_body(0, || Cow::Borrowed(body));
            self.event.lock().request_object = text;
        }
    }

    /// Records the response body, whose size is at least `bytes`. The first call wins.
    pub(crate) fn set_response_body<'a>(&self, bytes: impl FnOnce() -> usize, body: impl FnOnce() -> Cow<'a, Value>) {
        if self.outcome.level >= Level::RequestResponse && self.event.lock().response_object.is_none() {
            let text = self.serialize_body(bytes(), body);
            self.event.lock().response_object = text;
        }
    }

    /// Records a Status as the response.
    pub(crate) fn set_status(&self, status: &Value) {
        let mut short = status.clone();
        short.as_object_mut().into_iter().for_each(|fields| fields.retain(|field, _| field != "kind" && field != "apiVersion"));
        // The error for an invalid patch contains the whole patched object, including stored data such as a Secret's values.
        let shows_object = tricorn_meta::json::list(&status["details"], "causes").iter().any(|cause| cause["field"] == "patch");
        if (shows_object && self.outcome.level < Level::RequestResponse) || short.to_string().len() > MAX_STATUS_BYTES {
            short.as_object_mut().into_iter().for_each(|fields| fields.retain(|field, _| field != "message" && field != "details"));
            self.annotate("audit.k8s.io/truncated", "true");
        }
        let mut event = self.event.lock();
        // The Status replaces any response recorded before.
        (event.response_status, event.response_object) = (Some(short), None);
        drop(event);
        self.set_response_body(|| 0, || Cow::Borrowed(status));
    }

    fn serialize_body<'a>(&self, bytes: usize, body: impl FnOnce() -> Cow<'a, Value>) -> Option<Box<RawValue>> {
        let text = (bytes <= MAX_LIST_BYTES).then(body).and_then(|mut body| {
            if self.outcome.omit_managed_fields {
                let body = body.to_mut();
                without_managed_fields(body);
                body.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten().for_each(without_managed_fields);
            }
            to_raw_value(&body).ok().filter(|text| text.get().len() <= MAX_OBJECT_BYTES)
        });
        if text.is_none() {
            self.annotate("audit.k8s.io/truncated", "true");
        }
        text
    }

    /// Advances to `stage` and returns its event, unless the policy omits that stage.
    fn enter_stage(&self, stage: Stage, code: Option<u16>) -> Option<Bytes> {
        let mut event = self.event.lock();
        event.stage = stage;
        if let Some(code) = code {
            event.response_status.get_or_insert_with(|| json!({"metadata": {}}))["code"] = code.into();
        }
        if self.outcome.omit_stages.contains(&stage) {
            return None;
        }
        event.stage_timestamp = match stage {
            Stage::RequestReceived => event.request_received_timestamp.clone(),
            _ => Timestamp::from(SystemTime::now()).rfc3339_micro(),
        };
        serde_json::to_vec(&*event).ok().map(Bytes::from)
    }

    async fn emit(&self, stage: Stage, code: Option<u16>) -> bool {
        match self.enter_stage(stage, code) {
            Some(event) => self.audit.emit(self.outcome.level, event).await,
            None => true,
        }
    }

    /// Emits `RequestReceived`. An error means that a strict backend failed, and the request must be rejected.
    pub(crate) async fn received(&self) -> Result<(), Status> {
        if self.emit(Stage::RequestReceived, None).await {
            return Ok(());
        }
        self.audit.rejected.inc();
        Err(Status::internal("failed to store audit event"))
    }

    /// Emits `ResponseStarted` for a long-running request.
    pub(crate) async fn started(&self, code: u16) {
        self.emit(Stage::ResponseStarted, Some(code)).await;
    }

    /// Emits `ResponseComplete`.
    pub(crate) async fn completed(&self, code: u16) {
        self.emit(Stage::ResponseComplete, Some(code)).await;
    }

    /// Records a request that failed before authentication succeeded. As upstream, only `ResponseStarted` is emitted.
    pub(crate) async fn unauthenticated(self, err: &Status) {
        self.set_status(&err.to_json());
        self.event.lock().response_object = None;
        let event = self.enter_stage(Stage::ResponseStarted, Some(err.code()));
        self.event.lock().stage = Stage::ResponseComplete;
        if let Some(event) = event {
            self.audit.emit(self.outcome.level, event).await;
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let (stage, status) = match self.event.get_mut().stage {
            Stage::ResponseComplete | Stage::Panic => return,
            Stage::ResponseStarted => (Stage::ResponseComplete, None),
            Stage::RequestReceived if std::thread::panicking() => (Stage::Panic, Some(Status::internal("APIServer panic'd"))),
            // The client disconnected. The operation may still have taken effect.
            Stage::RequestReceived => (Stage::ResponseComplete, Some(Status::timeout("the client disconnected before the response", 0))),
        };
        status.iter().for_each(|status| self.set_status(&status.to_json()));
        if let Some(event) = self.enter_stage(stage, None) {
            self.audit.emit_nowait(self.outcome.level, &event);
        }
    }
}
