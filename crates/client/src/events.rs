//! Events for people to read: recorded without waiting, repeated ones counted in one object, chatty objects slowed.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::objects::Objects;

/// Events that are written at once. Those of one object have the same writer, and so keep their order.
const WRITERS: usize = 16;
/// Events that may wait for a writer; more are dropped, since an event is never worth a stalled controller.
const QUEUE_EVENTS: usize = 256;
/// Distinct events that a writer remembers for counting repetitions, and objects for their budgets; the older half is forgotten at the limit.
const REMEMBERED_EVENTS: usize = 4096 / WRITERS;
/// Events of one kind in a burst that one object, or one part of it, may cause: no chatter keeps the first warning from being told.
const BURST_EVENTS: f64 = 25.0;
/// Seconds until an object that has used up its burst may cause another event.
const REFILL_SECONDS: f64 = 300.0;
/// Repetitions after this many seconds start a new event object.
const AGGREGATION_SECONDS: u64 = 3600;
/// Longest message that the API accepts, in bytes.
const MESSAGE_BYTES: usize = 1024;

/// Whether an event tells of normal work or of trouble.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// Normal work.
    Normal,
    /// Trouble that somebody may have to look at.
    Warning,
}

impl EventKind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

#[derive(Clone, Debug)]
struct Draft {
    about: ObjectReference,
    kind: EventKind,
    reason: String,
    message: String,
    source: EventSource,
}

/// Events that have one budget.
#[derive(PartialEq, Eq, Hash)]
struct Topic {
    component: String,
    uid: String,
    name: String,
    field: String,
    kind: EventKind,
}

impl Draft {
    fn topic(&self) -> Topic {
        let (about, text) = (&self.about, |text: &Option<String>| text.clone().unwrap_or_default());
        Topic {
            component: text(&self.source.component),
            uid: text(&about.uid),
            name: text(&about.name),
            field: text(&about.field_path),
            kind: self.kind,
        }
    }
}

/// Events that are counted in one object.
#[derive(PartialEq, Eq, Hash)]
struct Sameness {
    topic: Topic,
    reason: String,
    message: String,
}

struct Known {
    namespace: String,
    name: String,
    count: i32,
    first: Instant,
    last: Instant,
}

/// Records events under one component's name. Clones share the queue; [`Recorder::named`] changes the name.
#[derive(Clone)]
pub struct Recorder {
    writers: Arc<[mpsc::Sender<Draft>; WRITERS]>,
    source: EventSource,
}

impl Recorder {
    /// A recorder for `component` on `host` (empty where that means nothing), and the work that writes its events until
    /// `shutdown`; whoever calls must own and run that work.
    pub fn new(
        client: kube::Client,
        component: &str,
        host: &str,
        shutdown: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let source = EventSource { component: Some(component.to_owned()), host: Some(host.to_owned()).filter(|host| !host.is_empty()) };
        let mut work = Vec::new();
        let writers = std::array::from_fn(|_| {
            let (sender, receiver) = mpsc::channel(QUEUE_EVENTS);
            let writer = Writer { objects: Objects::new(client.clone(), component), known: HashMap::new(), budgets: HashMap::new() };
            work.push(writer.run(receiver, shutdown.clone()));
            sender
        });
        (Self { writers: Arc::new(writers), source }, FuturesUnordered::from_iter(work).collect())
    }

    /// A recorder whose events go nowhere, for tests of what uses one.
    pub fn silent() -> Self {
        Self { writers: Arc::new(std::array::from_fn(|_| mpsc::channel(1).0)), source: EventSource::default() }
    }

    /// The same recorder under another component's name.
    #[must_use]
    pub fn named(&self, component: &str) -> Self {
        let source = EventSource { component: Some(component.to_owned()), host: self.source.host.clone() };
        Self { writers: self.writers.clone(), source }
    }

    /// Records an event about `object`.
    pub fn event<K: Resource<DynamicType = ()>>(&self, object: &K, kind: EventKind, reason: &str, message: impl Into<String>) {
        self.event_about(object.object_ref(&()), kind, reason, message);
    }

    /// Records an event about the object that `about` points to, or about a part of it (`field_path`).
    pub fn event_about(&self, about: ObjectReference, kind: EventKind, reason: &str, message: impl Into<String>) {
        let mut message = message.into();
        if message.len() > MESSAGE_BYTES {
            message.truncate(tricorn_meta::field::beginning(&message, MESSAGE_BYTES - 3).len());
            message.push_str("...");
        }
        let writer = BuildHasherDefault::<DefaultHasher>::default().hash_one(&about.name) % WRITERS as u64;
        let draft = Draft { about, kind, reason: reason.to_owned(), message, source: self.source.clone() };
        if self.writers[usize::try_from(writer).unwrap_or(0)].try_send(draft).is_err() {
            debug!(reason, "event dropped: too many are waiting");
        }
    }
}

struct Writer {
    objects: Objects,
    known: HashMap<Sameness, Known>,
    budgets: HashMap<Topic, (f64, Instant)>,
}

impl Writer {
    async fn run(mut self, mut receiver: mpsc::Receiver<Draft>, shutdown: CancellationToken) {
        loop {
            let draft = tokio::select! {
                () = shutdown.cancelled() => return,
                draft = receiver.recv() => draft,
            };
            let Some(draft) = draft else { return };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.write(draft) => {}
            }
        }
    }

    /// Takes one event from the budget of its topic; false if that is used up.
    fn may_speak(&mut self, draft: &Draft, now: Instant) -> bool {
        make_room(&mut self.budgets, |(_, last)| *last);
        let (tokens, last) = self.budgets.entry(draft.topic()).or_insert((BURST_EVENTS, now));
        *tokens = (*tokens + now.duration_since(*last).as_secs_f64() / REFILL_SECONDS).min(BURST_EVENTS);
        *last = now;
        if *tokens < 1.0 {
            return false;
        }
        *tokens -= 1.0;
        true
    }

    async fn write(&mut self, draft: Draft) {
        let now = Instant::now();
        let may_speak = self.may_speak(&draft, now);
        make_room(&mut self.known, |known| known.last);
        let sameness = Sameness { topic: draft.topic(), reason: draft.reason.clone(), message: draft.message.clone() };
        let recent = |known: &&mut Known| now.duration_since(known.first) < Duration::from_secs(AGGREGATION_SECONDS);
        let mut known = self.known.get_mut(&sameness).filter(recent);
        // What is not told is counted all the same, and shows the next time.
        if let Some(known) = &mut known {
            (known.count, known.last) = (known.count.saturating_add(1), now);
        }
        if !may_speak {
            return;
        }
        if let Some(known) = known {
            let patch = json!({"count": known.count, "lastTimestamp": Time(Timestamp::now())});
            match self.objects.merge::<Event>(Some(&known.namespace), &known.name, patch).await {
                Ok(_) => return,
                Err(error) if error.is_not_found() => {}
                Err(error) => {
                    debug!(%error, "event not counted");
                    return;
                }
            }
        }
        let event = new_event(&draft, Timestamp::now());
        match self.objects.create(&event).await {
            Ok(created) => {
                let namespace = created.metadata.namespace.unwrap_or_default();
                let name = created.metadata.name.unwrap_or_default();
                self.known.insert(sameness, Known { namespace, name, count: 1, first: now, last: now });
            }
            Err(error) => debug!(%error, "event not written"),
        }
    }
}

/// Forgets the half of what is remembered that was `last` used longest ago, once it is as much as may be.
fn make_room<K, V>(remembered: &mut HashMap<K, V>, last: impl Fn(&V) -> Instant) {
    if remembered.len() >= REMEMBERED_EVENTS {
        let mut times: Vec<_> = remembered.values().map(&last).collect();
        let middle = *times.select_nth_unstable(remembered.len() / 2).1;
        remembered.retain(|_, one| last(one) > middle);
    }
}

fn new_event(draft: &Draft, now: Timestamp) -> Event {
    let involved = draft.about.name.clone().unwrap_or_default();
    let namespace = draft.about.namespace.clone().filter(|ns| !ns.is_empty()).unwrap_or_else(|| "default".to_owned());
    let mut event = Event {
        involved_object: draft.about.clone(),
        reason: Some(draft.reason.clone()),
        message: Some(draft.message.clone()),
        type_: Some(draft.kind.as_str().to_owned()),
        source: Some(draft.source.clone()),
        reporting_component: draft.source.component.clone(),
        reporting_instance: Some(draft.source.host.clone().unwrap_or_default()),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        count: Some(1),
        ..Event::default()
    };
    event.metadata.name = Some(format!("{involved}.{:x}", now.as_nanosecond()));
    event.metadata.namespace = Some(namespace);
    event
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    fn about(node: &str) -> Draft {
        Draft {
            about: ObjectReference { name: Some(node.into()), kind: Some("Node".into()), ..Default::default() },
            kind: EventKind::Normal,
            reason: "NodeReady".into(),
            message: "Node w1 status is now: NodeReady".into(),
            source: EventSource { component: Some("kubelet".into()), host: Some("w1".into()) },
        }
    }

    #[tokio::test]
    async fn a_chatty_object_stays_silent_however_many_others_come_and_go() {
        let nobody = tower::service_fn(|_| std::future::pending::<Result<http::Response<kube::client::Body>, std::io::Error>>());
        let objects = Objects::new(kube::Client::new(nobody, "default"), "test");
        let (mut writer, begun, mut said) = (Writer { objects, known: HashMap::new(), budgets: HashMap::new() }, Instant::now(), 0.0);
        for turn in 0..2000 {
            let now = begun + Duration::from_millis(turn);
            assert!(writer.may_speak(&about(&turn.to_string()), now));
            said += f64::from(writer.may_speak(&about("chatty"), now));
            assert!(writer.budgets.len() <= REMEMBERED_EVENTS);
        }
        assert_eq!(said, BURST_EVENTS);
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_kept_back_is_counted_and_keeps_no_other_topic_from_being_told() {
        let (heard, mut bodies) = mpsc::unbounded_channel();
        let server = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let heard = heard.clone();
            async move {
                let body: serde_json::Value = serde_json::from_slice(&request.into_body().collect_bytes().await.unwrap()).unwrap();
                heard.send(body["count"].as_u64().unwrap()).unwrap();
                let stored = json!({"metadata": {"name": "e", "namespace": "default"}, "involvedObject": {}}).to_string();
                Ok::<_, std::io::Error>(http::Response::new(kube::client::Body::from(stored.into_bytes())))
            }
        });
        let objects = Objects::new(kube::Client::new(server, "default"), "test");
        let mut writer = Writer { objects, known: HashMap::new(), budgets: HashMap::new() };
        let mut counts = || Vec::from_iter(std::iter::from_fn(|| bodies.try_recv().ok()));
        for _ in 0..40 {
            writer.write(about("w1")).await;
        }
        assert_eq!(counts(), Vec::from_iter(1..=25));
        let part = ObjectReference { field_path: Some("spec".into()), ..about("w1").about };
        writer.write(Draft { kind: EventKind::Warning, ..about("w1") }).await;
        writer.write(Draft { about: part, ..about("w1") }).await;
        tokio::time::advance(Duration::from_secs_f64(REFILL_SECONDS)).await;
        writer.write(about("w1")).await;
        assert_eq!(counts(), [1, 1, 41]);
    }

    #[test]
    fn an_event_of_a_cluster_scoped_object_goes_to_default() {
        let event = new_event(&about("w1"), Timestamp::from_second(1).unwrap());
        assert_eq!(event.metadata.namespace.as_deref(), Some("default"));
        assert_eq!(event.metadata.name.as_deref(), Some("w1.3b9aca00"));
        assert_eq!(event.type_.as_deref(), Some("Normal"));
    }
}
