//! Takes over a stopped etcd cluster in place: members start in its data directories and continue with its data and ids.
//!
//! They wait until all voters are present, and then fence etcd off so that its logs cannot change. The member with the most up-to-date log
//! has every committed entry (Raft, section 5.4.1). Only it builds a state from its files, and the others fetch that, so all hold the same
//! however far their own databases had come.

mod dir;
mod member;
mod membership;
mod plan;
mod replay;
mod wal;

pub(crate) use dir::is_due;
pub use dir::shut_out_etcd;
pub use wal::inspect_etcd_log;

use crate::config::StoreConfig;
use crate::data_dir::identity::{FORMAT, Identity};
use crate::data_dir::{current, has_member};
use crate::engine::{Disk, Purpose};
use crate::error::{Error, Result};
use crate::integrity::repair::Repair;
use crate::raft::log;
use crate::runtime::host::blocking_io;
use crate::state::damage::Damage;
use crate::state::position::Position;
use crate::transport::bind::listen;
use crate::transport::grpc;
use crate::transport::grpc::GrpcTransport;
use crate::transport::link::{Lane, Transport};
use crate::types::{LogId, from_wire, member_of, to_wire};
use dir::Dir;
use futures::future::join_all;
use member::EtcdMember;
use plan::{Action, PeerState};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tricorn_proto::takeover::Standing;

/// The timeout of a request for another member's progress.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two rounds of those requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a failed attempt to fetch the state.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(3);

/// Converts the directory, unless that is done. An interrupted takeover starts over.
pub(crate) async fn run(config: &StoreConfig, wal_dir: Option<&Path>, transport: &GrpcTransport) -> Result<()> {
    let Some(path) = config.disk.dir() else { return Err(Error::Config("taking over etcd requires a data directory".into())) };
    let dir = Dir::new(path, wal_dir, config.disk.clone());
    let refuse =
        |error| Error::DataDir { path: path.display().to_string(), reason: format!("the data of an etcd are not taken over: {error}") };
    if !has_member(path) {
        let (there, is_forced) = (dir.clone(), config.force_new_cluster);
        let etcd = Arc::new(blocking_io(move || EtcdMember::read(&there, is_forced)).await.map_err(refuse)?);
        let (cluster_id, member_id) = (etcd.cluster_id, etcd.member_id);
        let identity = Identity { format: FORMAT, cluster_id, member_id, name: config.name.clone(), has_log: true };
        transport.set_cluster_id(cluster_id);
        let (standing, reported) = watch::channel(Standing::default());
        let (mut listeners, stop) = (listen(&config.peer_listen).await?, CancellationToken::new());
        // A member that continues alone must not make the others fence etcd off.
        listeners.retain(|_| !is_forced);
        let _when_dropped = stop.drop_guard_ref();
        let served = grpc::serve(
            listeners,
            config.peer_tls.as_ref(),
            grpc::takeover_services(cluster_id, member_id, reported),
            Arc::default(),
            &stop,
        );
        let taken = Takeover { config, transport, dir: dir.clone(), etcd, identity, standing }.run().await;
        // Free the peer port for the member itself.
        stop.cancel();
        join_all(served.tasks).await;
        taken.map_err(refuse)?;
    }
    blocking_io(move || dir.keep()).await.map_err(|error| Error::disk(format!("put etcd's files aside in {}", path.display()), &error))
}

struct Takeover<'a> {
    config: &'a StoreConfig,
    transport: &'a GrpcTransport,
    dir: Dir,
    etcd: Arc<EtcdMember>,
    identity: Identity,
    standing: watch::Sender<Standing>,
}

impl Takeover<'_> {
    async fn run(self) -> io::Result<()> {
        let members: Vec<String> = self.etcd.group.members.keys().map(|id| self.etcd.group.describe(*id)).collect();
        tracing::info!(members = %members.join("; "), last_entry = self.etcd.last.index, "found an etcd data directory; taking it over");
        if self.dir.is_fenced() || self.config.force_new_cluster {
            self.fence().await?;
        }
        let stopped = || io::Error::other("stopped before the takeover was complete: the next start resumes it");
        let is_first =
            self.config.force_new_cluster || self.config.cancel_start.run_until_cancelled(self.agree()).await.ok_or_else(stopped)??;
        let Self { dir: Dir { disk, .. }, etcd, identity, .. } = self;
        blocking_io(move || {
            let applied = if is_first { build_state(&etcd, disk.as_ref())? } else { Position::stored(disk.as_ref())?.applied };
            log::replace(disk.as_ref(), applied.ok_or_else(|| io::Error::other("the state is empty"))?, identity.member_id)?;
            // Last: without the identity, the next start repeats everything.
            identity.write(disk.as_ref()).map_err(io::Error::other)
        })
        .await
    }

    /// Returns whether this member must build the state. If not, it has fetched one.
    async fn agree(&self) -> io::Result<bool> {
        let (group, me) = (&self.etcd.group, self.identity.member_id);
        let mut previous = None;
        loop {
            let others = group.members.iter().filter(|(id, _)| **id != me);
            let state = join_all(others.map(async |(id, member)| (*id, self.peer_state(*id, &member.peer_urls).await))).await;
            let last = self.standing.borrow().last.map(from_wire);
            let action = plan::next(me, last, &group.voters, &state.into_iter().collect());
            let is_new = previous.replace(action.clone()).as_ref() != Some(&action);
            match action {
                Action::Fence => {
                    self.fence().await?;
                    continue;
                }
                Action::BuildState => return Ok(true),
                Action::Fetch(from) => match self.fetch(&from).await {
                    Ok(()) => return Ok(false),
                    Err(why) => {
                        tracing::warn!(error = %why, "failed to fetch the state; retrying");
                        tokio::time::sleep(FETCH_RETRY_DELAY).await;
                    }
                },
                Action::Refuse(why) => return Err(io::Error::other(why)),
                Action::AwaitVoters(missing) if is_new => {
                    let missing: Vec<String> = missing.into_iter().map(|id| group.describe(id)).collect();
                    let can_go_back = last.is_none();
                    tracing::warn!(missing = %missing.join("; "), can_go_back, "waiting until Tricorn runs in place of etcd on all voters");
                }
                Action::AwaitState(from) if is_new => {
                    tracing::info!(from = group.describe(from), "waiting for the voter that imports etcd's data to send the state")
                }
                Action::AwaitVoters(_) | Action::AwaitState(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn peer_state(&self, member: u64, urls: &[String]) -> PeerState {
        if let Some(standing) = self.transport.standing(member, urls, STATUS_TIMEOUT).await {
            return standing.last.map(from_wire).map_or(PeerState::Waiting, PeerState::Fenced);
        }
        let query =
            async |url| self.transport.link(Some(member), std::slice::from_ref(url), Lane::Control).group(STATUS_TIMEOUT).await.ok();
        let mut groups = join_all(urls.iter().map(query)).await.into_iter().flatten();
        // At first Raft may report no members.
        let Some(group) = groups.find(|group| group.cluster_id == self.identity.cluster_id && member_of(group, member).is_some()) else {
            return PeerState::Silent;
        };
        let me = self.identity.member_id;
        let votes = group.membership.iter().flat_map(|members| &members.voters).any(|voters| voters.ids.contains(&me));
        PeerState::Running { votes: member_of(&group, me).map(|_| votes) }
    }

    /// Fences etcd off, and only then publishes the end of its log.
    async fn fence(&self) -> io::Result<()> {
        let dir = self.dir.clone();
        blocking_io(move || dir.fence()).await?;
        self.standing.send_replace(Standing { last: Some(to_wire(self.etcd.last)) });
        Ok(())
    }

    async fn fetch(&self, from: &[u64]) -> Result<(), String> {
        let members = self.etcd.group.members.iter().filter(|(id, _)| from.contains(id));
        let peers = members.map(|(id, member)| (*id, member.peer_urls.clone())).collect();
        let Self { config, transport, dir: Dir { disk, .. }, identity, .. } = self;
        let damage = Arc::new(Damage::new(disk.clone()));
        let starting =
            Repair { identity, disk, damage: &damage, transport: *transport, stop: &config.cancel_start, max_wait: STATUS_TIMEOUT };
        starting.fetch(&peers, 0, "it is being taken over").await?;
        blocking_io(move || damage.clear()).await.map_err(|error| error.to_string())
    }
}

/// Builds the cluster's initial state, and returns the entry that it covers.
fn build_state(etcd: &EtcdMember, disk: &dyn Disk) -> io::Result<Option<LogId>> {
    let engine = disk.open(current::FIRST, Purpose::State)?;
    etcd.import(engine.as_ref())?;
    let revision = replay::apply(engine.as_ref(), &etcd.alarms, &etcd.unapplied)?;
    let position = Position::behind(Some(etcd.end), etcd.group.voters.clone(), etcd.group.members.clone())?;
    position.store(engine.as_ref())?;
    tracing::info!(revision, replayed = etcd.unapplied.len(), "built the cluster's state from this member's etcd data");
    Ok(position.applied)
}
