//! Watch events, shared between all watchers that see the same ones and encoded only once.

use crate::error::Result;
use bytes::Bytes;
use prost::Message;
use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::Mutex;
use tricorn_proto::etcdserverpb::WatchResponse;
use tricorn_proto::mvccpb::event::EventType;
use tricorn_proto::mvccpb::{Event, KeyValue};

/// Events of one revision, in order. Clones share them.
#[derive(Debug, Clone)]
pub struct Events(Arc<EventsInner>);

#[derive(Debug)]
struct EventsInner {
    events: Box<[Event]>,
    bytes: usize,
    encoded: OnceLock<Bytes>,
    stripped: OnceLock<Events>,
    /// The same events with all previous values, while some watcher holds them.
    whole: Mutex<Weak<EventsInner>>,
}

/// Whether the key existed before but the event has no previous value.
fn lacks_prev_kv(event: &Event) -> bool {
    let was_there = |kv: &KeyValue| event.r#type() == EventType::Delete || kv.create_revision < kv.mod_revision;
    event.prev_kv.is_none() && event.kv.as_ref().is_some_and(was_there)
}

impl Events {
    /// Bytes of all keys and values, including previous ones.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.bytes
    }

    /// Their approximate size in memory, without the encoded form.
    pub(crate) fn weight(&self) -> usize {
        self.0.bytes + size_of_val::<[Event]>(self)
    }

    /// These events encoded as the `events` field of a [`WatchResponse`]. Encoded fields can simply be concatenated.
    #[must_use]
    pub fn encoded(&self) -> &Bytes {
        let encode = || WatchResponse { events: self.to_vec(), ..WatchResponse::default() }.encode_to_vec().into();
        self.0.encoded.get_or_init(encode)
    }

    /// The same events without previous values.
    pub(crate) fn without_prev_kv(self) -> Self {
        if self.iter().all(|event| event.prev_kv.is_none()) {
            return self;
        }
        let stripped = || self.iter().map(|event| Event { prev_kv: None, ..event.clone() }).collect();
        self.0.stripped.get_or_init(stripped).clone()
    }

    /// Whether some previous values are missing, because very many keys changed at once or no watcher had asked for a large value.
    pub(crate) fn lack_prev_kv(&self) -> bool {
        self.iter().any(lacks_prev_kv)
    }

    /// The same events with their previous values. Concurrent callers share one read. The result is only weakly cached: it is large, and a
    /// stalled watcher may keep these events queued indefinitely.
    pub(crate) async fn whole(&self, read: impl Future<Output = Result<Self>>) -> Result<Self> {
        let mut known = self.0.whole.lock().await;
        if let Some(whole) = known.upgrade() {
            return Ok(Self(whole));
        }
        let whole = read.await?;
        *known = Arc::downgrade(&whole.0);
        Ok(whole)
    }
}

impl Deref for Events {
    type Target = [Event];

    fn deref(&self) -> &[Event] {
        &self.0.events
    }
}

impl PartialEq for Events {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl From<Vec<Event>> for Events {
    fn from(events: Vec<Event>) -> Self {
        let kvs = events.iter().flat_map(|event| [&event.kv, &event.prev_kv]).flatten();
        let bytes = kvs.map(|kv| kv.key.len() + kv.value.len()).sum();
        Self(Arc::new(EventsInner {
            events: events.into(),
            bytes,
            encoded: OnceLock::new(),
            stripped: OnceLock::new(),
            whole: Mutex::default(),
        }))
    }
}

impl FromIterator<Event> for Events {
    fn from_iter<T: IntoIterator<Item = Event>>(events: T) -> Self {
        events.into_iter().collect::<Vec<_>>().into()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn encoded_parts_concatenate_to_a_valid_response() {
        let event = |key: &'static str, previous: bool| Event {
            kv: Some(KeyValue { key: key.into(), value: "v".into(), ..KeyValue::default() }),
            prev_kv: previous.then(KeyValue::default),
            ..Event::default()
        };
        let (first, second) = (Events::from(vec![event("a", true), event("b", false)]), Events::from(vec![event("c", false)]));
        let mut bytes = WatchResponse { watch_id: 7, ..WatchResponse::default() }.encode_to_vec();
        bytes.extend_from_slice(first.encoded());
        bytes.extend_from_slice(second.encoded());
        let whole = WatchResponse::decode(&bytes[..]).unwrap();
        assert_eq!((whole.watch_id, whole.events), (7, vec![event("a", true), event("b", false), event("c", false)]));
        assert_eq!(*first.without_prev_kv(), [event("a", false), event("b", false)]);
        assert!(Arc::ptr_eq(&second.clone().without_prev_kv().0, &second.0), "nothing to leave out, nothing to copy");
    }

    #[tokio::test]
    async fn previous_values_are_read_once_and_freed_with_the_last_holder() {
        let (stripped, reads) = (Events::from(vec![Event::default()]), AtomicUsize::new(0));
        let read = async || {
            reads.fetch_add(1, Ordering::Relaxed);
            Ok::<_, crate::Error>(Events::from(vec![Event { prev_kv: Some(KeyValue::default()), ..Event::default() }]))
        };
        let (one, other) = (stripped.whole(read()).await.unwrap(), stripped.whole(read()).await.unwrap());
        assert!(one[0].prev_kv.is_some() && Arc::ptr_eq(&one.0, &other.0));
        assert_eq!(reads.load(Ordering::Relaxed), 1);
        drop((one, other));
        assert!(stripped.0.whole.lock().await.upgrade().is_none(), "it is not cached without a holder");
        assert!(stripped.whole(read()).await.unwrap()[0].prev_kv.is_some());
    }
}
