//! Repairs a damaged state or log at startup, from another member's snapshot. The member keeps its identity.
//!
//! A state is only the result of committed entries, so any other member's will do if the log can continue from it. That needs neither a
//! leader nor a quorum.
//!
//! The log holds the member's promises: its vote and the entries that it has acknowledged. If it is lost, the member first has the others
//! commit an entry without it (the commit barrier), and fetches a state that includes that entry. After that, nothing depends on what it
//! has forgotten.

use crate::data_dir::current;
use crate::data_dir::identity::Identity;
use crate::data_dir::peers_file::{PEERS_FILE, PeerUrls, peers_in};
use crate::engine::{Disk, Engine};
use crate::error::Error;
use crate::raft::log;
use crate::raft::node::RaftNode;
use crate::runtime::host::blocking_io;
use crate::runtime::mutation::{Mutation, active};
use crate::snapshot;
use crate::state::State;
use crate::state::damage::{Damage, is_damage};
use crate::state::retired::RetiredEngine;
use crate::transport::link::{Lane, Link, Transport};
use crate::types::{member_of, noop_command};
use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;

/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between attempts at the commit barrier.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A transfer is abandoned after this long without data.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between progress log lines.
pub(crate) const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What a starting member needs to open its data, and to repair it.
pub(crate) struct Repair<'a> {
    pub identity: &'a Identity,
    pub disk: &'a Arc<dyn Disk>,
    pub damage: &'a Arc<Damage>,
    pub transport: &'a dyn Transport,
    /// Cancels the wait for a state.
    pub stop: &'a CancellationToken,
    /// How long the other members may be without a leader.
    pub max_wait: Duration,
}

impl Repair<'_> {
    /// Opens the log's engine and, with `open`, the state. Either is repaired if it is damaged.
    pub async fn open(&self, open: impl Fn() -> io::Result<State> + Clone + Send + 'static) -> io::Result<(Arc<dyn Engine>, State)> {
        let disk = self.disk.clone();
        match blocking_io(move || log::open_intact(disk.as_ref())).await {
            Ok(log) => Ok((log.engine.clone(), self.state_for(log, open).await?)),
            Err(error) if is_damage(&error) => self.replace_state_and_log(error.to_string(), open).await,
            Err(error) => Err(error),
        }
    }

    /// Opens the state for an intact log, and replaces it if it is damaged. If no peer provides one, the damaged state is used as far as it
    /// is readable.
    async fn state_for(&self, log: log::IntactLog, open: impl Fn() -> io::Result<State> + Clone + Send + 'static) -> io::Result<State> {
        let (damage, purged) = (self.damage.clone(), log.purged);
        let noted = blocking_io(move || damage.load_marker()).await?;
        let open = move || open().and_then(|state| state.position()?.reaches(purged).map(|()| state));
        let reason = match noted {
            Some(reason) => reason,
            None => match blocking_io(open.clone()).await {
                Err(error) if is_damage(&error) => error.to_string(),
                opened => return opened,
            },
        };
        tracing::error!(%reason, "the state is damaged; fetching a new one from a peer");
        let fetch = async { self.fetch(&self.peers().await?, purged.unwrap_or(0), &reason).await };
        let fetched = if log.is_pristine { Err("this member's log is gone too".into()) } else { self.unless_stopped(fetch).await? };
        let (damage, me) = (self.damage.clone(), self.identity.member_id);
        blocking_io(move || {
            let state = open().map_err(|error| match &fetched {
                Ok(()) => error,
                Err(why) => io::Error::new(error.kind(), format!("{error}; no other member has sent its state to replace it: {why}")),
            })?;
            // Also if nothing was fetched now: an earlier start may have fetched a state and then crashed.
            if let Some(applied) = state.position()?.applied {
                log::align_with_state(log.engine.as_ref(), applied, me)?;
            }
            match fetched {
                Ok(()) => damage.clear()?,
                Err(why) => tracing::error!(error = %why, "no other member has sent its state; continuing with the damaged one"),
            }
            Ok(state)
        })
        .await
    }

    /// Replaces a damaged log: fetches a state and starts a new log after it. The old files stay until the state has arrived.
    async fn replace_state_and_log(
        &self,
        reason: String,
        open: impl Fn() -> io::Result<State> + Send + 'static,
    ) -> io::Result<(Arc<dyn Engine>, State)> {
        tracing::error!(%reason, "the log is damaged; fetching a state from a peer");
        let fetch = async {
            let peers = self.peers().await?;
            let index = if active(Mutation::PromisesForgotten) { 0 } else { self.commit_barrier(&peers).await? };
            self.fetch(&peers, index, &reason).await
        };
        if let Err(why) = self.unless_stopped(fetch).await? {
            let what = format!("{reason}; repairing a log needs a quorum of the other members, and a state from one of them: {why}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        let (disk, damage, me) = (self.disk.clone(), self.damage.clone(), self.identity.member_id);
        blocking_io(move || {
            let state = open()?;
            let applied = state.position()?.applied.ok_or_else(|| io::Error::other("the fetched state is empty"))?;
            let log = log::replace(disk.as_ref(), applied, me)?;
            damage.clear().map(|()| (log, state))
        })
        .await
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        let done = self.stop.run_until_cancelled(work).await;
        done.ok_or_else(|| io::Error::other("stopped before another member had sent its state: the next start retries"))
    }

    /// The other members as last recorded; at least one.
    pub async fn peers(&self) -> Result<PeerUrls, String> {
        let disk = self.disk.clone();
        let text = blocking_io(move || disk.read(PEERS_FILE)).await.map_err(|error| error.to_string())?;
        let peers = peers_in(&String::from_utf8_lossy(&text.unwrap_or_default()));
        if peers.is_empty() { Err("no other member is known".into()) } else { Ok(peers) }
    }

    /// Has the other members commit an entry without this one. Returns that entry's index or a later one, or each member's error.
    async fn commit_barrier(&self, peers: &PeerUrls) -> Result<u64, String> {
        let deadline = Instant::now() + self.max_wait;
        loop {
            let mut refusals = Vec::new();
            for (member, response) in self.ask_all(peers).await {
                match async { self.commit_noop(&response?.1).await }.await {
                    Ok(index) => return Ok(index),
                    Err(error) => refusals.push(format!("{member:x}: {error}")),
                }
            }
            if Instant::now() >= deadline {
                return Err(refusals.join(", "));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Has the leader commit a no-op, and returns an index at or after it.
    async fn commit_noop(&self, group: &peer::GroupReply) -> io::Result<u64> {
        let leader = member_of(group, group.leader).filter(|leader| leader.id != self.identity.member_id);
        let leader = leader.ok_or_else(|| io::Error::other("it has no leader"))?;
        let (link, _) = self.ask(leader.id, &leader.peer_urls).await?;
        let response = link.forward(peer::ForwardRequest { command: noop_command() }, self.max_wait).await;
        match response.map_err(io::Error::other)?.reply {
            Some(Reply::LeaseCheckpoint(_)) => {}
            Some(Reply::Failure(failure)) => return Err(io::Error::other(Error::from_failure(&failure))),
            _ => return Err(io::Error::other("its leader sent an unexpected response")),
        }
        // The response has no index. The leader's applied index would not do: it may have restarted since, and applied less.
        let read = link.read_index(peer::ReadIndexRequest::default(), self.max_wait).await.map_err(io::Error::other)?;
        read.failure.map_or(Ok(read.index), |failure| Err(io::Error::other(Error::from_failure(&failure))))
    }

    /// Replaces this member's state with that of a peer that has applied `index`. Otherwise returns each peer's error.
    pub async fn fetch(&self, peers: &PeerUrls, index: u64, reason: &str) -> Result<(), String> {
        let mut refusals = Vec::new();
        for (member, response) in self.ask_all(peers).await {
            let name =
                response.as_ref().ok().and_then(|(_, group)| member_of(group, member)).map(|peer| peer.name.clone()).unwrap_or_default();
            let member = format!("{member:x}");
            match async { self.take(response?.0.as_ref(), index, reason).await }.await {
                Ok(revision) => {
                    tracing::info!(peer = %format_args!("{name} ({member})"), revision, "fetched a new state from a peer");
                    return Ok(());
                }
                Err(error) => refusals.push(format!("{member}: {error}")),
            }
        }
        Err(refusals.join(", "))
    }

    /// The status of each peer, highest applied index first.
    async fn ask_all(&self, peers: &PeerUrls) -> Vec<(u64, io::Result<(Arc<dyn Link>, peer::GroupReply)>)> {
        let mut answers = join_all(peers.iter().map(async |(id, urls)| (*id, self.ask(*id, urls).await))).await;
        answers.sort_by_key(|(_, response)| std::cmp::Reverse(response.as_ref().map_or(0, |(_, group)| group.applied)));
        answers
    }

    /// A link to a peer that lists this member, and its status.
    async fn ask(&self, member: u64, urls: &[String]) -> io::Result<(Arc<dyn Link>, peer::GroupReply)> {
        let link = self.transport.link(Some(member), urls, Lane::Bulk);
        let mut response = link.group(STATUS_TIMEOUT).await;
        for _next_url in urls.iter().skip(1) {
            if response.is_err() {
                response = link.group(STATUS_TIMEOUT).await;
            }
        }
        let group = response.map_err(io::Error::other)?;
        if group.cluster_id != self.identity.cluster_id || member_of(&group, self.identity.member_id).is_none() {
            return Err(io::Error::other("this member is not in its membership"));
        }
        Ok((link, group))
    }

    /// Fetches a state and returns its revision. The damaged state stays until the new one is complete.
    async fn take(&self, link: &dyn Link, index: u64, reason: &str) -> io::Result<i64> {
        let late = || io::Error::new(io::ErrorKind::TimedOut, format!("received nothing for {} s", SILENCE_TIMEOUT.as_secs()));
        let chunks = tokio::time::timeout(SILENCE_TIMEOUT, link.state(peer::StateRequest { index })).await.map_err(|_| late())?;
        let (mut bytes, mut last_logged) = (0, Instant::now());
        let chunks = tokio_stream::StreamExt::timeout(chunks.map_err(io::Error::other)?, SILENCE_TIMEOUT).map(move |chunk| {
            let data = chunk.map_err(|_| late())?.map_err(io::Error::other)?.data;
            bytes += data.len();
            if last_logged.elapsed() >= PROGRESS_LOG_INTERVAL {
                last_logged = Instant::now();
                tracing::info!(mebibytes = bytes >> 20, "fetching a new state from a peer");
            }
            Ok(data)
        });
        let disk = self.disk.clone();
        let (engine, guard) = blocking_io(move || RetiredEngine::fresh(disk.clone(), current::unused(disk.as_ref())?, None)).await?;
        let (head, mut fresh) = snapshot::receive(engine, guard, self.identity.cluster_id, chunks.boxed()).await?;
        let (damage, reason) = (self.damage.clone(), reason.to_owned());
        blocking_io(move || {
            // The marker stays until the log has been aligned with the new state.
            damage.mark(&reason)?;
            fresh.disk.replace(current::INCOMING_FILE, &[])?;
            // Keep the files: a failed write may still have named them.
            fresh.engine = None;
            current::write(fresh.disk.as_ref(), &fresh.name)
        })
        .await?;
        Ok(head.revision)
    }
}

/// Whether this member must not send its state for a repair. A damaged state may lack rows, and a corrupt one could create a wrong
/// majority. An alarm for member 0 may mean any member. With only two voters there is no majority anyway, and an operator who removed one
/// state has chosen the other.
pub(crate) fn is_unfit_source(node: &RaftNode, state: &State) -> bool {
    let named: Vec<u64> = state.alarms().corrupt().collect();
    state.damage.is_marked() || named.contains(&node.id) || (named == [0] && node.raft.voter_ids().count() > 2)
}

/// Streams this member's state to a peer that is repairing its own.
pub(crate) fn serve_state(
    node: Arc<RaftNode>,
    state: Arc<State>,
    request: peer::StateRequest,
) -> BoxStream<'static, io::Result<peer::SnapshotChunk>> {
    let opened = async move {
        if is_unfit_source(&node, &state) {
            return Err(io::Error::other("its state is damaged, too"));
        }
        // The requested entry may have been committed only a moment ago.
        let _checked_below = node.await_applied(request.index, Instant::now() + STATUS_TIMEOUT).await;
        let is_urgent = node.leadership.borrow().leader.is_none();
        let (head, chunks) = snapshot::send(&state, node.cluster_id, snapshot::Receiver::Repair { is_urgent }).await?;
        if head.position.applied.is_none_or(|applied| applied.index < request.index) {
            return Err(io::Error::other(format!("it has not applied entry {} yet", request.index)));
        }
        Ok(ReceiverStream::new(chunks).map_ok(|data| peer::SnapshotChunk { meta: None, data }))
    };
    futures::stream::once(opened).try_flatten().boxed()
}
