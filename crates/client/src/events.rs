//! The event recorder. Recording never blocks, repeats of an event increment its count, and each object is rate-limited.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::Request;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::objects::send;

/// Concurrent event writers. The events of one object go to the same writer, which keeps their order.
const WRITERS: usize = 16;
/// Events that may wait for a writer; more are dropped, since an event is never worth a stalled controller.
const QUEUE_EVENTS: usize = 256;
/// Entries in each of a writer's two caches. At this limit the older half is evicted.
const MAX_CACHE_ENTRIES: usize = 16_384 / WRITERS;
/// Size of the token bucket of one object. Normal events and warnings have separate buckets, so that noise cannot hide a warning.
const BURST_EVENTS: f64 = 25.0;
/// Seconds in which a bucket gains one token.
const REFILL_SECONDS: f64 = 300.0;
/// Repetitions after this many seconds start a new event object.
const AGGREGATION_SECONDS: u64 = 3600;
/// Longest message that the API accepts, in bytes.
const MAX_MESSAGE_BYTES: usize = 1024;

/// The `type` of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// Normal operation.
    Normal,
    /// A problem that may need attention.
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
struct PendingEvent {
    about: ObjectReference,
    kind: EventKind,
    reason: String,
    message: String,
    source: EventSource,
    /// How many times it happened.
    occurrences: i32,
}

/// The caches hold hashes instead of strings, so that their entries are small.
fn hash(value: impl Hash) -> u64 {
    static STATE: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    STATE.hash_one(value)
}

impl PendingEvent {
    /// Events with the same key share a token bucket.
    fn rate_limit_key(&self) -> u64 {
        hash((&self.source.component, &self.about.uid, &self.about.namespace, &self.about.name, &self.about.field_path, self.kind))
    }

    /// Events with the same key are counted in one Event object.
    fn aggregation_key(&self) -> u64 {
        hash((self.rate_limit_key(), &self.reason, &self.message))
    }

    fn namespace(&self) -> &str {
        self.about.namespace.as_deref().filter(|namespace| !namespace.is_empty()).unwrap_or("default")
    }

    /// The name of the Event object that was created at this time.
    fn name(&self, created: Timestamp) -> String {
        format!("{}.{:x}", self.about.name.as_deref().unwrap_or_default(), created.as_nanosecond())
    }
}

struct RecordedEvent {
    created: Timestamp,
    count: i32,
    first: Instant,
    last: Instant,
}

/// Records events under one component's name. Clones share the queue; [`Recorder::named`] changes the name.
#[derive(Clone)]
pub struct Recorder {
    writers: Arc<[mpsc::Sender<PendingEvent>; WRITERS]>,
    source: EventSource,
}

impl Recorder {
    /// Returns a recorder for `component` on `host` (which may be empty), and the future that writes its events until `shutdown`.
    /// The caller must run that future.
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
            let writer = Writer::new(client.clone(), component);
            work.push(writer.run(receiver, shutdown.clone()));
            sender
        });
        (Self { writers: Arc::new(writers), source }, FuturesUnordered::from_iter(work).collect())
    }

    /// A recorder that discards its events, for tests.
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
        self.repeated_event(about, kind, reason, message, 1);
    }

    /// Records several occurrences of an event with one write, for a caller that coalesces repeats itself.
    pub fn repeated_event(&self, about: ObjectReference, kind: EventKind, reason: &str, message: impl Into<String>, occurrences: u32) {
        let occurrences = i32::try_from(occurrences).unwrap_or(i32::MAX);
        let mut message = message.into();
        if message.len() > MAX_MESSAGE_BYTES {
            message.truncate(tricorn_meta::field::truncate_to_bytes(&message, MAX_MESSAGE_BYTES - 3).len());
            message.push_str("...");
        }
        let writer = hash(&about.name) % WRITERS as u64;
        let pending = PendingEvent { about, kind, reason: reason.to_owned(), message, source: self.source.clone(), occurrences };
        if self.writers[usize::try_from(writer).unwrap_or(0)].try_send(pending).is_err() {
            debug!(reason, "dropped an event: the queue is full");
        }
    }
}

struct Writer {
    client: kube::Client,
    field_manager: Option<String>,
    recorded: HashMap<u64, RecordedEvent>,
    buckets: HashMap<u64, (f64, Instant)>,
}

impl Writer {
    fn new(client: kube::Client, component: &str) -> Self {
        Self { client, field_manager: Some(component.to_owned()), recorded: HashMap::new(), buckets: HashMap::new() }
    }

    async fn run(mut self, mut receiver: mpsc::Receiver<PendingEvent>, shutdown: CancellationToken) {
        loop {
            let pending = tokio::select! {
                () = shutdown.cancelled() => return,
                pending = receiver.recv() => pending,
            };
            let Some(pending) = pending else { return };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.write(pending) => {}
            }
        }
    }

    /// Takes a token from the event's bucket. Returns false if the bucket is empty.
    fn take_token(&mut self, pending: &PendingEvent, now: Instant) -> bool {
        evict_if_full(&mut self.buckets, |(_, last)| *last);
        let (tokens, last) = self.buckets.entry(pending.rate_limit_key()).or_insert((BURST_EVENTS, now));
        *tokens = (*tokens + now.duration_since(*last).as_secs_f64() / REFILL_SECONDS).min(BURST_EVENTS);
        *last = now;
        if *tokens < 1.0 {
            return false;
        }
        *tokens -= 1.0;
        true
    }

    async fn write(&mut self, pending: PendingEvent) {
        let now = Instant::now();
        let is_allowed = self.take_token(&pending, now);
        evict_if_full(&mut self.recorded, |recorded| recorded.last);
        let aggregation_key = pending.aggregation_key();
        let recent = |recorded: &&mut RecordedEvent| now.duration_since(recorded.first) < Duration::from_secs(AGGREGATION_SECONDS);
        let mut recorded = self.recorded.get_mut(&aggregation_key).filter(recent);
        // A suppressed event is counted too, and shows in the next update.
        if let Some(recorded) = &mut recorded {
            (recorded.count, recorded.last) = (recorded.count.saturating_add(pending.occurrences), now);
        }
        if !is_allowed {
            return;
        }
        let events = Request::new(Event::url_path(&(), Some(pending.namespace())));
        if let Some(recorded) = recorded {
            let patch = Patch::Merge(json!({"count": recorded.count, "lastTimestamp": Time(Timestamp::now())}));
            let params = PatchParams { field_manager: self.field_manager.clone(), ..PatchParams::default() };
            match send(&self.client, events.patch(&pending.name(recorded.created), &params, &patch)).await {
                Ok(_) => return,
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => {
                    debug!(%error, "failed to update an event");
                    return;
                }
            }
        }
        let (created, params) = (Timestamp::now(), PostParams { dry_run: false, field_manager: self.field_manager.clone() });
        let body = serde_json::to_vec(&new_event(&pending, created)).map_err(kube::core::request::Error::SerializeBody);
        match send(&self.client, body.and_then(|body| events.create(&params, body))).await {
            Ok(_) => {
                self.recorded.insert(aggregation_key, RecordedEvent { created, count: pending.occurrences, first: now, last: now });
            }
            // Not a warning: events are best effort, and a terminating namespace refuses all of them.
            Err(error) => debug!(%error, "failed to create an event"),
        }
    }
}

/// Evicts the least recently used half of a full cache. `last` returns when an entry was last used.
fn evict_if_full<K, V>(cache: &mut HashMap<K, V>, last: impl Fn(&V) -> Instant) {
    if cache.len() >= MAX_CACHE_ENTRIES {
        let mut times: Vec<_> = cache.values().map(&last).collect();
        let middle = *times.select_nth_unstable(cache.len() / 2).1;
        cache.retain(|_, one| last(one) > middle);
    }
}

fn new_event(pending: &PendingEvent, now: Timestamp) -> Event {
    let mut event = Event {
        involved_object: pending.about.clone(),
        reason: Some(pending.reason.clone()),
        message: Some(pending.message.clone()),
        type_: Some(pending.kind.as_str().to_owned()),
        source: Some(pending.source.clone()),
        reporting_component: pending.source.component.clone(),
        reporting_instance: Some(pending.source.host.clone().unwrap_or_default()),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        count: Some(pending.occurrences),
        ..Event::default()
    };
    event.metadata.name = Some(pending.name(now));
    event.metadata.namespace = Some(pending.namespace().to_owned());
    event
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    fn about(node: &str) -> PendingEvent {
        PendingEvent {
            about: ObjectReference { name: Some(node.into()), kind: Some("Node".into()), ..Default::default() },
            kind: EventKind::Normal,
            reason: "NodeReady".into(),
            message: "Node w1 status is now: NodeReady".into(),
            source: EventSource { component: Some("kubelet".into()), host: Some("w1".into()) },
            occurrences: 1,
        }
    }

    #[tokio::test]
    async fn a_noisy_object_stays_rate_limited_across_cache_evictions() {
        let unresponsive = tower::service_fn(|_| std::future::pending::<Result<http::Response<kube::client::Body>, std::io::Error>>());
        let (mut writer, start, mut allowed) = (Writer::new(kube::Client::new(unresponsive, "default"), "test"), Instant::now(), 0.0);
        for step in 0..8000 {
            let now = start + Duration::from_millis(step);
            assert!(writer.take_token(&about(&step.to_string()), now));
            allowed += f64::from(writer.take_token(&about("chatty"), now));
            assert!(writer.buckets.len() <= MAX_CACHE_ENTRIES);
        }
        assert_eq!(allowed, BURST_EVENTS);
    }

    #[tokio::test(start_paused = true)]
    async fn suppressed_events_are_counted_and_do_not_limit_other_keys() {
        let (counts_sender, mut bodies) = mpsc::unbounded_channel();
        let server = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let counts_sender = counts_sender.clone();
            async move {
                let body: serde_json::Value = serde_json::from_slice(&request.into_body().collect_bytes().await.unwrap()).unwrap();
                counts_sender.send(body["count"].as_u64().unwrap()).unwrap();
                let stored = json!({"metadata": {"name": "e", "namespace": "default"}, "involvedObject": {}}).to_string();
                Ok::<_, std::io::Error>(http::Response::new(kube::client::Body::from(stored.into_bytes())))
            }
        });
        let mut writer = Writer::new(kube::Client::new(server, "default"), "test");
        let mut counts = || Vec::from_iter(std::iter::from_fn(|| bodies.try_recv().ok()));
        for _ in 0..40 {
            writer.write(about("w1")).await;
        }
        assert_eq!(counts(), Vec::from_iter(1..=25));
        let part = ObjectReference { field_path: Some("spec".into()), ..about("w1").about };
        writer.write(PendingEvent { kind: EventKind::Warning, ..about("w1") }).await;
        writer.write(PendingEvent { about: part, ..about("w1") }).await;
        tokio::time::advance(Duration::from_secs_f64(REFILL_SECONDS)).await;
        writer.write(about("w1")).await;
        assert_eq!(counts(), [1, 1, 41]);
        for occurrences in [1, 6] {
            writer.write(PendingEvent { occurrences, ..about("w2") }).await;
        }
        assert_eq!(counts(), [1, 7]);
    }

    #[test]
    fn an_event_of_a_cluster_scoped_object_goes_to_default() {
        let event = new_event(&about("w1"), Timestamp::from_second(1).unwrap());
        assert_eq!(event.metadata.namespace.as_deref(), Some("default"));
        assert_eq!(event.metadata.name.as_deref(), Some("w1.3b9aca00"));
        assert_eq!(event.type_.as_deref(), Some("Normal"));
    }
}
