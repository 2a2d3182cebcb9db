//! A member whose state or log is damaged has another send it a state, before it takes part. It stays who it is.
//!
//! A state is only what comes of committed entries, so for a damaged one any other will do that the log can go on from: that needs neither a
//! leader nor a quorum (`docs/decisions/0031-a-damaged-state-is-sent-anew.md`).
//!
//! The log has what the member has promised: its vote, and the entries that it has acknowledged. Without it the member first has the others
//! commit an entry, and takes a state with that in it. Nothing then depends on what it has forgotten (`docs/decisions/0032-a-lost-log-is-outrun.md`).

use crate::current;
use crate::damage::{Damage, is_damage};
use crate::engine::{Disk, Engine};
use crate::error::Error;
use crate::host::blocking_io;
use crate::identity::Identity;
use crate::leases::nothing;
use crate::link::{Lane, Link, Transport};
use crate::log;
use crate::mutation::{Mutation, active};
use crate::node::Node;
use crate::position::Position;
use crate::retired::Retired;
use crate::snapshot;
use crate::state::State;
use crate::ticks::insist;
use crate::types::member_of;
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

/// The other members, a line each: the id in hexadecimal, then the peer URLs. The state knows them too, but cannot be asked when it matters.
pub(crate) const PEERS: &str = "peers";
/// How long another member may take to say how far it is.
const ASK: Duration = Duration::from_secs(2);
/// Between two tries to have an entry committed.
const AGAIN: Duration = Duration::from_millis(300);
/// One that has sent nothing of its state for so long is given up.
const SILENCE: Duration = Duration::from_secs(30);
/// Between two lines about how much has come.
pub(crate) const PROGRESS: Duration = Duration::from_secs(10);

/// The id of each other member, and its peer URLs.
type Peers = Vec<(u64, Vec<String>)>;

/// A member that has not begun to take part.
pub(crate) struct Starting<'a> {
    pub identity: &'a Identity,
    pub disk: &'a Arc<dyn Disk>,
    pub damage: &'a Arc<Damage>,
    pub transport: &'a dyn Transport,
    /// Ends the wait for a state.
    pub stop: &'a CancellationToken,
    /// For how long the others may be without a leader.
    pub patience: Duration,
}

impl Starting<'_> {
    /// Opens the log's engine, and has `open` open the state.
    pub async fn open(&self, open: impl Fn() -> io::Result<State> + Clone + Send + 'static) -> io::Result<(Arc<dyn Engine>, State)> {
        let disk = self.disk.clone();
        match blocking_io(move || log::open_whole(disk.as_ref())).await {
            Ok(log) => Ok((log.engine.clone(), self.state_for(log, open).await?)),
            Err(error) if is_damage(&error) => self.both_anew(error.to_string(), open).await,
            Err(error) => Err(error),
        }
    }

    /// The state for a log that is whole: another member's, where this one's is damaged. If none is to be had, its own, as far as that can be read.
    async fn state_for(&self, log: log::Whole, open: impl Fn() -> io::Result<State> + Clone + Send + 'static) -> io::Result<State> {
        let (damage, purged) = (self.damage.clone(), log.purged);
        let noted = blocking_io(move || damage.recall()).await?;
        let open = move || open().and_then(|state| reaches(&state.position()?, purged).map(|()| state));
        let reason = match noted {
            Some(reason) => reason,
            None => match blocking_io(open.clone()).await {
                Err(error) if is_damage(&error) => error.to_string(),
                opened => return opened,
            },
        };
        tracing::error!(%reason, "the state is damaged: asking the other members for theirs");
        let fetch = async { self.fetch(&self.peers().await?, purged.unwrap_or(0), &reason).await };
        let fetched = if log.is_pristine { Err("its log is gone, too".into()) } else { self.unless_stopped(fetch).await? };
        let (damage, me) = (self.damage.clone(), self.identity.member_id);
        blocking_io(move || {
            let state = open().map_err(|error| match &fetched {
                Ok(()) => error,
                Err(why) => {
                    io::Error::new(error.kind(), format!("{error}; no other member has sent its state in the place of this: {why}"))
                }
            })?;
            // Also where none has come now: one may have before a crash.
            if let Some(applied) = state.position()?.applied {
                log::fit(log.engine.as_ref(), applied, me)?;
            }
            match fetched {
                Ok(()) => damage.clear()?,
                Err(why) => tracing::error!(%why, "no other member has sent its state: going on with the damaged one"),
            }
            Ok(state)
        })
        .await
    }

    /// Another member's state and a log that begins behind it, for one whose log is not whole. What it has stays until that state is here.
    async fn both_anew(
        &self,
        reason: String,
        open: impl Fn() -> io::Result<State> + Send + 'static,
    ) -> io::Result<(Arc<dyn Engine>, State)> {
        tracing::error!(%reason, "the log is damaged: asking the other members for their state");
        let fetch = async {
            let peers = self.peers().await?;
            let index = if active(Mutation::PromisesForgotten) { 0 } else { self.outrun(&peers).await? };
            self.fetch(&peers, index, &reason).await
        };
        if let Err(why) = self.unless_stopped(fetch).await? {
            let what = format!("{reason}; to mend a log takes a quorum of the other members, and a state from one: {why}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        let (disk, damage, me) = (self.disk.clone(), self.damage.clone(), self.identity.member_id);
        blocking_io(move || {
            let state = open()?;
            let applied = state.position()?.applied.ok_or_else(|| io::Error::other("the state that has come is empty"))?;
            let log = log::replace(disk.as_ref(), applied, me)?;
            damage.clear().map(|()| (log, state))
        })
        .await
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        let done = self.stop.run_until_cancelled(work).await;
        done.ok_or_else(|| io::Error::other("stopped before another member had sent its state: the next start asks again"))
    }

    /// The other members as this one knew them last; at least one.
    pub async fn peers(&self) -> Result<Peers, String> {
        let disk = self.disk.clone();
        let text = blocking_io(move || disk.read(PEERS)).await.map_err(|error| error.to_string())?;
        let peers = peers_in(&String::from_utf8_lossy(&text.unwrap_or_default()));
        if peers.is_empty() { Err("none is known".into()) } else { Ok(peers) }
    }

    /// Has the others commit an entry, which they must do without this member. Returns its index or a later one, or why they have not.
    async fn outrun(&self, peers: &Peers) -> Result<u64, String> {
        let deadline = Instant::now() + self.patience;
        loop {
            let mut refusals = Vec::new();
            for (member, answer) in self.ask_all(peers).await {
                match async { self.commit_nothing(&answer?.1).await }.await {
                    Ok(index) => return Ok(index),
                    Err(error) => refusals.push(format!("{member:x}: {error}")),
                }
            }
            if Instant::now() >= deadline {
                return Err(refusals.join(", "));
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Has the leader of a group commit a command that changes nothing, and returns an index that is not before it.
    async fn commit_nothing(&self, group: &peer::GroupReply) -> io::Result<u64> {
        let leader = member_of(group, group.leader).filter(|leader| leader.id != self.identity.member_id);
        let leader = leader.ok_or_else(|| io::Error::other("it has no leader"))?;
        let (link, _) = self.ask(leader.id, &leader.peer_urls).await?;
        let answer = link.forward(peer::ForwardRequest { command: nothing() }, self.patience).await;
        match answer.map_err(io::Error::other)?.reply {
            Some(Reply::LeaseCheckpoint(_)) => {}
            Some(Reply::Failure(failure)) => return Err(io::Error::other(Error::from_failure(&failure))),
            _ => return Err(io::Error::other("its leader has answered something else")),
        }
        // The answer has no index. What it says of itself would not do: it may have started again since, and applied less.
        let read = link.read_index(peer::ReadIndexRequest::default(), self.patience).await.map_err(io::Error::other)?;
        read.failure.map_or(Ok(read.index), |failure| Err(io::Error::other(Error::from_failure(&failure))))
    }

    /// Puts the state of another member that has applied `index` in the place of this one's; or says of each why not.
    pub async fn fetch(&self, peers: &Peers, index: u64, reason: &str) -> Result<(), String> {
        let mut refusals = Vec::new();
        for (member, answer) in self.ask_all(peers).await {
            let member = format!("{member:x}");
            match async { self.take(answer?.0.as_ref(), index, reason).await }.await {
                Ok(revision) => {
                    tracing::info!(from = member, revision, "the state has been sent anew");
                    return Ok(());
                }
                Err(error) => refusals.push(format!("{member}: {error}")),
            }
        }
        Err(refusals.join(", "))
    }

    /// Those that have applied most come first.
    async fn ask_all(&self, peers: &Peers) -> Vec<(u64, io::Result<(Arc<dyn Link>, peer::GroupReply)>)> {
        let mut answers = join_all(peers.iter().map(async |(id, urls)| (*id, self.ask(*id, urls).await))).await;
        answers.sort_by_key(|(_, answer)| std::cmp::Reverse(answer.as_ref().map_or(0, |(_, group)| group.applied)));
        answers
    }

    /// A link to a member that counts this one among its group, and what it says of that.
    async fn ask(&self, member: u64, urls: &[String]) -> io::Result<(Arc<dyn Link>, peer::GroupReply)> {
        let link = self.transport.link(Some(member), urls, Lane::Bulk);
        let mut answer = link.group(ASK).await;
        for _next_url in urls.iter().skip(1) {
            if answer.is_err() {
                answer = link.group(ASK).await;
            }
        }
        let group = answer.map_err(io::Error::other)?;
        if group.cluster_id != self.identity.cluster_id || member_of(&group, self.identity.member_id).is_none() {
            return Err(io::Error::other("this member is not in its group"));
        }
        Ok((link, group))
    }

    /// The damaged state stays until the other is whole. Returns the revision of that.
    async fn take(&self, link: &dyn Link, index: u64, reason: &str) -> io::Result<i64> {
        let late = || io::Error::new(io::ErrorKind::TimedOut, format!("nothing has come for {SILENCE:?}"));
        let chunks = tokio::time::timeout(SILENCE, link.state(peer::StateRequest { index })).await.map_err(|_| late())?;
        let (mut bytes, mut told) = (0, Instant::now());
        let chunks = tokio_stream::StreamExt::timeout(chunks.map_err(io::Error::other)?, SILENCE).map(move |chunk| {
            let data = chunk.map_err(|_| late())?.map_err(io::Error::other)?.data;
            bytes += data.len();
            if told.elapsed() >= PROGRESS {
                told = Instant::now();
                tracing::info!(mebibytes = bytes >> 20, "the state is being sent anew");
            }
            Ok(data)
        });
        let disk = self.disk.clone();
        let (engine, unless_kept) = blocking_io(move || Retired::fresh(disk.clone(), current::unused(disk.as_ref())?, None)).await?;
        let (head, mut fresh) = snapshot::receive(engine, unless_kept, self.identity.cluster_id, chunks.boxed()).await?;
        let (damage, reason) = (self.damage.clone(), reason.to_owned());
        blocking_io(move || {
            // Until the log has been made to fit.
            damage.note(&reason)?;
            fresh.disk.replace(current::COMING, &[])?;
            // Even if the rest fails, it may be found named.
            fresh.engine = None;
            current::write(fresh.disk.as_ref(), &fresh.name)
        })
        .await?;
        Ok(head.revision)
    }
}

/// A state that has lost its files, or the end of their list, opens as an earlier one. That is damage if the log no longer reaches back to it.
pub(crate) fn reaches(position: &Position, purged: Option<u64>) -> io::Result<()> {
    let applied = position.applied.map(|applied| applied.index);
    let Some(purged) = purged.filter(|purged| applied < Some(*purged)) else { return Ok(()) };
    let what = format!("the state is damaged: it ends with entry {}, and the log begins behind {purged}", applied.unwrap_or(0));
    Err(io::Error::new(io::ErrorKind::InvalidData, what))
}

/// Whether a member keeps its state to itself. One that knows of damage may have lost rows; one that holds
/// something else than the others would make a majority of that. While the alarm names nobody, that may be anybody; but of two
/// voters none is a majority, and whoever has taken the state of one away has chosen the other.
pub(crate) fn is_unfit(node: &Node) -> bool {
    let named: Vec<u64> = node.state.room().corrupt().collect();
    node.state.damage.is_noted() || named.contains(&node.id) || (named == [0] && node.raft.voter_ids().count() > 2)
}

/// A member's state, for one whose own is damaged.
pub(crate) fn give(node: Arc<Node>, request: peer::StateRequest) -> BoxStream<'static, io::Result<peer::SnapshotChunk>> {
    let begun = async move {
        if is_unfit(&node) {
            return Err(io::Error::other("its state is damaged, too"));
        }
        // What is asked for may have been committed a moment ago.
        let _seen_below = node.await_applied(request.index, Instant::now() + ASK).await;
        let is_urgent = node.leadership.borrow().leader.is_none();
        let (head, chunks) = snapshot::send(&node.state, node.cluster_id, snapshot::Receiver::Starting { is_urgent }).await?;
        if head.position.applied.is_none_or(|applied| applied.index < request.index) {
            return Err(io::Error::other(format!("it has not applied entry {} yet", request.index)));
        }
        Ok(ReceiverStream::new(chunks).map_ok(|data| peer::SnapshotChunk { meta: None, data }))
    };
    futures::stream::once(begun).try_flatten().boxed()
}

/// Keeps [`PEERS`] true, until the member stops.
pub(crate) async fn remember_peers(node: Arc<Node>) {
    let (mut metrics, mut written) = (node.standing.clone(), None);
    loop {
        let members = metrics.borrow_and_update().membership_config.clone();
        // At first Raft may name nobody, or a group from before this member's time.
        if members.get_node(&node.id).is_some() && written.as_ref() != Some(&members) {
            let (disk, me, all) = (node.state.disk.clone(), node.id, members.clone());
            let write = move || write_peers(disk.as_ref(), me, all.nodes().map(|(id, member)| (*id, &member.peer_urls[..])));
            written = insist("write down who the other members are", &node.stop, write).await.map(|()| members);
        }
        if !matches!(node.stop.run_until_cancelled(metrics.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

/// Writes [`PEERS`], out of the id and the peer URLs of every member, unless it says so already. Blocks.
pub(crate) fn write_peers<'a>(disk: &dyn Disk, me: u64, members: impl Iterator<Item = (u64, &'a [String])>) -> io::Result<()> {
    let lines: Vec<String> = members.filter(|(id, _)| *id != me).map(|(id, urls)| format!("{id:x} {}\n", urls.join(" "))).collect();
    let content = lines.concat().into_bytes();
    if disk.read(PEERS)?.unwrap_or_default() == content { Ok(()) } else { disk.replace(PEERS, &content) }
}

/// The file has no checksum: whoever is not meant refuses to answer.
fn peers_in(text: &str) -> Peers {
    let peer = |line: &str| {
        let mut words = line.split_whitespace();
        Some((u64::from_str_radix(words.next()?, 16).ok()?, words.map(str::to_owned).collect()))
    };
    text.lines().filter_map(peer).collect()
}
