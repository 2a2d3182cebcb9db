//! openraft's network, implemented on [`Links`].

use crate::metrics::Counters;
use crate::raft::reversion::{AckedLog, Reversion};
use crate::raft::state_machine::SnapshotData;
use crate::runtime::host;
use crate::transport::REDIAL_INTERVAL;
use crate::transport::heartbeat_stream::{HeartbeatStream, is_ack};
use crate::transport::link::{Lane, LinkError, LinkResult};
use crate::transport::links::Links;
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

/// The maximum pause between attempts to send a snapshot.
const MAX_SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The timeout of vote and leadership transfer requests.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Smaller commands are copied out of their message's buffer. Larger ones are most of that buffer anyway.
const COPY_BELOW_BYTES: usize = 64 << 10;

/// Creates a network for each member and lane.
pub(crate) struct Networks {
    links: Arc<Links>,
    counters: Arc<Counters>,
    lease: Duration,
    stop: CancellationToken,
    /// The number of networks created so far.
    created: u64,
    /// For each member, the generation of the newest network that has sent it entries.
    senders: BTreeMap<u64, watch::Sender<u64>>,
    acked: BTreeMap<u64, Arc<AckedLog>>,
}

impl Networks {
    /// `lease` is the leader lease: a heartbeat response is useless after it.
    pub fn new(links: Arc<Links>, counters: Arc<Counters>, lease: Duration, stop: CancellationToken) -> Self {
        Self { links, counters, lease, stop, created: 0, senders: BTreeMap::new(), acked: BTreeMap::new() }
    }

    fn network(&mut self, target: u64, member: &Member, lane: Lane) -> Network {
        self.links.learn_member(target, member);
        self.acked.retain(|_, acked| Arc::strong_count(acked) > 1);
        let acked = self.acked.entry(target).or_default().clone();
        self.created += 1;
        self.senders.retain(|_, newest| newest.sender_count() > 1);
        let generation = StreamGeneration { number: self.created, newest: self.senders.entry(target).or_default().clone() };
        let (links, counters, stop) = (self.links.clone(), self.counters.clone(), self.stop.clone());
        Network { links, counters, lease: self.lease, target, lane, stop, acked, generation, heartbeats: None, snapshot_failures: 0 }
    }
}

/// Orders the networks to one member. A replication stream is aborted when a newer network sends entries, because openraft waits for the
/// responses on a stream that it has closed, and a member with a hung disk never sends them. Creating a newer network is not enough: it may
/// be for a leadership transfer.
struct StreamGeneration {
    number: u64,
    newest: watch::Sender<u64>,
}

impl StreamGeneration {
    fn take(&self) {
        self.newest.send_if_modified(|newest| std::mem::replace(newest, self.number.max(*newest)) < self.number);
    }

    async fn superseded(&self) {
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
    acked: Arc<AckedLog>,
    generation: StreamGeneration,
    /// The stream for the next heartbeat.
    heartbeats: Option<HeartbeatStream>,
    /// Failed attempts to send a snapshot.
    snapshot_failures: u32,
}

fn rpc_error(error: &LinkError) -> RPCError<Types> {
    if error.unsent { RPCError::Unreachable(Unreachable::new(error)) } else { RPCError::Network(NetworkError::new(error)) }
}

/// Ends the stream with an error when `end` completes. Only an error makes openraft reset its in-flight requests.
fn until<T>(mut replies: BoxStream<'static, LinkResult<T>>, end: impl Future<Output = ()>) -> impl Stream<Item = LinkResult<T>> {
    let mut end = Some(Box::pin(end));
    futures::stream::poll_fn(move |context| {
        let Some(coming) = &mut end else { return Poll::Ready(None) };
        if let reply @ Poll::Ready(_) = replies.poll_next_unpin(context) {
            return reply;
        }
        ready!(coming.poll_unpin(context));
        end = None;
        Poll::Ready(Some(Err(aborted_streams())))
    })
}

fn aborted_streams() -> LinkError {
    LinkError { unsent: false, timed_out: true, reason: "the replication stream was aborted".to_owned() }
}

/// Polls `requests` on a separate task. openraft holds a lock while it reads the log for a request, and needs that lock to purge. A full
/// connection could stop polling at that moment, for as long as the follower's disk hangs.
fn prefetch<T: Send + 'static>(mut requests: impl Stream<Item = T> + Send + Unpin + 'static) -> (ReceiverStream<T>, AbortOnDropHandle<()>) {
    let (taken, ready) = mpsc::channel(1);
    let pump = host::spawn(async move {
        while let Ok(slot) = taken.reserve().await
            && let Some(request) = requests.next().await
        {
            slot.send(request);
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
        entries: request.entries.into_iter().map(|entry| entry_from_wire(detach(entry))).collect::<io::Result<_>>()?,
        leader_commit: request.committed.map(from_wire),
    })
}

/// Copies a command out of its message: the log caches entries, and each would keep the larger buffer alive.
fn detach(mut entry: peer::Entry) -> peer::Entry {
    if let Some(peer::entry::Payload::Command(command)) = &mut entry.payload
        && command.len() < COPY_BELOW_BYTES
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
        None => Err(malformed("AppendEntries response")),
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
    /// Decodes a response to AppendEntries, and counts and logs a log reversion.
    fn take_reply(&self, reply: peer::AppendReply) -> Result<AppendResult<Types>, RPCError<Types>> {
        let result = reply_from_wire(reply)?;
        if let Some(Reversion { missing, acked }) = self.acked.observe(&result) {
            self.counters.log_reversions.add(1);
            tracing::warn!(
            peer = %self.links.describe(self.target),
            missing_index = missing,
            acked_index = acked,
            "follower lost log entries that it had acknowledged; sending them again. Check its disk"
            );
        }
        Ok(result)
    }

    /// Sends a heartbeat, reusing the last stream if possible. A new stream for each would cost an idle cluster a seventh more CPU.
    async fn beat(&mut self, request: peer::AppendRequest) -> LinkResult<peer::AppendReply> {
        // The member may have restarted, so fall back to a new stream.
        if let Some(kept) = self.heartbeats.take()
            && let response @ Ok(_) = self.beat_on(kept, request.clone()).await
        {
            return response;
        }
        self.beat_on(HeartbeatStream::on(self.links.get(self.target, self.lane)?, self.lease), request).await
    }

    /// Keeps the stream only after an acknowledgement, so that the next heartbeat neither waits behind an abandoned one nor enters a
    /// closing stream.
    async fn beat_on(&mut self, mut heartbeats: HeartbeatStream, request: peer::AppendRequest) -> LinkResult<peer::AppendReply> {
        let response = heartbeats.beat(request)?.await;
        self.heartbeats = is_ack(&response).then_some(heartbeats);
        response
    }

    async fn ask_vote(&self, rpc: VoteRequest<Types>, pre_vote: bool) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = peer::VoteRequest {
            vote: Some(vote_to_wire(&rpc.vote)),
            last: rpc.last_log_id.map(to_wire),
            transfer_from: rpc.leadership_transfer_from.as_ref().map(vote_to_wire),
            pre_vote,
        };
        let link = self.links.get(self.target, Lane::Control).map_err(|error| rpc_error(&error))?;
        let reply = link.vote(request, VOTE_TIMEOUT).await.map_err(|error| rpc_error(&error))?;
        let vote = reply.vote.ok_or_else(|| malformed("vote response"))?;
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
        output.next().await.ok_or_else(|| malformed("AppendEntries response"))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let (counters, acked) = (self.counters.clone(), self.acked.clone());
        let written = move |request: AppendEntriesRequest<Types>| {
            acked.sending_in(request.vote.leader_id.term);
            let request = append_to_wire(&request);
            counters.peer_sent_bytes.add(request.encoded_len() as u64);
            request
        };
        if self.lane == Lane::Control {
            return Box::pin(async move {
                let request = input.next().await.ok_or_else(|| malformed("heartbeat"))?;
                // openraft sends no other heartbeat while this one is in flight.
                let lease = self.lease;
                let reply = tokio::time::timeout(lease, self.beat(written(request))).await.unwrap_or_else(|_| Err(LinkError::late(lease)));
                self.links.peers.heartbeat(self.target, reply.is_ok());
                let reply = reply.map_err(|error| rpc_error(&error))?;
                let replies = futures::stream::once(std::future::ready(self.take_reply(reply)));
                Ok::<BoxStream<'s, _>, _>(Box::pin(replies))
            });
        }
        Box::pin(async move {
            let link = self.links.get(self.target, self.lane).map_err(|error| rpc_error(&error))?;
            let (requests, pump) = prefetch(input.map(written));
            self.generation.take();
            let (stop, generation) = (&self.stop, &self.generation);
            let over = || stop.run_until_cancelled(generation.superseded());
            let opened = tokio::select! {
                biased;
                _ = over() => Err(aborted_streams()),
                opened = link.append(requests.boxed()) => opened,
            };
            let (mut named, member, over) = (self.links.aborted_streams.subscribe(), self.target, over());
            let replies = until(opened.map_err(|error| rpc_error(&error))?, async move {
                let _pump = pump;
                tokio::select! {
                    biased;
                    _ = over => {}
                    () = async { while named.changed().await.is_ok() && !named.borrow().contains(&member) {} } => {}
                }
            });
            let network = &*self;
            let replies = replies.map(move |reply| network.take_reply(reply.map_err(|error| rpc_error(&error))?));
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
            tracing::warn!(peer = %self.links.describe(self.target), "not sending a snapshot: this member has the CORRUPT alarm");
            let no_state = || StreamingError::Unreachable(Unreachable::new(&AnyError::error("no state to send")));
            return tokio::select! {
                biased;
                closed = cancel => Err(StreamingError::Closed(closed)),
                () = tokio::time::sleep(VOTE_TIMEOUT) => Err(no_state()),
            };
        };
        let first = peer::SnapshotChunk { meta: Some(meta_to_wire(&snapshot.meta, Some(&vote))), data: bytes::Bytes::new() };
        let counters = self.counters.clone();
        // A read error truncates the stream, which the receiver detects by the missing checksum.
        let rows = ReceiverStream::new(chunks).scan((), move |(), chunk| {
            std::future::ready(match chunk {
                Ok(data) => {
                    counters.peer_sent_bytes.add(data.len() as u64);
                    Some(peer::SnapshotChunk { meta: None, data })
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to read the state for a snapshot");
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
                // Without a pause, a follower with a full disk would be sent the whole snapshot continuously.
                let snapshot_retry_delay =
                    tricorn_net::Backoff::new(REDIAL_INTERVAL, MAX_SNAPSHOT_RETRY_DELAY).delay(self.snapshot_failures);
                self.snapshot_failures = self.snapshot_failures.saturating_add(1);
                tracing::warn!(
                    peer = %self.links.describe(self.target),
                    %error,
                    retry_in_ms = snapshot_retry_delay.as_millis(),
                    "failed to send a snapshot"
                );
                tokio::time::sleep(snapshot_retry_delay).await;
            }
            reply
        };
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            reply = sent => {
                let reply = reply.map_err(|error| unreachable(&error))?;
                let malformed = || StreamingError::Network(NetworkError::new(&AnyError::error("malformed snapshot response")));
                let vote = reply.vote.ok_or_else(malformed)?;
                tracing::info!(peer = %self.links.describe(self.target), "completed sending database snapshot");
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
        let reply = link.transfer(wire, VOTE_TIMEOUT).await.map_err(|error| rpc_error(&error))?;
        if reply.refused.is_empty() {
            return Ok(Ok(()));
        }
        tracing::info!(peer = %self.links.describe(self.target), reason = %reply.refused, "peer refused the leadership transfer");
        Ok(Err(TransferLeaderError::LogNotFlushed { expected: request.last_log_id().copied(), actual: None }))
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(REDIAL_INTERVAL)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::transport::link::Link;
    use crate::transport::link::Transport;
    use crate::{Bootstrap, InitialMember, MemoryDisk, Store, StoreConfig};
    use openraft::ReadPolicy;
    use tokio::sync::Semaphore;
    use tricorn_proto::etcdserverpb::PutRequest;

    #[derive(Clone, Copy, PartialEq)]
    enum Scenario {
        Healthy,
        /// Heartbeats get no response, and responses to entries are delayed.
        Partitioned,
        /// The delayed responses arrive, and nothing else.
        DelayedRepliesArrive,
        /// Every follower has lost its log.
        Reverted,
    }

    /// Followers that acknowledge everything, as far as the scenario allows.
    #[derive(Clone)]
    struct FakePeers {
        scenario: watch::Receiver<Scenario>,
        /// Counts the delayed responses.
        held: Arc<Semaphore>,
        /// Its response arrives only after it is told of a commit.
        is_late: bool,
        lane: Lane,
    }

    impl Transport for FakePeers {
        fn link(&self, _: Option<u64>, urls: &[String], lane: Lane) -> Arc<dyn Link> {
            Arc::new(Self { is_late: urls == ["http://c:2380"], lane, ..self.clone() })
        }
    }

    fn silence<T>() -> LinkResult<T> {
        Err(LinkError::late(Duration::ZERO))
    }

    #[async_trait::async_trait]
    impl Link for FakePeers {
        async fn append(
            &self,
            requests: BoxStream<'static, peer::AppendRequest>,
        ) -> LinkResult<BoxStream<'static, LinkResult<peer::AppendReply>>> {
            let response = |(mut me, mut requests): (Self, BoxStream<'static, peer::AppendRequest>)| async move {
                let (request, scenario) = (requests.next().await?, *me.scenario.borrow());
                if scenario == Scenario::Reverted
                    && let Some(previous) = request.previous
                {
                    let conflict = Err(AppendError::Conflict { log_id: from_wire(previous), hint: None });
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    return Some((Ok(reply_to_wire(&conflict)), (me, requests)));
                }
                if scenario == Scenario::Partitioned && !request.entries.is_empty() {
                    me.held.add_permits(1);
                    me.scenario.wait_for(|scenario| *scenario == Scenario::DelayedRepliesArrive).await.ok()?;
                    if me.is_late {
                        assert!(requests.next().await?.entries.is_empty());
                    }
                } else if scenario == Scenario::DelayedRepliesArrive || (scenario == Scenario::Partitioned && me.lane == Lane::Control) {
                    std::future::pending::<()>().await;
                }
                let last = request.entries.last().and_then(|entry| entry.id).or(request.previous);
                Some((Ok(reply_to_wire(&Ok(last.map(from_wire)))), (me, requests)))
            };
            Ok(futures::stream::unfold((self.clone(), requests), response).boxed())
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

    fn one_of_three() -> StoreConfig {
        let members = ["a", "b", "c"].map(|name| InitialMember { name: name.into(), peer_urls: vec![format!("http://{name}:2380")] });
        let mut config = StoreConfig::new("a", MemoryDisk::default());
        config.peer_urls.clone_from(&members[0].peer_urls);
        config.bootstrap = Bootstrap::Group { members: members.into(), token: "test".into() };
        config
    }

    #[tokio::test]
    async fn a_follower_that_loses_acknowledged_entries_is_counted() {
        let (scenarios, scenario) = watch::channel(Scenario::Healthy);
        let followers = FakePeers { scenario, held: Arc::new(Semaphore::new(0)), is_late: false, lane: Lane::Log };
        let play = async {
            let store = Store::start_on(one_of_three(), Arc::new(followers)).await.unwrap();
            store.wait_until_ready().await;
            assert_eq!(store.counters().log_reversions.get(), 0);
            scenarios.send_replace(Scenario::Reverted);
            while store.counters().log_reversions.get() == 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            store.shutdown().await.unwrap();
        };
        tokio::time::timeout(Duration::from_secs(30), play).await.unwrap();
    }

    /// A request without entries ends at the same index as the one before it. openraft 0.10.0-alpha.37 took the first response as
    /// acknowledging both, so a deposed leader served a stale read.
    #[tokio::test]
    async fn a_delayed_response_does_not_confirm_a_later_read() {
        let config = one_of_three();
        let ((scenarios, scenario), held) = (watch::channel(Scenario::Healthy), Arc::new(Semaphore::new(0)));
        let play = async {
            let store = Store::start_on(config, Arc::new(FakePeers { scenario, held: held.clone(), is_late: false, lane: Lane::Log }))
                .await
                .unwrap();
            store.wait_until_ready().await;
            let node = store.node();
            let all_have_all = |now: &openraft::RaftMetrics<Types>| {
                now.replication.iter().flatten().all(|(_, has)| has.map(|id| id.index) == now.last_log_index)
            };
            node.raft.wait(None).metrics(all_have_all, "before").await.unwrap();
            assert!(node.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.is_ok());
            scenarios.send_replace(Scenario::Partitioned);
            let writer = store.clone();
            let write = tokio::spawn(async move { writer.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None).await });
            drop(held.acquire_many(2).await);
            let mut read = Box::pin(node.raft.get_read_linearizer(ReadPolicy::ReadIndex));
            assert!(futures::poll!(&mut read).is_pending());
            // Raft has processed the read once it has processed this.
            node.raft.with_raft_state(|_| ()).await.unwrap();
            scenarios.send_replace(Scenario::DelayedRepliesArrive);
            node.raft.wait(None).metrics(all_have_all, "the answer has come").await.unwrap();
            write.await.unwrap().unwrap();
            assert!(read.await.is_err());
            store.shutdown().await.unwrap();
        };
        tokio::time::timeout(Duration::from_secs(30), play).await.unwrap();
    }

    #[tokio::test]
    async fn a_started_request_completes_without_a_consumer() {
        let (created, mut seen) = watch::channel(0);
        let make = move |number| {
            let created = created.clone();
            tokio::task::yield_now().map(move |()| created.send_replace(number))
        };
        let (mut requests, _pump) = prefetch(futures::stream::iter(1..).then(make).boxed());
        assert_eq!(requests.next().await, Some(0));
        tokio::time::timeout(Duration::from_secs(30), seen.wait_for(|created| *created == 2)).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn an_aborted_stream_ends_with_one_error() {
        let replies = until(futures::stream::iter([Ok(())]).chain(futures::stream::pending()).boxed(), async {});
        assert_eq!(replies.map(|reply| reply.is_ok()).collect::<Vec<_>>().now_or_never(), Some(vec![true, false]));
    }

    #[test]
    fn a_stream_is_superseded_only_by_a_newer_one_that_sends_entries() {
        let newest = watch::Sender::default();
        let generations = [1, 2, 3].map(|number| StreamGeneration { number, newest: newest.clone() });
        let lost = || generations.each_ref().map(|generation| generation.superseded().now_or_never().is_some());
        generations[0].take();
        assert_eq!(lost(), [false; 3]);
        generations[2].take();
        generations[1].take();
        assert_eq!(lost(), [true, true, false]);
    }
}
