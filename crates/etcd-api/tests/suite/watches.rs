//! Watch streams: their progress, their ends, and many watches on one.

use std::collections::HashMap;
use std::time::Duration;

use crate::support::{Ours, within};
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};
use tricorn_proto::etcdserverpb::watch_create_request::FilterType;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::*;

#[tokio::test]
async fn progress_is_told_when_all_watches_have_come_that_far() {
    let ours = Ours::start(|config| config.progress_interval = Duration::from_millis(50)).await;
    let mut clients = ours.clients().await;
    let (ask, asked) = tokio::sync::mpsc::channel(8);
    let stream = clients.watch.watch(tokio_stream::wrappers::ReceiverStream::new(asked)).await.unwrap();
    let mut stream = stream.into_inner();
    let create = |key: &'static str, progress_notify| {
        RequestUnion::CreateRequest(WatchCreateRequest { key: key.into(), progress_notify, ..WatchCreateRequest::default() })
    };
    for request in [create("busy", false), create("quiet", false)] {
        ask.send(WatchRequest { request_union: Some(request) }).await.unwrap();
        assert!(within(stream.message()).await.unwrap().unwrap().created);
    }
    for round in 0..20 {
        ours.store.put(PutRequest { key: "busy".into(), ..PutRequest::default() }, None).await.unwrap();
        let least = ours.store.revision();
        ask.send(WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }).await.unwrap();
        let mut events = 0;
        loop {
            let answer = within(stream.message()).await.unwrap().unwrap();
            events += answer.events.len();
            if answer.watch_id == -1 {
                assert!(answer.header.unwrap().revision >= least, "round {round}: {answer:?}");
                break;
            }
        }
        assert_eq!(events, 1, "round {round}: progress must not run ahead of the event");
    }
    ask.send(WatchRequest { request_union: Some(create("other", true)) }).await.unwrap();
    let created = within(stream.message()).await.unwrap().unwrap();
    let told = within(stream.message()).await.unwrap().unwrap();
    assert_eq!((told.watch_id, told.events.len()), (created.watch_id, 0));
    ours.stop().await;
}

pub fn watching(key: &'static str, start_revision: i64) -> WatchRequest {
    let request = WatchCreateRequest { key: key.into(), start_revision, ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
}

fn how_far() -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }
}

/// Clients resume behind the revision that they heard last, and would be told an event twice.
#[tokio::test(flavor = "multi_thread")]
async fn progress_is_never_behind_an_event() {
    let ours = Ours::start(|_| {}).await;
    let asks = [watching("busy", 0), watching("busy", 0), watching("quiet", 0)];
    let (ask, asked) = tokio::sync::mpsc::channel(1);
    let asks = futures::stream::iter(asks).chain(tokio_stream::wrappers::ReceiverStream::new(asked));
    let mut stream = ours.clients().await.watch.watch(asks).await.unwrap().into_inner();
    let writing = async {
        loop {
            ours.store.put(PutRequest { key: "busy".into(), ..PutRequest::default() }, None).await.unwrap();
        }
    };
    let listening = async {
        let (mut told, mut answers, mut is_asked) = ([0; 3], 0, false);
        while answers < 200 {
            let answer = within(stream.message()).await.unwrap().unwrap();
            let revision = answer.header.unwrap().revision;
            if answer.watch_id == -1 {
                assert_eq!(told[..2], [revision; 2], "every revision has an event");
                (answers, is_asked) = (answers + 1, false);
            } else {
                told[usize::try_from(answer.watch_id).unwrap()] =
                    answer.events.last().map_or(revision, |event| event.kv.as_ref().unwrap().mod_revision);
                if !std::mem::replace(&mut is_asked, true) {
                    ask.send(how_far()).await.unwrap();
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

/// A watch of a time to come keeps the question open.
#[tokio::test]
async fn progress_waits_for_a_watch_that_is_made_meanwhile() {
    let ours = Ours::start(|_| {}).await;
    let put = async || ours.store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await.unwrap();
    let now = ours.store.revision();
    let asks = futures::stream::iter([watching("k", now + 2), how_far(), watching("k", now + 4)]).chain(futures::stream::pending());
    let mut stream = ours.clients().await.watch.watch(asks).await.unwrap().into_inner();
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

/// Go's client would resume the later one there, and be told again what it has heard from another member.
#[tokio::test]
async fn progress_is_not_before_the_beginning_of_any_watch() {
    let ours = Ours::start(|_| {}).await;
    let now = ours.store.revision();
    let asks = [watching("a", 0), watching("b", now + 4), how_far(), watching("c", 0)];
    let asks = futures::stream::iter(asks).chain(futures::stream::pending());
    let mut stream = ours.clients().await.watch.watch(asks).await.unwrap().into_inner();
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

/// After a cancelled watch clients give up, though other members could serve it.
#[tokio::test]
async fn a_store_that_cannot_go_on_breaks_the_stream_and_cancels_no_watch() {
    let ours = Ours::start(|_| {}).await;
    let asks = futures::stream::iter([watching("k", 0)]).chain(futures::stream::pending());
    let mut stream = ours.clients().await.watch.watch(asks).await.unwrap().into_inner();
    assert!(within(stream.message()).await.unwrap().unwrap().created);
    ours.store.shutdown().await.unwrap();
    assert_eq!(within(stream.message()).await.unwrap_err().code(), Code::Unavailable);
    ours.stop.cancel();
}

/// To Go's client a stream that just ends is no reason to try another member.
#[tokio::test]
async fn a_stop_is_told_however_many_watches_wait_to_be_heard() {
    const MANY: usize = 300;
    let ours = Ours::start(|_| {}).await;
    let asks = futures::stream::repeat(watching("k", 0)).take(MANY).chain(futures::stream::pending());
    let mut stream = ours.clients().await.watch.watch(asks).await.unwrap().into_inner();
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

/// Many watches have something to say, and more than the client's window takes, when others are asked
/// for: whoever answers that stands behind the events.
#[tokio::test]
async fn a_stream_of_many_watches_goes_on_when_its_client_reads_again() {
    const MANY: usize = 200;
    const MORE: usize = 10;
    let ours = Ours::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let (ask, asked) = tokio::sync::mpsc::channel(MORE);
    let mut stream = clients.watch.watch(tokio_stream::wrappers::ReceiverStream::new(asked)).await.unwrap().into_inner();
    let create = || {
        let request = RequestUnion::CreateRequest(WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() });
        WatchRequest { request_union: Some(request) }
    };
    for _ in 0..MANY {
        ask.send(create()).await.unwrap();
        assert!(within(stream.message()).await.unwrap().unwrap().created);
    }
    ours.store.put(PutRequest { key: "k".into(), value: vec![7; 64 << 10].into(), ..PutRequest::default() }, None).await.unwrap();
    for _ in 0..MORE {
        within(ask.send(create())).await.unwrap();
    }
    let (mut events, mut created) = (0, 0);
    while (events, created) != (MANY, MORE) {
        let answer = within(stream.message()).await.unwrap().unwrap();
        (events, created) = (events + answer.events.len(), created + usize::from(answer.created));
    }
    ours.stop().await;
}

/// Both ends of a stream.
struct Talk(mpsc::Sender<WatchRequest>, Streaming<WatchResponse>);

impl Talk {
    async fn open(ours: &Ours) -> Self {
        let (ask, asked) = mpsc::channel(1000);
        Self(ask, ours.clients().await.watch.watch(ReceiverStream::new(asked)).await.unwrap().into_inner())
    }

    async fn ask(&self, request: RequestUnion) {
        within(self.0.send(WatchRequest { request_union: Some(request) })).await.unwrap();
    }

    async fn hear(&mut self) -> WatchResponse {
        within(self.1.message()).await.unwrap().unwrap()
    }

    async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.ask(RequestUnion::CreateRequest(request)).await;
        self.hear().await
    }

    async fn cancel(&self, watch_id: i64) {
        self.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })).await;
    }
}

#[tokio::test]
async fn a_watch_is_not_given_an_id_that_its_client_has_chosen_for_another() {
    let ours = Ours::start(|_| {}).await;
    let mut talk = Talk::open(&ours).await;
    for (watch_id, given) in [(1, 1), (0, 0), (0, 2)] {
        assert_eq!(talk.create(WatchCreateRequest { key: "k".into(), watch_id, ..WatchCreateRequest::default() }).await.watch_id, given);
    }
    ours.stop().await;
}

#[tokio::test]
async fn progress_does_not_wait_for_a_watch_that_has_been_cancelled() {
    let ours = Ours::start(|_| {}).await;
    let mut talk = Talk::open(&ours).await;
    let late = talk.create(WatchCreateRequest { key: "k".into(), start_revision: 100, ..WatchCreateRequest::default() }).await;
    talk.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    talk.cancel(late.watch_id).await;
    assert!(talk.hear().await.canceled);
    assert_eq!(talk.hear().await.watch_id, -1);
    ours.stop().await;
}

#[tokio::test]
async fn events_that_a_watch_leaves_out_do_not_put_off_its_progress() {
    let ours = Ours::start(|config| config.progress_interval = Duration::from_millis(100)).await;
    let mut talk = Talk::open(&ours).await;
    let filters = vec![FilterType::Noput.into()];
    let request = WatchCreateRequest { key: "k".into(), filters, progress_notify: true, ..WatchCreateRequest::default() };
    let watch_id = talk.create(request).await.watch_id;
    let writing = async {
        loop {
            ours.store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await.unwrap();
        }
    };
    tokio::select! {
        _ = writing => {}
        told = async { [talk.hear().await, talk.hear().await] } => assert!(told.iter().all(|told| told.watch_id == watch_id && told.events.is_empty())),
    }
    ours.stop().await;
}

#[tokio::test]
async fn a_watch_that_finds_no_room_is_refused_and_its_stream_goes_on() {
    let ours = Ours::start(|config| config.max_waiting_bytes = 250_000).await;
    let long = || WatchCreateRequest { key: vec![b'k'; 100_000].into(), ..WatchCreateRequest::default() };
    let (mut one, mut other) = (Talk::open(&ours).await, Talk::open(&ours).await);
    let first = one.create(long()).await;
    assert!(!first.canceled && !one.create(long()).await.canceled);
    let refused = other.create(long()).await;
    assert_eq!((refused.watch_id, refused.created, &*refused.cancel_reason), (-1, true, "etcdserver: too many requests"));
    assert!(!other.create(WatchCreateRequest { key: "k".into(), ..long() }).await.canceled, "a few short ones need no room");
    one.cancel(first.watch_id).await;
    assert!(one.hear().await.canceled);
    assert!(!other.create(long()).await.canceled);
    drop(one);
    within(async { while other.create(long()).await.canceled {} }).await;
    ours.stop().await;
}

/// Revision `r` is a put of key `r % KEYS`. Watches begin in the past, now and later, and are canceled and made again while progress is asked for.
#[tokio::test(flavor = "multi_thread")]
async fn each_of_many_watches_that_come_and_go_is_told_all_once_and_progress_is_true_of_all() {
    const KEYS: i64 = 7;
    const WATCHES: i64 = 200;
    let ours = Ours::start(|config| config.progress_interval = Duration::from_millis(5)).await;
    let mut talk = Talk::open(&ours).await;
    let writing = async {
        for revision in 2..i64::MAX {
            ours.store.put(PutRequest { key: (revision % KEYS).to_string().into(), ..PutRequest::default() }, None).await.unwrap();
        }
    };
    // Every third is of all keys.
    let sees = |watch_id: i64, revision: i64| watch_id % 3 == 0 || watch_id % KEYS == revision % KEYS;
    let request = |watch_id: i64, start_revision| {
        let (key, end) = if watch_id % 3 == 0 { ("0".to_owned(), "9") } else { ((watch_id % KEYS).to_string(), "") };
        let (key, range_end, progress_notify) = (key.into(), end.into(), watch_id % 2 == 0);
        RequestUnion::CreateRequest(WatchCreateRequest { watch_id, key, range_end, start_revision, progress_notify, ..Default::default() })
    };
    let listening = async {
        // Of each watch, the first revision that it has not been told of.
        let (mut asked, mut next) = (HashMap::new(), HashMap::new());
        let (mut unmade, mut rounds, mut newest) = ((1..=WATCHES).collect::<Vec<_>>(), 0, 0);
        talk.0.send(how_far()).await.unwrap();
        while rounds < 100 {
            for watch_id in unmade.drain(..) {
                let start = (ours.store.revision() + 3 - watch_id % 50).max(2);
                asked.insert(watch_id, start);
                talk.ask(request(watch_id, start)).await;
            }
            let told = talk.hear().await;
            let (watch_id, revision) = (told.watch_id, told.header.unwrap().revision);
            let has_all = |watch_id: i64, from: i64, upto: i64| !(from..=upto).any(|revision| sees(watch_id, revision));
            if told.canceled {
                next.remove(&watch_id).unwrap();
                unmade.push(watch_id);
            } else if told.created {
                next.insert(watch_id, asked[&watch_id]);
            } else if watch_id == -1 {
                assert!(revision >= newest, "progress of {revision} after an event of {newest}");
                assert!(next.iter().all(|(watch_id, from)| has_all(*watch_id, *from, revision)), "progress of {revision}: {next:?}");
                rounds += 1;
                talk.0.send(how_far()).await.unwrap();
                talk.cancel(rounds * 13 % WATCHES + 1).await;
            } else if told.events.is_empty() {
                assert!(watch_id % 2 == 0 && has_all(watch_id, next[&watch_id], revision), "{told:?}");
            }
            for revision in told.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision) {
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
