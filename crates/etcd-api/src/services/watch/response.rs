//! The responses of a watch stream. Their events are encoded once and shared by all watchers.

use bytes::Bytes;
use prost::Message;
use tricorn_proto::etcdserverpb::WatchResponse;
use tricorn_store::Events;

use crate::transport::streaming::StreamMessage;

/// One response: the fields specific to the watch, and the shared events.
pub(crate) struct SharedResponse {
    pub head: WatchResponse,
    pub events: Vec<Events>,
    /// The fragment size, if the client accepts fragments.
    pub fragment: Option<usize>,
}

impl From<WatchResponse> for SharedResponse {
    fn from(head: WatchResponse) -> Self {
        Self { head, events: Vec::new(), fragment: None }
    }
}

impl SharedResponse {
    /// The size on the wire.
    pub fn encoded_len(&self) -> usize {
        self.head.encoded_len() + self.events.iter().map(|events| events.encoded().len()).sum::<usize>()
    }

    /// Whether the encoded size is at least `limit`. An obviously large response is not encoded to find out, which would double its memory.
    pub fn reaches(&self, limit: usize) -> bool {
        self.events.iter().map(Events::bytes).sum::<usize>() >= limit || self.encoded_len() >= limit
    }

    /// Converts to a plain message.
    pub fn into_message(mut self) -> WatchResponse {
        for events in self.events {
            self.head.events.extend_from_slice(&events);
        }
        self.head
    }
}

impl StreamMessage for SharedResponse {
    fn head(&self) -> &impl Message {
        &self.head
    }

    fn part(&self, number: usize) -> Option<&Bytes> {
        self.events.get(number).map(Events::encoded)
    }
}

/// Splits a response into fragments below `limit`; a single larger event still gets a fragment. All but the last have `fragment` set.
/// Fragments are built lazily.
pub(crate) fn fragments(mut response: WatchResponse, limit: usize) -> impl Iterator<Item = WatchResponse> {
    let mut events = std::mem::take(&mut response.events).into_iter().peekable();
    let empty = response.encoded_len();
    std::iter::from_fn(move || {
        events.peek()?;
        let (mut fragment, mut bytes) = (response.clone(), empty);
        while let Some(event) = events.next_if(|event| fragment.events.is_empty() || bytes + event.encoded_len() + 8 <= limit) {
            bytes += event.encoded_len() + 8;
            fragment.events.push(event);
        }
        fragment.fragment = events.peek().is_some();
        Some(fragment)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tricorn_proto::mvccpb::{Event, KeyValue};

    #[test]
    fn fragments_keep_every_event_in_order_and_all_but_the_last_are_marked() {
        let event = |n: i64| Event {
            kv: Some(KeyValue { key: format!("k{n}").into(), value: vec![0; 100].into(), mod_revision: n, ..KeyValue::default() }),
            ..Event::default()
        };
        let whole = WatchResponse { watch_id: 3, events: (0..50).map(event).collect(), ..WatchResponse::default() };
        let cut: Vec<_> = fragments(whole.clone(), 1000).collect();
        assert!(cut.len() > 5);
        assert!(cut.iter().all(|fragment| fragment.encoded_len() <= 1000 && fragment.watch_id == 3));
        assert!(cut.iter().rev().skip(1).all(|fragment| fragment.fragment) && !cut[cut.len() - 1].fragment);
        assert_eq!(cut.into_iter().flat_map(|fragment| fragment.events).collect::<Vec<_>>(), whole.events);
        let response = SharedResponse {
            events: vec![whole.events.clone().into()],
            ..WatchResponse { watch_id: 3, ..WatchResponse::default() }.into()
        };
        for (limit, cut) in [(1000, true), (whole.encoded_len(), true), (whole.encoded_len() + 1, false)] {
            assert_eq!(response.reaches(limit), cut, "{limit}");
        }
        assert_eq!(fragments(whole, 1).count(), 50, "an event larger than the limit still goes out");
    }
}
