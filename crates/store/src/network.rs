//! openraft's network on top of links.

use crate::counters::Counters;
use crate::host;
use crate::link::{Lane, LinkError, LinkResult, Links};
use crate::machine::SnapshotData;
use crate::pulse::{Pulse, is_yes};
use crate::types::{
    Member, SnapshotMeta, SnapshotOf, Types, VoteOf, entry_from_wire, entry_to_wire, from_wire, to_wire, vote_from_wire, vote_to_wire,
};
use anyerror::AnyError;
use futures::{FutureExt, Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftTypeConfig};
use prost::Message;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tricorn_proto::peer;
use tricorn_proto::peer::append_reply::Result as Reply;

/// Between two tries to reach a member that is not there: one that comes back should not wait long to be heard of.
pub(crate) const REDIAL: Duration = Duration::from_millis(100);
/// Between two tries to send a member the state, at most.
const LONGEST_REST: Duration = Duration::from_secs(10);
/// How long votes and transfers wait for their answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Commands of this many bytes are most of the message that they came in, and stay where they are.
const COMPACTED_BYTES: usize = 64 << 10;

/// Makes a network for each member and lane.
pub(crate) struct Networks {
    links: Arc<Links>,
    counters: Arc<Counters>,
    lease: Duration,
    stop: CancellationToken,
    /// Networks that have been made.
    made: u64,
    /// For each member, the number of the newest network that has sent it entries.
    senders: BTreeMap<u64, watch::Sender<u64>>,
}

impl Networks {
    /// A heartbeat's answer is of use for as long as the leader's `lease`.
    pub fn new(links: Arc<Links>, counters: Arc<Counters>, lease: Duration, stop: CancellationToken) -> Self {
        Self { links, counters, lease, stop, made: 0, senders: BTreeMap::new() }
    }

    fn network(&mut self, target: u64, member: &Member, lane: Lane) -> Network {
        self.links.learn(target, &member.peer_urls);
        self.made += 1;
        self.senders.retain(|_, newest| newest.sender_count() > 1);
        let place = Place { number: self.made, newest: self.senders.entry(target).or_default().clone() };
        let (links, counters, stop) = (self.links.clone(), self.counters.clone(), self.stop.clone());
        Network { links, counters, lease: self.lease, target, lane, stop, place, pulse: None, rest: Duration::ZERO }
    }
}

/// Of a network among those to its member. The entries of one end when a newer one sends some: openraft waits for the answers to a stream that it
/// has closed, which a member whose disk hangs never gives. That a newer one is made says nothing: it may be for a hand-over.
struct Place {
    number: u64,
    newest: watch::Sender<u64>,
}

impl Place {
    fn take(&self) {
        self.newest.send_if_modified(|newest| std::mem::replace(newest, self.number.max(*newest)) < self.number);
    }

    async fn lost(&self) {
        let _never_closed = self.newest.subscribe().wait_for(|newest| *newest > self.number).await.is_ok();
    }
}

impl RaftNetworkFactory<Types> for Networks {
    type Network = Network;

    async fn new_client(&mut self, target: u64, node: &Member) -> Network {
        self.network(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Network {
        self.network(target, node, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Member) -> Network {
        self.network(target, node, Lane::Bulk)
    }
}

pub(crate) struct Network {
    links: Arc<Links>,
    counters: Arc<Counters>,
    target: u64,
    lane: Lane,
    lease: Duration,
    stop: CancellationToken,
    place: Place,
    /// Where the next heartbeat goes.
    pulse: Option<Pulse>,
    /// After the last state that did not arrive.
    rest: Duration,
}

fn rpc_error(error: &LinkError) -> RPCError<Types> {
    if error.unsent { RPCError::Unreachable(Unreachable::new(error)) } else { RPCError::Network(NetworkError::new(error)) }
}

/// Ends with an error when `end` comes: only that has openraft forget what was under way.
fn unless<T>(mut replies: BoxStream<'static, LinkResult<T>>, end: impl Future<Output = ()>) -> impl Stream<Item = LinkResult<T>> {
    let mut end = Some(Box::pin(end));
    futures::stream::poll_fn(move |context| {
        let Some(coming) = &mut end else { return Poll::Ready(None) };
        if let reply @ Poll::Ready(_) = replies.poll_next_unpin(context) {
            return reply;
        }
        ready!(coming.poll_unpin(context));
        end = None;
        Poll::Ready(Some(Err(given_up())))
    })
}

fn given_up() -> LinkError {
    LinkError { unsent: false, late: true, reason: "the stream of entries was given up".to_owned() }
}

/// Has a task take `requests`. openraft holds a lock while it reads the log for one, and purges nothing without it: a connection that is full
/// would stop asking just then, for as long as the other member's disk hangs.
fn pumped<T: Send + 'static>(mut requests: impl Stream<Item = T> + Send + Unpin + 'static) -> (ReceiverStream<T>, AbortOnDropHandle<()>) {
    let (taken, ready) = mpsc::channel(1);
    let pump = host::spawn(async move {
        while let Ok(room) = taken.reserve().await
            && let Some(request) = requests.next().await
        {
            room.send(request);
        }
    });
    (ReceiverStream::new(ready), AbortOnDropHandle::new(pump))
}

fn malformed(what: &str) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&AnyError::error(format!("malformed {what}"))))
}

pub(crate) fn append_to_wire(request: &AppendEntriesRequest<Types>) -> peer::AppendRequest {
    peer::AppendRequest {
        vote: Some(vote_to_wire(&request.vote)),
        previous: request.prev_log_id.map(to_wire),
        entries: request.entries.iter().map(entry_to_wire).collect(),
        committed: request.leader_commit.map(to_wire),
    }
}

pub(crate) fn append_from_wire(request: peer::AppendRequest) -> io::Result<AppendEntriesRequest<Types>> {
    let vote = request.vote.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "append without a vote"))?;
    Ok(AppendEntriesRequest {
        vote: vote_from_wire(vote),
        prev_log_id: request.previous.map(from_wire),
        entries: request.entries.into_iter().map(|entry| entry_from_wire(compact(entry))).collect::<io::Result<_>>()?,
        leader_commit: request.committed.map(from_wire),
    })
}

/// Parts a command from the message that it came in: the log keeps entries for a while, and would keep a larger buffer with each.
fn compact(mut entry: peer::Entry) -> peer::Entry {
    if let Some(peer::entry::Payload::Command(command)) = &mut entry.payload
        && command.len() < COMPACTED_BYTES
    {
        *command = bytes::Bytes::copy_from_slice(command);
    }
    entry
}

pub(crate) fn reply_to_wire(result: &AppendResult<Types>) -> peer::AppendReply {
    let (result, hint) = match result {
        Ok(matched) => (Reply::Matched(peer::Matched { last: matched.map(to_wire) }), None),
        Err(AppendError::Conflict { log_id, hint }) => (Reply::Conflict(to_wire(*log_id)), hint.as_ref()),
        Err(AppendError::HigherVote(vote)) => (Reply::HigherVote(vote_to_wire(vote)), None),
    };
    let hint = hint.map(|hint| peer::ConflictHint { samples: hint.log_ids.iter().copied().map(to_wire).collect() });
    peer::AppendReply { result: Some(result), hint }
}

fn reply_from_wire(reply: peer::AppendReply) -> Result<AppendResult<Types>, RPCError<Types>> {
    match reply.result {
        Some(Reply::Matched(matched)) => Ok(Ok(matched.last.map(from_wire))),
        Some(Reply::Conflict(id)) => {
            let hint = reply.hint.map(|hint| ConflictHint::new(hint.samples.into_iter().map(from_wire).collect()));
            Ok(Err(AppendError::Conflict { log_id: from_wire(id), hint }))
        }
        Some(Reply::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote_from_wire(vote)))),
        None => Err(malformed("answer to append")),
    }
}

pub(crate) fn meta_to_wire(meta: &SnapshotMeta, vote: Option<&VoteOf>) -> peer::SnapshotMeta {
    peer::SnapshotMeta {
        vote: vote.map(vote_to_wire),
        last: meta.last_log_id.map(to_wire),
        membership_id: meta.last_membership.log_id().map(to_wire),
        membership: Some(crate::types::members_to_wire(meta.last_membership.membership())),
        ..peer::SnapshotMeta::default()
    }
}

impl Network {
    /// On the stream of the last heartbeat, where it can: a new one for each makes an idle group a seventh dearer.
    async fn beat(&mut self, request: peer::AppendRequest) -> LinkResult<peer::AppendReply> {
        // The member may have been started anew since.
        if let Some(kept) = self.pulse.take()
            && let answer @ Ok(_) = self.beat_on(kept, request.clone()).await
        {
            return answer;
        }
        self.beat_on(Pulse::on(self.links.get(self.target, self.lane)?, self.lease), request).await
    }

    /// The stream is kept only when a yes has come: the next heartbeat is not to wait behind one that was given up, or go into one that ends.
    async fn beat_on(&mut self, mut pulse: Pulse, request: peer::AppendRequest) -> LinkResult<peer::AppendReply> {
        let answer = pulse.beat(request)?.await;
        self.pulse = is_yes(&answer).then_some(pulse);
        answer
    }

    async fn ask_vote(&self, rpc: VoteRequest<Types>, pre_vote: bool) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = peer::VoteRequest {
            vote: Some(vote_to_wire(&rpc.vote)),
            last: rpc.last_log_id.map(to_wire),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            transfer_from: rpc.leadership_transfer_from.as_ref().map(vote_to_wire),
            pre_vote,
        };
        let link = self.links.get(self.target, Lane::Control).map_err(|error| rpc_error(&error))?;
        let reply = link.vote(request, PATIENCE).await.map_err(|error| rpc_error(&error))?;
        let vote = reply.vote.ok_or_else(|| malformed("answer to a vote"))?;
        Ok(VoteResponse::new(vote_from_wire(vote), reply.last.map(from_wire), reply.granted))
    }
}

impl RaftNetworkV2<Types> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let input = Box::pin(futures::stream::once(async move { rpc }));
        let mut output = RaftNetworkV2::stream_append(self, input, option).await?;
        output.next().await.ok_or_else(|| malformed("answer to append"))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let counters = self.counters.clone();
        let written = move |request: AppendEntriesRequest<Types>| {
            let request = append_to_wire(&request);
            counters.peer_sent_bytes.add(request.encoded_len() as u64);
            request
        };
        if self.lane == Lane::Control {
            return Box::pin(async move {
                let request = input.next().await.ok_or_else(|| malformed("heartbeat"))?;
                // openraft sends no other while this one is under way.
                let lease = self.lease;
                let reply = tokio::time::timeout(lease, self.beat(written(request))).await.unwrap_or_else(|_| Err(LinkError::late(lease)));
                self.links.peers.heartbeat(self.target, reply.is_ok());
                let reply = reply.map_err(|error| rpc_error(&error))?;
                let replies = futures::stream::once(std::future::ready(reply_from_wire(reply)));
                Ok::<BoxStream<'s, _>, _>(Box::pin(replies))
            });
        }
        Box::pin(async move {
            let link = self.links.get(self.target, self.lane).map_err(|error| rpc_error(&error))?;
            let (requests, pump) = pumped(input.map(written));
            self.place.take();
            let (stop, place) = (&self.stop, &self.place);
            let over = || stop.run_until_cancelled(place.lost());
            let opened = tokio::select! {
                biased;
                _ = over() => Err(given_up()),
                opened = link.append(requests.boxed()) => opened,
            };
            let (mut named, member, over) = (self.links.given_up.subscribe(), self.target, over());
            let replies = unless(opened.map_err(|error| rpc_error(&error))?, async move {
                let _pump = pump;
                tokio::select! {
                    biased;
                    _ = over => {}
                    () = async { while named.changed().await.is_ok() && !named.borrow().contains(&member) {} } => {}
                }
            });
            let replies = replies.map(|reply| reply_from_wire(reply.map_err(|error| rpc_error(&error))?));
            Ok::<BoxStream<'s, _>, _>(Box::pin(replies))
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, _option: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_vote(rpc, false).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, _option: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_vote(rpc, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: <Types as RaftTypeConfig>::Vote,
        snapshot: SnapshotOf<SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotData::Outgoing(chunks) = snapshot.snapshot else {
            tracing::warn!(peer = format!("{:x}", self.target), "a member is not sent this one's state, which the alarm CORRUPT names");
            return tokio::select! {
                biased;
                closed = cancel => Err(StreamingError::Closed(closed)),
                () = tokio::time::sleep(PATIENCE) => Err(StreamingError::Unreachable(Unreachable::new(&AnyError::error("no state to send")))),
            };
        };
        let first = peer::SnapshotChunk { meta: Some(meta_to_wire(&snapshot.meta, Some(&vote))), data: bytes::Bytes::new() };
        let counters = self.counters.clone();
        // A read error cuts the stream short; the receiver misses the checksum.
        let rows = ReceiverStream::new(chunks).scan((), move |(), chunk| {
            std::future::ready(match chunk {
                Ok(data) => {
                    counters.peer_sent_bytes.add(data.len() as u64);
                    Some(peer::SnapshotChunk { meta: None, data })
                }
                Err(error) => {
                    tracing::warn!(%error, "reading the state for a snapshot failed");
                    None
                }
            })
        });
        let stream = futures::stream::once(async move { first }).chain(rows).boxed();
        let unreachable = |error: &LinkError| StreamingError::Unreachable(Unreachable::new(error));
        let link = self.links.get(self.target, Lane::Bulk).map_err(|error| unreachable(&error))?;
        let sent = async {
            let reply = self.counters.snapshots_sent.count(link.install(stream)).await;
            if let Err(error @ LinkError { unsent: false, .. }) = &reply {
                // Where there is no room for it, all of it would be read, sent and written without a pause.
                self.rest = (self.rest * 2).clamp(REDIAL, LONGEST_REST);
                tracing::warn!(peer = format!("{:x}", self.target), %error, again_in = ?self.rest, "the state was sent in vain");
                tokio::time::sleep(self.rest).await;
            }
            reply
        };
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            reply = sent => {
                let reply = reply.map_err(|error| unreachable(&error))?;
                let vote = reply.vote.ok_or_else(|| StreamingError::Network(NetworkError::new(&AnyError::error("malformed answer"))))?;
                tracing::info!(peer = format!("{:x}", self.target), "completed sending database snapshot");
                Ok(SnapshotResponse::new(vote_from_wire(vote)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let wire = peer::TransferRequest {
            from: Some(vote_to_wire(request.from_leader())),
            to: *request.to_node_id(),
            last: request.last_log_id().map(|id| to_wire(*id)),
        };
        let link = self.links.get(self.target, Lane::Control).map_err(|error| rpc_error(&error))?;
        let reply = link.transfer(wire, PATIENCE).await.map_err(|error| rpc_error(&error))?;
        if reply.refused.is_empty() {
            return Ok(Ok(()));
        }
        tracing::info!(target = self.target, reason = %reply.refused, "leadership was not taken over");
        Ok(Err(TransferLeaderError::LogNotFlushed { expected: request.last_log_id().copied(), actual: None }))
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(REDIAL)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::link::{Link, Transport};
    use crate::{Bootstrap, InitialMember, MemoryDisk, Store, StoreConfig};
    use openraft::ReadPolicy;
    use tokio::sync::Semaphore;
    use tricorn_proto::etcdserverpb::PutRequest;

    #[derive(Clone, Copy, PartialEq)]
    enum Act {
        Well,
        /// Nobody answers heartbeats, and answers to entries are held up.
        Cut,
        /// Those come, and nothing else.
        Arrives,
    }

    /// Members that agree to everything, as far as the act lets them.
    #[derive(Clone)]
    struct Played {
        act: watch::Receiver<Act>,
        /// Counts the answers that are held up.
        held: Arc<Semaphore>,
        /// Its answer comes only when it is told of a commit.
        is_late: bool,
        lane: Lane,
    }

    impl Transport for Played {
        fn link(&self, _: Option<u64>, urls: &[String], lane: Lane) -> Arc<dyn Link> {
            Arc::new(Self { is_late: urls == ["http://c:2380"], lane, ..self.clone() })
        }
    }

    fn silence<T>() -> LinkResult<T> {
        Err(LinkError::late(Duration::ZERO))
    }

    #[async_trait::async_trait]
    impl Link for Played {
        async fn append(
            &self,
            requests: BoxStream<'static, peer::AppendRequest>,
        ) -> LinkResult<BoxStream<'static, LinkResult<peer::AppendReply>>> {
            let answer = |(mut me, mut requests): (Self, BoxStream<'static, peer::AppendRequest>)| async move {
                let (request, act) = (requests.next().await?, *me.act.borrow());
                if act == Act::Cut && !request.entries.is_empty() {
                    me.held.add_permits(1);
                    me.act.wait_for(|act| *act == Act::Arrives).await.ok()?;
                    if me.is_late {
                        assert!(requests.next().await?.entries.is_empty());
                    }
                } else if act == Act::Arrives || (act == Act::Cut && me.lane == Lane::Control) {
                    std::future::pending::<()>().await;
                }
                let last = request.entries.last().and_then(|entry| entry.id).or(request.previous);
                Some((Ok(reply_to_wire(&Ok(last.map(from_wire)))), (me, requests)))
            };
            Ok(futures::stream::unfold((self.clone(), requests), answer).boxed())
        }
        async fn vote(&self, request: peer::VoteRequest, _: Duration) -> LinkResult<peer::VoteReply> {
            Ok(peer::VoteReply { vote: request.vote, granted: true, last: None })
        }
        async fn transfer(&self, _: peer::TransferRequest, _: Duration) -> LinkResult<peer::TransferReply> {
            silence()
        }
        async fn install(&self, _: BoxStream<'static, peer::SnapshotChunk>) -> LinkResult<peer::SnapshotReply> {
            silence()
        }
        async fn state(&self, _: peer::StateRequest) -> LinkResult<BoxStream<'static, LinkResult<peer::SnapshotChunk>>> {
            silence()
        }
        async fn forward(&self, _: peer::ForwardRequest, _: Duration) -> LinkResult<peer::Answer> {
            silence()
        }
        async fn read_index(&self, _: peer::ReadIndexRequest, _: Duration) -> LinkResult<peer::ReadIndexReply> {
            silence()
        }
        async fn keep_alive(&self, _: i64, _: Duration) -> LinkResult<peer::LeaseReply> {
            silence()
        }
        async fn time_left(&self, _: i64, _: Duration) -> LinkResult<peer::LeaseReply> {
            silence()
        }
        async fn change(&self, _: peer::ChangeRequest, _: Duration) -> LinkResult<peer::ChangeReply> {
            silence()
        }
        async fn hash_kv(&self, _: peer::HashKvRequest, _: Duration) -> LinkResult<peer::HashKvReply> {
            silence()
        }
        async fn group(&self, _: Duration) -> LinkResult<peer::GroupReply> {
            silence()
        }
    }

    /// A request without entries leads up to the same entry as the one before it. openraft 0.10.0-alpha.37 took the answer to the first for one to
    /// both, and a leader that had long been replaced answered a reader from the past.
    #[tokio::test]
    async fn an_answer_that_was_held_up_does_not_vouch_for_a_reader_who_came_later() {
        let members = ["a", "b", "c"].map(|name| InitialMember { name: name.into(), peer_urls: vec![format!("http://{name}:2380")] });
        let mut config = StoreConfig::new("a", MemoryDisk::default());
        config.peer_urls.clone_from(&members[0].peer_urls);
        config.bootstrap = Bootstrap::Group { members: members.into(), token: "test".into() };
        let ((acts, act), held) = (watch::channel(Act::Well), Arc::new(Semaphore::new(0)));
        let play = async {
            let store =
                Store::start_on(config, Arc::new(Played { act, held: held.clone(), is_late: false, lane: Lane::Log })).await.unwrap();
            store.settled().await;
            let node = store.node();
            let all_have_all = |now: &crate::members::Metrics| {
                now.replication.iter().flatten().all(|(_, has)| has.map(|id| id.index) == now.last_log_index)
            };
            node.raft.wait(None).metrics(all_have_all, "before").await.unwrap();
            assert!(node.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.is_ok());
            acts.send_replace(Act::Cut);
            let writer = store.clone();
            let write = tokio::spawn(async move { writer.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await });
            drop(held.acquire_many(2).await);
            let mut read = Box::pin(node.raft.get_read_linearizer(ReadPolicy::ReadIndex));
            assert!(futures::poll!(&mut read).is_pending());
            // Raft has taken the reader once it has taken this.
            node.raft.with_raft_state(|_| ()).await.unwrap();
            acts.send_replace(Act::Arrives);
            node.raft.wait(None).metrics(all_have_all, "the answer has come").await.unwrap();
            write.await.unwrap().unwrap();
            assert!(read.await.is_err());
            store.shutdown().await.unwrap();
        };
        tokio::time::timeout(Duration::from_secs(30), play).await.unwrap();
    }

    #[tokio::test]
    async fn a_request_that_is_begun_is_made_though_nobody_takes_it() {
        let (made, mut seen) = watch::channel(0);
        let make = move |number| {
            let made = made.clone();
            tokio::task::yield_now().map(move |()| made.send_replace(number))
        };
        let (mut requests, _pump) = pumped(futures::stream::iter(1..).then(make).boxed());
        assert_eq!(requests.next().await, Some(0));
        tokio::time::timeout(Duration::from_secs(30), seen.wait_for(|made| *made == 2)).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn replies_that_are_given_up_end_with_one_error() {
        let replies = unless(futures::stream::iter([Ok(())]).chain(futures::stream::pending()).boxed(), async {});
        assert_eq!(replies.map(|reply| reply.is_ok()).collect::<Vec<_>>().now_or_never(), Some(vec![true, false]));
    }

    #[test]
    fn a_network_gives_way_to_a_newer_one_that_sends_entries_and_to_no_other() {
        let newest = watch::Sender::default();
        let places = [1, 2, 3].map(|number| Place { number, newest: newest.clone() });
        let lost = || places.each_ref().map(|place| place.lost().now_or_never().is_some());
        places[0].take();
        assert_eq!(lost(), [false; 3]);
        places[2].take();
        places[1].take();
        assert_eq!(lost(), [true, true, false]);
    }
}
