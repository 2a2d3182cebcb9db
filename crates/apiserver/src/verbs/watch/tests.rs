#![allow(clippy::unwrap_used)]
use super::{BOOKMARK_INTERVAL, Events, MIN_WATCH, News, Running};
use crate::cbor;
use crate::media::{CBOR, Form, PROTOBUF};
use crate::testing::{World, within};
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

/// A watch as its client sees it.
struct Watched {
    media: String,
    body: Body,
    unread: Vec<u8>,
}

impl Watched {
    async fn begin(world: &World, path: &str, accept: &str) -> Self {
        let response = world.request(Request::builder().uri(path).header(ACCEPT, accept), Body::empty()).await;
        assert_eq!(response.status(), 200);
        let media = response.headers()[CONTENT_TYPE].to_str().unwrap().to_owned();
        Self { media, body: response.into_body(), unread: Vec::new() }
    }

    /// Reads on until `split` finds a whole event at the beginning of what is there.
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
        // Events are not delimited: one is whole when it can be read.
        self.next(|unread| (1..=unread.len()).find_map(|length| Some((cbor::decode(&unread[..length]).ok()?, length)))).await
    }
}

fn map(name: &str, value: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": value}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_in_protobuf_tells_what_one_in_json_tells() {
    let world = World::start().await;
    let first = world.create(MAPS, &map("a", "1")).await;
    let path = format!("{MAPS}?watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true");
    let mut watched = Watched::begin(&world, &path, PROTOBUF).await;
    let mut metadata = Watched::begin(&world, &path, METADATA).await;
    assert_eq!(watched.media, "application/vnd.kubernetes.protobuf;stream=watch");
    assert_eq!(watched.object().await, ("ADDED".to_owned(), first.clone()));
    let (kind, bookmark) = watched.object().await;
    assert_eq!((kind.as_str(), &bookmark["metadata"]["annotations"]["k8s.io/initial-events-end"]), ("BOOKMARK", &json!("true")));
    assert_eq!((&bookmark["kind"], &bookmark["apiVersion"]), (&json!("ConfigMap"), &json!("v1")));
    let (_, patched) = world.patch(&format!("{MAPS}/a"), &json!({"data": {"k": "2"}})).await;
    assert_eq!(watched.object().await, ("MODIFIED".to_owned(), patched));
    world.delete(&format!("{MAPS}/a")).await;
    let (kind, last) = watched.object().await;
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
    let told: Vec<(&str, &str)> = kinds.iter().map(|(kind, name)| (kind.as_str(), name.as_str())).collect();
    assert_eq!(told, [("ADDED", "a"), ("BOOKMARK", ""), ("MODIFIED", "a"), ("DELETED", "a")]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_in_cbor_is_a_sequence() {
    let world = World::start().await;
    let mut watched = Watched::begin(&world, &format!("{MAPS}?watch=true"), "application/cbor-seq").await;
    assert_eq!(watched.media, "application/cbor-seq");
    let made = world.create(MAPS, &map("a", "é")).await;
    assert_eq!(watched.cbor().await, json!({"type": "ADDED", "object": made}));
    let mut again = Watched::begin(&world, &format!("{MAPS}?watch=true"), CBOR).await;
    assert_eq!((again.media.clone(), again.cbor().await["object"].clone()), ("application/cbor-seq".to_owned(), made));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_a_status_in_its_own_encoding() {
    let world = World::start().await;
    world.create(MAPS, &map("a", "1")).await;
    // Nothing is that old.
    let path = format!("{MAPS}?watch=true&resourceVersion=1");
    let request = CompactionRequest { revision: 3, physical: true };
    world.server.registry.store().compact(request).await.unwrap();
    let mut watched = Watched::begin(&world, &path, PROTOBUF).await;
    let (kind, body) = watched.protobuf().await;
    let raw = k8s_pb::apimachinery::pkg::runtime::Unknown::decode(&body[4..]).unwrap().raw.unwrap();
    let status = meta::Status::decode(raw.as_slice()).unwrap();
    assert_eq!((kind.as_str(), status.code, status.reason.as_deref()), ("ERROR", Some(410), Some("Expired")));
    let mut watched = Watched::begin(&world, &path, CBOR).await;
    let status = watched.cbor().await["object"].clone();
    assert_eq!((&status["code"], &status["message"]), (&json!(410), &json!("too old resource version: 1 (3)")));
    world.stop().await;
}

/// As upstream has it since it streams lists, whether or not the client asks for one.
#[tokio::test(flavor = "multi_thread")]
async fn who_takes_bookmarks_is_told_where_the_beginning_ends() {
    let world = World::start().await;
    let made = world.create(MAPS, &map("a", "1")).await;
    let version = made["metadata"]["resourceVersion"].as_str().unwrap();
    for (query, expected) in [
        ("allowWatchBookmarks=true".to_owned(), vec!["ADDED", "BOOKMARK", "ADDED"]),
        ("allowWatchBookmarks=true&resourceVersion=0".to_owned(), vec!["ADDED", "BOOKMARK", "ADDED"]),
        ("resourceVersion=0".to_owned(), vec!["ADDED", "ADDED"]),
        (format!("allowWatchBookmarks=true&resourceVersion={version}"), vec!["ADDED"]),
    ] {
        let mut watched = Watched::begin(&world, &format!("{MAPS}?watch=true&{query}"), PROTOBUF).await;
        let mut told = Vec::new();
        while told.len() < expected.len() {
            if told.len() + 1 == expected.len() {
                world.create(MAPS, &map("b", "1")).await;
            }
            let (kind, object) = watched.object().await;
            let is_end = object["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true";
            assert_eq!(is_end, kind == "BOOKMARK", "{query}: {object}");
            told.push(kind);
        }
        assert_eq!(told, expected, "{query}");
        world.delete(&format!("{MAPS}/b")).await;
        // A watch from revision 0 begins with whatever the server knows: it is to know this.
        world.get(MAPS, "").await;
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bookmark_says_how_much_further_than_the_last_event_the_store_has_come() {
    let world = World::start().await;
    let endpoint = world.server.endpoint("", "v1", "configmaps").unwrap();
    let watch =
        world.server.registry.watch(&endpoint.stored, Some("default"), tricorn_registry::Version::Any, Predicate::all()).await.unwrap();
    let mut running = Running {
        one_by_one: None,
        watch,
        events: Events::new(endpoint, Form::JSON),
        initial: VecDeque::new(),
        end_of_initial: None,
        bookmarks: true,
        marked: 0,
        deadline: Box::pin(tokio::time::sleep(MIN_WATCH)),
        ticks: tokio::time::interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL),
        stop: Box::pin(world.server.stop.child_token().cancelled_owned()),
        retirement: None,
        ended: false,
    };
    world.create(MAPS, &map("a", "1")).await;
    let other = world.create("/api/v1/namespaces", &json!({"metadata": {"name": "b"}})).await;
    // Whoever reads as of now takes the cache along.
    world.get(MAPS, "").await;
    assert!(matches!(within(running.news()).await, Some(News::Events(batch)) if batch.events.len() == 1));
    let told = match running.bookmark() {
        Some(News::Bookmark { revision, initial_end: false }) => revision.to_string(),
        _ => String::new(),
    };
    assert_eq!(other["metadata"]["resourceVersion"], told);
    assert!(running.bookmark().is_none(), "it is known now");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_that_goes_at_once_says_so_at_its_end() {
    let world = World::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    world.create_pod("a", &json!({"phase": "Pending"})).await;
    let mut watched = Watched::begin(&world, &format!("{pods}?watch=true"), "application/cbor-seq").await;
    let (code, answer) = world.delete(&format!("{pods}/a")).await;
    assert_eq!((code, world.get(&format!("{pods}/a"), "").await.0), (200, 404));
    let mut told = watched.cbor().await;
    while told["type"] != "DELETED" {
        told = watched.cbor().await;
    }
    assert_eq!(told["object"], answer);
    assert_eq!(answer["metadata"]["deletionGracePeriodSeconds"], 0);
    assert!(answer["metadata"]["deletionTimestamp"].is_string());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_object_is_read_and_not_watched_by_its_own_path() {
    let world = World::start().await;
    let made = world.create(MAPS, &map("a", "1")).await;
    assert_eq!(world.get(&format!("{MAPS}/a?watch=true"), "").await, (200, made));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watchers_are_each_told_everything_once_and_in_order() {
    let world = World::start().await;
    let first = world.create(MAPS, &map("a", "1")).await;
    let path = format!("{MAPS}?watch=true&resourceVersion={}", first["metadata"]["resourceVersion"].as_str().unwrap());
    let mut open = Vec::new();
    for _ in 0..10_000 {
        open.push(Watched::begin(&world, &path, PROTOBUF).await);
    }
    let follow = |mut watched: Watched| async move { [watched.protobuf().await, watched.protobuf().await, watched.protobuf().await] };
    let watchers: JoinSet<_> = open.into_iter().map(follow).collect();
    world.create(MAPS, &map("b", "2")).await;
    world.patch(&format!("{MAPS}/a"), &map("a", "3")).await;
    world.delete(&format!("{MAPS}/b")).await;
    let mut told = watchers.join_all().await;
    told.dedup();
    assert_eq!(told.len(), 1, "all are told the same");
    let events = told[0].iter().map(|(kind, object)| json!([kind, protobuf::decode(object).unwrap()["data"]["k"]]));
    assert_eq!(events.collect::<Value>(), json!([["ADDED", "2"], ["MODIFIED", "3"], ["DELETED", "2"]]));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn yaml_cannot_be_watched() {
    let world = World::start().await;
    let (code, _) = world.send(Method::GET, &format!("{MAPS}?watch=true"), "application/yaml", None).await;
    assert_eq!(code, 406);
    world.stop().await;
}
