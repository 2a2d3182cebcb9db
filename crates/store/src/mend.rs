//! A member whose state is damaged has another send it anew, before it takes part (`docs/decisions/0031-a-damaged-state-is-sent-anew.md`).
//!
//! A state is only what comes of committed entries. What a member has promised, its vote and the entries that it has acknowledged, is in its
//! log. So it stays who it is, and needs neither a leader nor a quorum for this: any state will do that its log can go on from.

use crate::current;
use crate::damage::{Damage, is_damage};
use crate::engine::{Disk, Engine, Purpose};
use crate::host::blocking_io;
use crate::identity::Identity;
use crate::link::{Lane, Link, Transport};
use crate::log;
use crate::node::Node;
use crate::retired::Retired;
use crate::snapshot;
use crate::state::State;
use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use openraft::async_runtime::WatchReceiver;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tricorn_proto::etcdserverpb::{AlarmMember, AlarmType};
use tricorn_proto::peer;

/// The other members, a line each: the id in hexadecimal, then the peer URLs. The state knows them too, but cannot be asked when it matters.
pub(crate) const PEERS: &str = "peers";
/// How long another member may take to say how far it is.
const ASK: Duration = Duration::from_secs(2);
/// One that has sent nothing of its state for so long is given up.
const SILENCE: Duration = Duration::from_secs(30);
/// Between two lines about how much has come.
const PROGRESS: Duration = Duration::from_secs(10);

/// A member that has not begun to take part.
pub(crate) struct Starting<'a> {
    pub identity: &'a Identity,
    pub disk: &'a Arc<dyn Disk>,
    pub log: &'a Arc<dyn Engine>,
    pub damage: &'a Arc<Damage>,
    pub transport: &'a dyn Transport,
    /// Ends the wait for a state.
    pub stop: &'a CancellationToken,
}

impl Starting<'_> {
    /// Has `open` open the state: another member's, where this one's is damaged. If none is to be had, its own, as far as that can be read.
    pub async fn state(&self, open: impl Fn() -> io::Result<State> + Clone + Send + 'static) -> io::Result<State> {
        let (damage, log) = (self.damage.clone(), self.log.clone());
        let (noted, purged) = blocking_io(move || Ok((damage.recall()?, log::purged(log.as_ref())?.map(|purged| purged.index)))).await?;
        let open = move || open().and_then(|state| reaches(state, purged));
        let reason = match noted {
            Some(reason) => reason,
            None => match blocking_io(open.clone()).await {
                Err(error) if is_damage(&error) => error.to_string(),
                opened => return opened,
            },
        };
        tracing::error!(%reason, "the state is damaged: asking the other members for theirs");
        let fetched = self.stop.run_until_cancelled(self.fetch(purged.unwrap_or(0), &reason)).await;
        let fetched =
            fetched.ok_or_else(|| io::Error::other("stopped before another member had sent its state: the next start asks again"))?;
        let (damage, log, me) = (self.damage.clone(), self.log.clone(), self.identity.member_id);
        blocking_io(move || {
            let state = open().map_err(|error| match &fetched {
                Ok(()) => error,
                Err(why) => {
                    io::Error::new(error.kind(), format!("{error}; no other member has sent its state in the place of this: {why}"))
                }
            })?;
            // Also where none has come now: one may have before a crash.
            if let Some(applied) = state.position()?.applied {
                log::fit(log.as_ref(), applied, me)?;
            }
            match fetched {
                Ok(()) => damage.clear()?,
                Err(why) => tracing::error!(%why, "no other member has sent its state: going on with the damaged one"),
            }
            Ok(state)
        })
        .await
    }

    /// Puts the state of another member that has applied `index` in the place of this one's; or says of each why not.
    async fn fetch(&self, index: u64, reason: &str) -> Result<(), String> {
        let (disk, log) = (self.disk.clone(), self.log.clone());
        let known = blocking_io(move || Ok((disk.read(PEERS)?, log::is_pristine(log.as_ref())?))).await;
        let (peers, has_no_log) = known.map_err(|error| error.to_string())?;
        if has_no_log {
            return Err("its log is gone, too".into());
        }
        let peers = peers_in(&String::from_utf8_lossy(&peers.unwrap_or_default()));
        let mut answers = join_all(peers.iter().map(async |(id, urls)| (*id, self.ask(*id, urls).await))).await;
        answers.sort_by_key(|(_, answer)| std::cmp::Reverse(answer.as_ref().map_or(0, |(_, applied)| *applied)));
        let mut refusals = Vec::new();
        for (member, answer) in answers {
            let member = format!("{member:x}");
            match async { self.take(answer?.0.as_ref(), index, reason).await }.await {
                Ok(revision) => {
                    tracing::info!(from = member, revision, "the state has been sent anew");
                    return Ok(());
                }
                Err(error) => refusals.push(format!("{member}: {error}")),
            }
        }
        Err(if refusals.is_empty() { "none is known".into() } else { refusals.join(", ") })
    }

    /// A link to a member that counts this one among its group, and how far that has applied.
    async fn ask(&self, member: u64, urls: &[String]) -> io::Result<(Arc<dyn Link>, u64)> {
        let link = self.transport.link(Some(member), urls, Lane::Bulk);
        let mut answer = link.group(ASK).await;
        for _next_url in urls.iter().skip(1) {
            if answer.is_err() {
                answer = link.group(ASK).await;
            }
        }
        let group = answer.map_err(io::Error::other)?;
        let knows_me = group.membership.unwrap_or_default().members.iter().any(|known| known.id == self.identity.member_id);
        if group.cluster_id != self.identity.cluster_id || !knows_me {
            return Err(io::Error::other("this member is not in its group"));
        }
        Ok((link, group.applied))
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
        let (engine, unless_kept) = blocking_io(move || {
            let name = current::unused(disk.as_ref())?;
            disk.remove(&name)?;
            let engine = disk.open(&name, Purpose::State)?;
            Ok((engine.clone(), Retired { name, engine: Some(engine), disk, _place: None }))
        })
        .await?;
        let (head, mut fresh) = snapshot::receive(engine, unless_kept, self.identity.cluster_id, chunks.boxed()).await?;
        let (damage, reason) = (self.damage.clone(), reason.to_owned());
        blocking_io(move || {
            // Until the log has been made to fit.
            damage.note(&reason)?;
            // Even if the rest fails, it may be found named.
            fresh.engine = None;
            current::write(fresh.disk.as_ref(), &fresh.name)
        })
        .await?;
        Ok(head.revision)
    }
}

/// A state that has lost its files, or the end of their list, opens as an earlier one. That is damage if the log no longer reaches back to it.
fn reaches(state: State, purged: Option<u64>) -> io::Result<State> {
    let applied = state.position()?.applied.map(|applied| applied.index);
    let Some(purged) = purged.filter(|purged| applied < Some(*purged)) else { return Ok(state) };
    let what = format!("the state is damaged: it ends with entry {}, and the log begins behind {purged}", applied.unwrap_or(0));
    Err(io::Error::new(io::ErrorKind::InvalidData, what))
}

/// Whether a member keeps its state to itself. One that knows of damage may have lost rows; one that holds
/// something else than the others would make a majority of that.
pub(crate) fn is_unfit(node: &Node) -> bool {
    node.state.damage.is_noted() || node.state.room().alarms.contains(&AlarmMember { member_id: node.id, alarm: AlarmType::Corrupt.into() })
}

/// A member's state, for one whose own is damaged.
pub(crate) fn give(node: Arc<Node>, request: peer::StateRequest) -> BoxStream<'static, io::Result<peer::SnapshotChunk>> {
    let begun = async move {
        if is_unfit(&node) {
            return Err(io::Error::other("its state is damaged, too"));
        }
        // One member is away already: this one is not to end, too, for what nobody else wants to read.
        let (head, chunks) = snapshot::send(&node.state, node.cluster_id, snapshot::stream_rows, None, Damage::remark).await?;
        if head.position.applied.is_none_or(|applied| applied.index < request.index) {
            return Err(io::Error::other(format!("it has not applied entry {} yet", request.index)));
        }
        Ok(ReceiverStream::new(chunks).map_ok(|data| peer::SnapshotChunk { meta: None, data }))
    };
    futures::stream::once(begun).try_flatten().boxed()
}

/// Keeps [`PEERS`] true, until the member stops.
pub(crate) async fn remember_peers(node: Arc<Node>) {
    let (mut metrics, mut written) = (node.raft.server_metrics(), None);
    loop {
        let members = metrics.borrow_and_update().membership_config.clone();
        // At first Raft may name nobody, or a group from before this member's time.
        if members.get_node(&node.id).is_some() && written.as_ref() != Some(&members) {
            let (disk, me, all) = (node.state.disk.clone(), node.id, members.clone());
            match blocking_io(move || write_peers(disk.as_ref(), me, all.nodes().map(|(id, member)| (*id, &member.peer_urls[..])))).await {
                Ok(()) => written = Some(members),
                Err(error) => tracing::warn!(%error, "who the other members are could not be written down"),
            }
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
fn peers_in(text: &str) -> Vec<(u64, Vec<String>)> {
    let peer = |line: &str| {
        let mut words = line.split_whitespace();
        Some((u64::from_str_radix(words.next()?, 16).ok()?, words.map(str::to_owned).collect()))
    };
    text.lines().filter_map(peer).collect()
}
