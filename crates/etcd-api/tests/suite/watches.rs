//! Watch streams: progress, termination, and many watches on one stream.

use std::collections::HashMap;
use std::time::Duration;

use crate::support::{TestServer, within};
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};
use tricorn_proto::etcdserverpb::watch_create_request::FilterType;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::*;

#[tokio::test]
async fn progress_is_sent_once_all_watches_have_reached_it() {
    let ours = TestServer::start(|config| config.progress_interval = Duration::from_millis(50)).await;
    let mut clients = ours.clients().await;
    let (sender, receiver) = tokio::sync::mpsc::channel(8);
    let stream = clients.watch.watch(tokio_stream::wrappers::ReceiverStream::new(receiver)).await.unwrap();
    let mut stream = stream.into_inner();
    let create = |key: &'static str, progress_notify| {
        RequestUnion::CreateRequest(WatchCreateRequest { key: key.into(), progress_notify, ..WatchCreateRequest::default() })
    };
    for request in [create("busy", false), create("quiet", false)] {
        sender.send(WatchRequest { request_union: Some(request) }).await.unwrap();
        assert!(within(stream.message()).await.unwrap().unwrap().created);
    }
    for round in 0..20 {
        ours.store.put(PutRequest { key: "busy".into(), ..PutRequest::default() }, None).await.unwrap();
        let least = ours.store.revision();
        sender.send(WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }).await.unwrap();
        let mut events = 0;
        loop {
            let response = within(stream.message()).await.unwrap().unwrap();
            events += response.events.len();
            if response.watch_id == -1 {
                assert!(response.header.unwrap().revision >= least, "round {round}: {response:?}");
                break;
            }
        }
        assert_eq!(events, 1, "round {round}: progress must not run ahead of the event");
    }
    sender.send(WatchRequest { request_union: Some(create("other", true)) }).await.unwrap();
    let created = within(stream.message()).await.unwrap().unwrap();
    let response = within(stream.message()).await.unwrap().unwrap();
    assert_eq!((response.watch_id, response.events.len()), (created.watch_id, 0));
    ours.stop().await;
}

pub fn watch_request(key: &'static str, start_revision: i64) -> WatchRequest {
    let request = WatchCreateRequest { key: key.into(), start_revision, ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

fn progress_request() -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }
}

/// Clients resume after the last revision that they received, so they would get an event twice.
#[tokio::test(flavor = "multi_thread")]
async fn progress_is_never_behind_an_event() {
    let ours = TestServer::start(|_| {}).await;
    let requests = [watch_request("busy", 0), watch_request("busy", 0), watch_request("quiet", 0)];
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let requests = futures::stream::iter(requests).chain(tokio_stream::wrappers::ReceiverStream::new(receiver));
    let mut stream = ours.clients().await.watch.watch(requests).await.unwrap().into_inner();
    let writing = async {
        loop {
            ours.store.put(PutRequest { key: "busy".into(), ..PutRequest::default() }, None).await.unwrap();
        }
    };
    let listening = async {
        let (mut last_seen, mut responses, mut is_asked) = ([0; 3], 0, false);
        while responses < 200 {
            let response = within(stream.message()).await.unwrap().unwrap();
            let revision = response.header.unwrap().revision;
            if response.watch_id == -1 {
                assert_eq!(last_seen[..2], [revision; 2], "every revision has an event");
                (responses, is_asked) = (responses + 1, false);
            } else {
                last_seen[usize::try_from(response.watch_id).unwrap()] =
                    response.events.last().map_or(revision, |event| event.kv.as_ref().unwrap().mod_revision);
                if !std::mem::replace(&mut is_asked, true) {
                    sender.send(progress_request()).await.unwrap();
                }
            }
        }
    };
    tokio::select! {
        _ = writing => {}
        () = within(listening) => {}
    }
    ours.stop().await;
}

/// A watch on a future revision keeps the progress request pending.
#[tokio::test]
async fn progress_waits_for_a_watch_created_during_the_request() {
    let ours = TestServer::start(|_| {}).await;
    let put = async || ours.store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await.unwrap();
    let now = ours.store.revision();
    let requests = futures::stream::iter([watch_request("k", now + 2), progress_request(), watch_request("k", now + 4)])
        .chain(futures::stream::pending());
    let mut stream = ours.clients().await.watch.watch(requests).await.unwrap().into_inner();
    for _ in 0..2 {
        assert!(within(stream.message()).await.unwrap().unwrap().created);
    }
    put().await;
    for _ in 0..2 {
        put().await;
        assert_eq!(within(stream.message()).await.unwrap().unwrap().events.len(), 1);
    }
    let progress = within(stream.message()).await.unwrap().unwrap();
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, now + 3));
    ours.stop().await;
}

/// Go's client would resume the later watch there, and get events again that another member has already sent.
#[tokio::test]
async fn progress_is_not_before_the_start_of_any_watch() {
    let ours = TestServer::start(|_| {}).await;
    let now = ours.store.revision();
    let requests = [watch_request("a", 0), watch_request("b", now + 4), progress_request(), watch_request("c", 0)];
    let requests = futures::stream::iter(requests).chain(futures::stream::pending());
    let mut stream = ours.clients().await.watch.watch(requests).await.unwrap().into_inner();
    for _ in 0..3 {
        assert!(within(stream.message()).await.unwrap().unwrap().created);
    }
    for _ in 0..3 {
        ours.store.put(PutRequest { key: "other".into(), ..PutRequest::default() }, None).await.unwrap();
    }
    let progress = within(stream.message()).await.unwrap().unwrap();
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, now + 3));
    ours.stop().await;
}

/// Clients give up on a cancelled watch, even though other members could serve it.
#[tokio::test]
async fn a_stopped_store_fails_the_stream_and_cancels_no_watch() {
    let ours = TestServer::start(|_| {}).await;
    let requests = futures::stream::iter([watch_request("k", 0)]).chain(futures::stream::pending());
    let mut stream = ours.clients().await.watch.watch(requests).await.unwrap().into_inner();
    assert!(within(stream.message()).await.unwrap().unwrap().created);
    ours.store.shutdown().await.unwrap();
    assert_eq!(within(stream.message()).await.unwrap_err().code(), Code::Unavailable);
    ours.stop.cancel();
}

/// Go's client does not fail over when a stream ends without an error.
#[tokio::test]
async fn shutdown_is_reported_even_with_many_pending_responses() {
    const MANY: usize = 300;
    let ours = TestServer::start(|_| {}).await;
    let requests = futures::stream::repeat(watch_request("k", 0)).take(MANY).chain(futures::stream::pending());
    let mut stream = ours.clients().await.watch.watch(requests).await.unwrap().into_inner();
    for _ in 0..MANY {
        assert!(within(stream.message()).await.unwrap().unwrap().created);
    }
    ours.store.put(PutRequest { key: "k".into(), value: vec![7; 64 << 10].into(), ..PutRequest::default() }, None).await.unwrap();
    within(stream.message()).await.unwrap().unwrap();
    ours.stop.cancel();
    let last = within(stream.collect::<Vec<_>>()).await.pop().unwrap();
    assert_eq!(last.err().map(|status| status.code()), Some(Code::Unavailable));
    ours.stop().await;
}

/// New watches are requested while the pending events exceed the client's window, so their responses queue behind the events.
#[tokio::test]
async fn a_stream_of_many_watches_resumes_when_its_client_reads_again() {
    const MANY: usize = 200;
    const MORE: usize = 10;
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let (sender, receiver) = tokio::sync::mpsc::channel(MORE);
    let mut stream = clients.watch.watch(tokio_stream::wrappers::ReceiverStream::new(receiver)).await.unwrap().into_inner();
    let create = || {
        let request = RequestUnion::CreateRequest(WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() });
        WatchRequest { request_union: Some(request) }
    };
    for _ in 0..MANY {
        sender.send(create()).await.unwrap();
        assert!(within(stream.message()).await.unwrap().unwrap().created);
    }
    ours.store.put(PutRequest { key: "k".into(), value: vec![7; 64 << 10].into(), ..PutRequest::default() }, None).await.unwrap();
    for _ in 0..MORE {
        within(sender.send(create())).await.unwrap();
    }
    let (mut events, mut created) = (0, 0);
    while (events, created) != (MANY, MORE) {
        let response = within(stream.message()).await.unwrap().unwrap();
        (events, created) = (events + response.events.len(), created + usize::from(response.created));
    }
    ours.stop().await;
}

/// Both directions of a watch stream.
struct WatchStream(mpsc::Sender<WatchRequest>, Streaming<WatchResponse>);

impl WatchStream {
    async fn open(ours: &TestServer) -> Self {
        let (sender, receiver) = mpsc::channel(1000);
        Self(sender, ours.clients().await.watch.watch(ReceiverStream::new(receiver)).await.unwrap().into_inner())
    }

    async fn send(&self, request: RequestUnion) {
        within(self.0.send(WatchRequest { request_union: Some(request) })).await.unwrap();
    }

    async fn receive(&mut self) -> WatchResponse {
        within(self.1.message()).await.unwrap().unwrap()
    }

    async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.send(RequestUnion::CreateRequest(request)).await;
        self.receive().await
    }

    async fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })).await;
    }
}

#[tokio::test]
async fn assigned_watch_ids_avoid_those_chosen_by_the_client() {
    let ours = TestServer::start(|_| {}).await;
    let mut stream = WatchStream::open(&ours).await;
    for (watch_id, given) in [(1, 1), (0, 0), (0, 2)] {
        assert_eq!(stream.create(WatchCreateRequest { key: "k".into(), watch_id, ..WatchCreateRequest::default() }).await.watch_id, given);
    }
    ours.stop().await;
}

#[tokio::test]
async fn progress_does_not_wait_for_a_watch_that_has_been_cancelled() {
    let ours = TestServer::start(|_| {}).await;
    let mut stream = WatchStream::open(&ours).await;
    let late = stream.create(WatchCreateRequest { key: "k".into(), start_revision: 100, ..WatchCreateRequest::default() }).await;
    stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    stream.cancel(late.watch_id).await;
    assert!(stream.receive().await.canceled);
    assert_eq!(stream.receive().await.watch_id, -1);
    ours.stop().await;
}

#[tokio::test]
async fn filtered_events_do_not_postpone_progress_notifications() {
    let ours = TestServer::start(|config| config.progress_interval = Duration::from_millis(100)).await;
    let mut stream = WatchStream::open(&ours).await;
    let filters = vec![FilterType::Noput.into()];
    let request = WatchCreateRequest { key: "k".into(), filters, progress_notify: true, ..WatchCreateRequest::default() };
    let watch_id = stream.create(request).await.watch_id;
    let writing = async {
        loop {
            ours.store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await.unwrap();
        }
    };
    tokio::select! {
        _ = writing => {}
        response = async { [stream.receive().await, stream.receive().await] } => assert!(response.iter().all(|response| response.watch_id == watch_id && response.events.is_empty())),
    }
    ours.stop().await;
}

#[tokio::test]
async fn a_watch_over_the_budget_is_refused_and_its_stream_continues() {
    let ours = TestServer::start(|config| config.watch_budget_bytes = 250_000).await;
    let long = || WatchCreateRequest { key: vec![b'k'; 100_000].into(), ..WatchCreateRequest::default() };
    let (mut one, mut other) = (WatchStream::open(&ours).await, WatchStream::open(&ours).await);
    let first = one.create(long()).await;
    assert!(!first.canceled && !one.create(long()).await.canceled);
    let refused = other.create(long()).await;
    assert_eq!((refused.watch_id, refused.created, &*refused.cancel_reason), (-1, true, "etcdserver: too many requests"));
    assert!(!other.create(WatchCreateRequest { key: "k".into(), ..long() }).await.canceled, "small watches are exempt from the budget");
    one.cancel(first.watch_id).await;
    assert!(one.receive().await.canceled);
    assert!(!other.create(long()).await.canceled);
    drop(one);
    within(async { while other.create(long()).await.canceled {} }).await;
    ours.stop().await;
}

/// Revision `r` is a put of key `r % KEYS`. Watches start in the past, present and future, and are cancelled and recreated during progress
/// requests.
#[tokio::test(flavor = "multi_thread")]
async fn churning_watches_get_every_event_once_and_progress_holds_for_all() {
    const KEYS: i64 = 7;
    const WATCHES: i64 = 200;
    let ours = TestServer::start(|config| config.progress_interval = Duration::from_millis(5)).await;
    let mut stream = WatchStream::open(&ours).await;
    let writing = async {
        for revision in 2..i64::MAX {
            ours.store.put(PutRequest { key: (revision % KEYS).to_string().into(), ..PutRequest::default() }, None).await.unwrap();
        }
    };
    // Every third watch covers all keys.
    let sees = |watch_id: i64, revision: i64| watch_id % 3 == 0 || watch_id % KEYS == revision % KEYS;
    let request = |watch_id: i64, start_revision| {
        let (key, end) = if watch_id % 3 == 0 { ("0".to_owned(), "9") } else { ((watch_id % KEYS).to_string(), "") };
        let (key, range_end, progress_notify) = (key.into(), end.into(), watch_id % 2 == 0);
        RequestUnion::CreateRequest(WatchCreateRequest { watch_id, key, range_end, start_revision, progress_notify, ..Default::default() })
    };
    let listening = async {
        // For each watch: its start revision, and the first revision that it has not received.
        let (mut starts, mut next) = (HashMap::new(), HashMap::new());
        let (mut to_create, mut rounds, mut newest) = ((1..=WATCHES).collect::<Vec<_>>(), 0, 0);
        stream.0.send(progress_request()).await.unwrap();
        while rounds < 100 {
            for watch_id in to_create.drain(..) {
                let start = (ours.store.revision() + 3 - watch_id % 50).max(2);
                starts.insert(watch_id, start);
                stream.send(request(watch_id, start)).await;
            }
            let response = stream.receive().await;
            let (watch_id, revision) = (response.watch_id, response.header.unwrap().revision);
            let has_all = |watch_id: i64, from: i64, upto: i64| !(from..=upto).any(|revision| sees(watch_id, revision));
            if response.canceled {
                next.remove(&watch_id).unwrap();
                to_create.push(watch_id);
            } else if response.created {
                next.insert(watch_id, starts[&watch_id]);
            } else if watch_id == -1 {
                assert!(revision >= newest, "progress of {revision} after an event of {newest}");
                assert!(next.iter().all(|(watch_id, from)| has_all(*watch_id, *from, revision)), "progress of {revision}: {next:?}");
                rounds += 1;
                stream.0.send(progress_request()).await.unwrap();
                stream.cancel(rounds * 13 % WATCHES + 1).await;
            } else if response.events.is_empty() {
                assert!(watch_id % 2 == 0 && has_all(watch_id, next[&watch_id], revision), "{response:?}");
            }
            for revision in response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision) {
                let from = next.insert(watch_id, revision + 1).unwrap();
                assert_eq!((from..).find(|wanted| sees(watch_id, *wanted)), Some(revision), "watch {watch_id}");
                newest = newest.max(revision);
            }
        }
    };
    tokio::select! {
        () = writing => {}
        () = within(listening) => {}
    }
    ours.stop().await;
}
