//! The stream behind `Election.Observe`: reports each leader of an election and each value that it proclaims.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tonic::{Response, Status};
use tricorn_proto::etcdserverpb::ResponseHeader;
use tricorn_proto::mvccpb::KeyValue;
use tricorn_proto::mvccpb::event::EventType;
use tricorn_proto::v3electionpb::LeaderResponse;
use tricorn_store::{WatchMessage, WatchOptions, Watcher};

use super::concurrency::{end_of, oldest};
use super::internal_client::InternalClient;
use crate::budget::Reservation;
use crate::budget::ResponseGuard;

/// Follows one election. It advances only when polled, and a message that a slow client has not read stays charged to the response budget.
pub(crate) struct Observer {
    client: Arc<InternalClient>,
    prefix: Bytes,
    state: State,
    /// Their keys and values share memory with the other watchers' events.
    ready: VecDeque<LeaderResponse>,
    pub guard: ResponseGuard,
    _reservation: Reservation,
}

enum State {
    /// The leader must be read from the store.
    Unknown,
    /// There is no leader. The next key put under the prefix wins.
    Vacant(Watcher),
    /// Watching the leader's key.
    Following(Watcher),
}

impl Observer {
    pub fn new(client: InternalClient, reservation: Reservation, prefix: Bytes) -> Self {
        Self {
            client: Arc::new(client),
            prefix,
            state: State::Unknown,
            ready: VecDeque::new(),
            guard: ResponseGuard::default(),
            _reservation: reservation,
        }
    }

    /// Returns the next leader or value.
    pub async fn next(mut self) -> Result<Option<(LeaderResponse, Self)>, Status> {
        let (client, guard) = (self.client.clone(), self.guard.clone());
        let found = tokio::select! {
            found = guard.next(self.find()) => found?,
            status = client.interrupted() => return Err(status),
        };
        Ok(Some((found, self)))
    }

    async fn find(&mut self) -> Result<Response<LeaderResponse>, Status> {
        loop {
            if let Some(found) = self.ready.pop_front() {
                return self.client.context.response_budgets.keys.read_one(|| std::future::ready(Ok(found.clone()))).await;
            }
            let message = match &mut self.state {
                State::Unknown => match self.read_leader().await? {
                    Some(found) => return Ok(found),
                    None => continue,
                },
                State::Vacant(watcher) | State::Following(watcher) => watcher.next().await,
            };
            match message {
                Some(WatchMessage::Events { revision, events }) => {
                    for event in events.iter() {
                        if !self.apply_event(event.r#type(), event.kv.as_ref(), revision) {
                            break;
                        }
                    }
                }
                Some(WatchMessage::Progress { .. }) => {}
                Some(WatchMessage::Canceled { compact_revision, .. }) if compact_revision != 0 => self.state = State::Unknown,
                Some(WatchMessage::Canceled { reason, .. }) => return Err(Status::unavailable(reason)),
                None => return Err(Status::unavailable("etcdserver: server stopped")),
            }
        }
    }

    /// Reads the current leader, if any, and starts the matching watch.
    async fn read_leader(&mut self) -> Result<Option<Response<LeaderResponse>>, Status> {
        let (metadata, found, extensions) = self.client.range(oldest(&self.prefix)).await?.into_parts();
        let (from, kv) = (found.header.as_ref().map_or(0, |header| header.revision) + 1, found.kvs.into_iter().next());
        self.state = match &kv {
            Some(kv) => State::Following(self.watch(kv.key.clone(), Bytes::new(), from)),
            None => State::Vacant(self.watch(self.prefix.clone(), end_of(&self.prefix), from)),
        };
        Ok(kv.is_some().then(|| Response::from_parts(metadata, LeaderResponse { header: found.header, kv }, extensions)))
    }

    /// Applies a watch event. Returns whether to go on with the other events of the same revision.
    fn apply_event(&mut self, kind: EventType, kv: Option<&KeyValue>, revision: i64) -> bool {
        let Some(kv) = kv else { return true };
        let vacant = matches!(self.state, State::Vacant(_));
        match kind {
            EventType::Delete if vacant => return true,
            EventType::Delete => {
                self.state = State::Unknown;
                return false;
            }
            EventType::Put => {}
        }
        let header = ResponseHeader { revision, ..self.client.context.store.header() };
        self.ready.push_back(LeaderResponse { header: Some(header), kv: Some(kv.clone()) });
        if vacant {
            self.state = State::Following(self.watch(kv.key.clone(), Bytes::new(), revision + 1));
        }
        !vacant
    }

    fn watch(&self, key: Bytes, range_end: Bytes, start_revision: i64) -> Watcher {
        self.client.context.store.watch(WatchOptions { key, range_end, start_revision, ..WatchOptions::default() })
    }
}
