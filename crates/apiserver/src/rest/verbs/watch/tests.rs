#![allow(clippy::unwrap_used)]
use super::events::EventEncoder;
use super::{BOOKMARK_INTERVAL, MIN_WATCH_TIMEOUT, WatchStream, WatchUpdate};
use crate::codec::cbor;
use crate::codec::media::{CBOR, Format, PROTOBUF};
use crate::testing::{TestApi, within};
use axum::body::Body;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request};
use http_body_util::BodyExt;
use k8s_pb::apimachinery::pkg::apis::meta::v1 as meta;
use prost::Message;
use serde_json::{Value, json};
use std::collections::VecDeque;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tricorn_proto::etcdserverpb::CompactionRequest;
use tricorn_registry::Predicate;
use tricorn_schema::protobuf;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const METADATA: &str = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";

/// The client side of a watch.
struct WatchClient {
    media: String,
    body: Body,
    unread: Vec<u8>,
}

impl WatchClient {
    async fn begin(api: &TestApi, path: &str, accept: &str) -> Self {
        let response = api.request(Request::builder().uri(path).header(ACCEPT, accept), Body::empty()).await;
        assert_eq!(response.status(), 200);
        let media = response.headers()[CONTENT_TYPE].to_str().unwrap().to_owned();
        Self { media, body: response.into_body(), unread: Vec::new() }
    }

    /// Reads until `split` finds a complete event at the start of the buffer.
    async fn next<T>(&mut self, split: impl Fn(&[u8]) -> Option<(T, usize)>) -> T {
        loop {
            if let Some((event, length)) = split(&self.unread) {
                self.unread.drain(..length);
                return event;
            }
            let frame = within(self.body.frame()).await.unwrap().unwrap();
            self.unread.extend_from_slice(frame.data_ref().unwrap());
        }
    }

    /// The type of the next event, and the object's bytes.
    async fn protobuf(&mut self) -> (String, Vec<u8>) {
        self.next(|unread| {
            let (length, rest) = unread.split_first_chunk::<4>()?;
            let frame = rest.get(..u32::from_be_bytes(*length) as usize)?;
            let event = meta::WatchEvent::decode(frame).unwrap();
            Some(((event.r#type.unwrap(), event.object.unwrap().raw.unwrap()), frame.len() + 4))
        })
        .await
    }

    async fn object(&mut self) -> (String, Value) {
        let (kind, body) = self.protobuf().await;
        (kind, protobuf::decode(&body).unwrap())
    }

    async fn cbor(&mut self) -> Value {
        // Events have no delimiter, so find the shortest prefix that decodes.
        self.next(|unread| (1..=unread.len()).find_map(|length| Some((cbor::decode(&unread[..length]).ok()?, length)))).await
    }
}

fn map(name: &str, value: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": value}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_protobuf_watch_has_the_same_events_as_a_json_watch() {
    let api = TestApi::start().await;
    let first = api.create(MAPS, &map("a", "1")).await;
    let path = format!("{MAPS}?watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true");
    let mut client = WatchClient::begin(&api, &path, PROTOBUF).await;
    let mut metadata = WatchClient::begin(&api, &path, METADATA).await;
    assert_eq!(client.media, "application/vnd.kubernetes.protobuf;stream=watch");
    assert_eq!(client.object().await, ("ADDED".to_owned(), first.clone()));
    let (kind, bookmark) = client.object().await;
    assert_eq!((kind.as_str(), &bookmark["metadata"]["annotations"]["k8s.io/initial-events-end"]), ("BOOKMARK", &json!("true")));
    assert_eq!((&bookmark["kind"], &bookmark["apiVersion"]), (&json!("ConfigMap"), &json!("v1")));
    let (_, patched) = api.patch(&format!("{MAPS}/a"), &json!({"data": {"k": "2"}})).await;
    assert_eq!(client.object().await, ("MODIFIED".to_owned(), patched));
    api.delete(&format!("{MAPS}/a")).await;
    let (kind, last) = client.object().await;
    assert_eq!((kind.as_str(), &last["data"]["k"]), ("DELETED", &json!("2")));
    assert_ne!(last["metadata"]["resourceVersion"], first["metadata"]["resourceVersion"]);

    let mut kinds = Vec::new();
    for _ in 0..4 {
        let (kind, body) = metadata.protobuf().await;
        let raw = k8s_pb::apimachinery::pkg::runtime::Unknown::decode(&body[4..]).unwrap();
        assert_eq!(raw.type_meta.unwrap().kind.as_deref(), Some("PartialObjectMetadata"));
        let partial = meta::PartialObjectMetadata::decode(raw.raw.unwrap().as_slice()).unwrap();
        kinds.push((kind, partial.metadata.unwrap().name.unwrap_or_default()));
    }
    let seen: Vec<(&str, &str)> = kinds.iter().map(|(kind, name)| (kind.as_str(), name.as_str())).collect();
    assert_eq!(seen, [("ADDED", "a"), ("BOOKMARK", ""), ("MODIFIED", "a"), ("DELETED", "a")]);
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_in_cbor_is_a_sequence() {
    let api = TestApi::start().await;
    let mut client = WatchClient::begin(&api, &format!("{MAPS}?watch=true"), "application/cbor-seq").await;
    assert_eq!(client.media, "application/cbor-seq");
    let made = api.create(MAPS, &map("a", "é")).await;
    assert_eq!(client.cbor().await, json!({"type": "ADDED", "object": made}));
    let mut again = WatchClient::begin(&api, &format!("{MAPS}?watch=true"), CBOR).await;
    assert_eq!((again.media.clone(), again.cbor().await["object"].clone()), ("application/cbor-seq".to_owned(), made));
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_a_status_in_its_own_encoding() {
    let api = TestApi::start().await;
    api.create(MAPS, &map("a", "1")).await;
    // Revision 1 is compacted below.
    let path = format!("{MAPS}?watch=true&resourceVersion=1");
    let request = CompactionRequest { revision: 3, physical: true };
    api.server.storage.registry.store().compact(request).await.unwrap();
    let mut client = WatchClient::begin(&api, &path, PROTOBUF).await;
    let (kind, body) = client.protobuf().await;
    let raw = k8s_pb::apimachinery::pkg::runtime::Unknown::decode(&body[4..]).unwrap().raw.unwrap();
    let status = meta::Status::decode(raw.as_slice()).unwrap();
    assert_eq!((kind.as_str(), status.code, status.reason.as_deref()), ("ERROR", Some(410), Some("Expired")));
    let mut client = WatchClient::begin(&api, &path, CBOR).await;
    let status = client.cbor().await["object"].clone();
    assert_eq!((&status["code"], &status["message"]), (&json!(410), &json!("too old resource version: 1 (3)")));
    api.stop().await;
}

/// As upstream since streaming lists, even without `sendInitialEvents`.
#[tokio::test(flavor = "multi_thread")]
async fn a_bookmark_marks_the_end_of_the_initial_events() {
    let api = TestApi::start().await;
    let made = api.create(MAPS, &map("a", "1")).await;
    let version = made["metadata"]["resourceVersion"].as_str().unwrap();
    for (query, expected) in [
        ("allowWatchBookmarks=true".to_owned(), vec!["ADDED", "BOOKMARK", "ADDED"]),
        ("allowWatchBookmarks=true&resourceVersion=0".to_owned(), vec!["ADDED", "BOOKMARK", "ADDED"]),
        ("resourceVersion=0".to_owned(), vec!["ADDED", "ADDED"]),
        (format!("allowWatchBookmarks=true&resourceVersion={version}"), vec!["ADDED"]),
    ] {
        let mut client = WatchClient::begin(&api, &format!("{MAPS}?watch=true&{query}"), PROTOBUF).await;
        let mut seen = Vec::new();
        while seen.len() < expected.len() {
            if seen.len() + 1 == expected.len() {
                api.create(MAPS, &map("b", "1")).await;
            }
            let (kind, object) = client.object().await;
            let is_end = object["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true";
            assert_eq!(is_end, kind == "BOOKMARK", "{query}: {object}");
            seen.push(kind);
        }
        assert_eq!(seen, expected, "{query}");
        api.delete(&format!("{MAPS}/b")).await;
        // A watch from revision 0 starts from the cache, so bring that up to date.
        api.get(MAPS, "").await;
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bookmark_reports_progress_beyond_the_last_event() {
    let api = TestApi::start().await;
    let handler = api.server.storage.handler("", "v1", "configmaps").unwrap();
    let watch = api
        .server
        .storage
        .registry
        .watch(&handler.stored, Some("default"), tricorn_registry::Freshness::Any, Predicate::all())
        .await
        .unwrap();
    let mut watch_stream = WatchStream {
        converter: None,
        one_by_one: None,
        watch,
        events: EventEncoder::new(handler, Format::JSON),
        initial: VecDeque::new(),
        end_of_initial: None,
        bookmarks: true,
        last_sent_revision: 0,
        deadline: Box::pin(tokio::time::sleep(MIN_WATCH_TIMEOUT)),
        ticks: tokio::time::interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL),
        stop: Box::pin(api.server.stop.child_token().cancelled_owned()),
        retirement: None,
        ended: false,
    };
    api.create(MAPS, &map("a", "1")).await;
    let other = api.create("/api/v1/namespaces", &json!({"metadata": {"name": "b"}})).await;
    // A consistent read brings the cache up to date.
    api.get(MAPS, "").await;
    assert!(matches!(within(watch_stream.next_update()).await, Some(WatchUpdate::Batch(batch)) if batch.events.len() == 1));
    let seen = match watch_stream.bookmark() {
        Some(WatchUpdate::Bookmark { revision, initial_end: false }) => revision.to_string(),
        _ => String::new(),
    };
    assert_eq!(other["metadata"]["resourceVersion"], seen);
    assert!(watch_stream.bookmark().is_none(), "the revision has been sent");
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_deleted_at_once_has_a_deletion_timestamp_in_its_last_event() {
    let api = TestApi::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    api.create_pod("a", &json!({"phase": "Pending"})).await;
    let mut client = WatchClient::begin(&api, &format!("{pods}?watch=true"), "application/cbor-seq").await;
    let (code, response) = api.delete(&format!("{pods}/a")).await;
    assert_eq!((code, api.get(&format!("{pods}/a"), "").await.0), (200, 404));
    let mut seen = client.cbor().await;
    while seen["type"] != "DELETED" {
        seen = client.cbor().await;
    }
    assert_eq!(seen["object"], response);
    assert_eq!(response["metadata"]["deletionGracePeriodSeconds"], 0);
    assert!(response["metadata"]["deletionTimestamp"].is_string());
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_watch_parameter_is_ignored_for_a_single_object() {
    let api = TestApi::start().await;
    let made = api.create(MAPS, &map("a", "1")).await;
    assert_eq!(api.get(&format!("{MAPS}/a?watch=true"), "").await, (200, made));
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watchers_each_get_every_event_once_and_in_order() {
    let api = TestApi::start().await;
    let first = api.create(MAPS, &map("a", "1")).await;
    let path = format!("{MAPS}?watch=true&resourceVersion={}", first["metadata"]["resourceVersion"].as_str().unwrap());
    let mut open = Vec::new();
    for _ in 0..10_000 {
        open.push(WatchClient::begin(&api, &path, PROTOBUF).await);
    }
    let follow = |mut client: WatchClient| async move { [client.protobuf().await, client.protobuf().await, client.protobuf().await] };
    let watchers: JoinSet<_> = open.into_iter().map(follow).collect();
    api.create(MAPS, &map("b", "2")).await;
    api.patch(&format!("{MAPS}/a"), &map("a", "3")).await;
    api.delete(&format!("{MAPS}/b")).await;
    let mut seen = watchers.join_all().await;
    seen.dedup();
    assert_eq!(seen.len(), 1, "all watchers get the same events");
    let events = seen[0].iter().map(|(kind, object)| json!([kind, protobuf::decode(object).unwrap()["data"]["k"]]));
    assert_eq!(events.collect::<Value>(), json!([["ADDED", "2"], ["MODIFIED", "3"], ["DELETED", "2"]]));
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn yaml_cannot_be_watched() {
    let api = TestApi::start().await;
    let (code, _) = api.send(Method::GET, &format!("{MAPS}?watch=true"), "application/yaml", None).await;
    assert_eq!(code, 406);
    api.stop().await;
}
