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
