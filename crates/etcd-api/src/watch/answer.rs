//! The answers of a watch stream. Their events were encoded once for all who watch them.

use bytes::Bytes;
use prost::Message;
use tricorn_proto::etcdserverpb::WatchResponse;
use tricorn_store::Events;

use crate::streams::Said;

/// One answer: what is the watch's own, and events that others get too.
pub(crate) struct Answer {
    pub own: WatchResponse,
    pub events: Vec<Events>,
    /// It is to go in pieces of so many bytes.
    pub fragment: Option<usize>,
}

impl From<WatchResponse> for Answer {
    fn from(own: WatchResponse) -> Self {
        Self { own, events: Vec::new(), fragment: None }
    }
}

impl Answer {
    /// Its bytes on the wire.
    pub fn encoded_len(&self) -> usize {
        self.own.encoded_len() + self.events.iter().map(|events| events.encoded().len()).sum::<usize>()
    }

    /// Whether it takes so many bytes on the wire, or more. One that certainly does is not encoded to find out: it would take its bytes once more.
    pub fn reaches(&self, limit: usize) -> bool {
        self.events.iter().map(Events::bytes).sum::<usize>() >= limit || self.encoded_len() >= limit
    }

    /// The answer as one message.
    pub fn into_whole(mut self) -> WatchResponse {
        for events in self.events {
            self.own.events.extend_from_slice(&events);
        }
        self.own
    }
}

impl Said for Answer {
    fn head(&self) -> &impl Message {
        &self.own
    }

    fn part(&self, number: usize) -> Option<&Bytes> {
        self.events.get(number).map(Events::encoded)
    }
}

/// Cuts an answer so that each piece stays below `limit` where single events allow; all but the last say that more follows. A piece is made when
/// the one before it has gone.
pub(crate) fn pieces(mut response: WatchResponse, limit: usize) -> impl Iterator<Item = WatchResponse> {
    let mut events = std::mem::take(&mut response.events).into_iter().peekable();
    let empty = response.encoded_len();
    std::iter::from_fn(move || {
        events.peek()?;
        let (mut piece, mut bytes) = (response.clone(), empty);
        while let Some(event) = events.next_if(|event| piece.events.is_empty() || bytes + event.encoded_len() + 8 <= limit) {
            bytes += event.encoded_len() + 8;
            piece.events.push(event);
        }
        piece.fragment = events.peek().is_some();
        Some(piece)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tricorn_proto::mvccpb::{Event, KeyValue};

    #[test]
    fn pieces_keep_every_event_in_order_and_mark_all_but_the_last() {
        let event = |n: i64| Event {
            kv: Some(KeyValue { key: format!("k{n}").into(), value: vec![0; 100].into(), mod_revision: n, ..KeyValue::default() }),
            ..Event::default()
        };
        let whole = WatchResponse { watch_id: 3, events: (0..50).map(event).collect(), ..WatchResponse::default() };
        let cut: Vec<_> = pieces(whole.clone(), 1000).collect();
        assert!(cut.len() > 5);
        assert!(cut.iter().all(|piece| piece.encoded_len() <= 1000 && piece.watch_id == 3));
        assert!(cut.iter().rev().skip(1).all(|piece| piece.fragment) && !cut[cut.len() - 1].fragment);
        assert_eq!(cut.into_iter().flat_map(|piece| piece.events).collect::<Vec<_>>(), whole.events);
        let answer =
            Answer { events: vec![whole.events.clone().into()], ..WatchResponse { watch_id: 3, ..WatchResponse::default() }.into() };
        for (limit, cut) in [(1000, true), (whole.encoded_len(), true), (whole.encoded_len() + 1, false)] {
            assert_eq!(answer.reaches(limit), cut, "{limit}");
        }
        assert_eq!(pieces(whole, 1).count(), 50, "an event larger than the limit still goes out");
    }
}
