//! Changes as watchers get them: shared by all who see the same, and brought into their wire form once for all of them.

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
pub struct Events(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    events: Box<[Event]>,
    bytes: usize,
    encoded: OnceLock<Bytes>,
    bare: OnceLock<Events>,
    /// The same with all that the keys were before, while somebody has it.
    whole: Mutex<Weak<Shared>>,
}

/// Whether it is not said what the key was before, though it was there.
fn lacks_previous(event: &Event) -> bool {
    let was_there = |kv: &KeyValue| event.r#type() == EventType::Delete || kv.create_revision < kv.mod_revision;
    event.prev_kv.is_none() && event.kv.as_ref().is_some_and(was_there)
}

impl Events {
    /// Bytes of all keys and values, those before the change too.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.bytes
    }

    /// About the bytes that they take in memory, unencoded.
    pub(crate) fn weight(&self) -> usize {
        self.0.bytes + size_of_val::<[Event]>(self)
    }

    /// The field `events` of an encoded [`WatchResponse`] that holds these: fields of a message may follow each other as they are.
    #[must_use]
    pub fn encoded(&self) -> &Bytes {
        let encode = || WatchResponse { events: self.to_vec(), ..WatchResponse::default() }.encode_to_vec().into();
        self.0.encoded.get_or_init(encode)
    }

    /// The same without what the keys were before.
    pub(crate) fn without_previous(self) -> Self {
        if self.iter().all(|event| event.prev_kv.is_none()) {
            return self;
        }
        let bare = || self.iter().map(|event| Event { prev_kv: None, ..event.clone() }).collect();
        self.0.bare.get_or_init(bare).clone()
    }

    /// Whether it is left out of some what the keys were before, as it is where very much has changed at once, or nobody had asked for a large value.
    pub(crate) fn lack_previous(&self) -> bool {
        self.iter().any(lacks_previous)
    }

    /// The same with what was left out. It is read once for all who ask while one of them has it, and not kept for longer: it is large, and who does
    /// not listen has these events in its queue for as long as it likes.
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
        Self(Arc::new(Shared { events: events.into(), bytes, encoded: OnceLock::new(), bare: OnceLock::new(), whole: Mutex::default() }))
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
    fn pieces_of_the_wire_form_make_a_whole_answer() {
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
        assert_eq!(*first.without_previous(), [event("a", false), event("b", false)]);
        assert!(Arc::ptr_eq(&second.clone().without_previous().0, &second.0), "nothing to leave out, nothing to copy");
    }

    #[tokio::test]
    async fn what_was_left_out_is_read_once_for_all_and_let_go_with_the_last_of_them() {
        let (bare, reads) = (Events::from(vec![Event::default()]), AtomicUsize::new(0));
        let read = async || {
            reads.fetch_add(1, Ordering::Relaxed);
            Ok::<_, crate::Error>(Events::from(vec![Event { prev_kv: Some(KeyValue::default()), ..Event::default() }]))
        };
        let (one, other) = (bare.whole(read()).await.unwrap(), bare.whole(read()).await.unwrap());
        assert!(one[0].prev_kv.is_some() && Arc::ptr_eq(&one.0, &other.0));
        assert_eq!(reads.load(Ordering::Relaxed), 1);
        drop((one, other));
        assert!(bare.0.whole.lock().await.upgrade().is_none(), "it is kept for nobody");
        assert!(bare.whole(read()).await.unwrap()[0].prev_kv.is_some());
    }
}
