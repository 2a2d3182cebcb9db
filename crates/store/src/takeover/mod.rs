//! Members that are started in the data directories of an etcd group go on where that has stopped, under its ids.
//!
//! They wait until all voters are here, and then shut etcd out, so that its logs stay as they are. The one whose log is most up to date has
//! all that was ever committed (Raft, section 5.4.1). It alone makes a state of its files, and the others fetch that: they hold the same, however
//! far their own databases had come (`docs/decisions/0033-etcd-is-taken-over.md`).

mod dir;
mod former;
mod group;
mod replay;
mod step;
mod wal;

pub(crate) use dir::is_due;
pub use dir::shut_out_etcd;
pub use wal::inspect_etcd_log;

use crate::config::StoreConfig;
use crate::damage::Damage;
use crate::engine::{Disk, Purpose};
use crate::error::{Error, Result};
use crate::grpc::{self, GrpcTransport};
use crate::host::blocking_io;
use crate::identity::{FORMAT, Identity};
use crate::link::{Lane, Transport};
use crate::mend::Starting;
use crate::position::Position;
use crate::types::{LogId, from_wire, member_of, to_wire};
use crate::{Store, current, log, start};
use dir::Dir;
use former::Former;
use futures::future::join_all;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use step::{Heard, Step};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tricorn_proto::takeover::Standing;

/// How long another member may take to say where it stands.
const ASK: Duration = Duration::from_secs(1);
/// Between two rounds of that.
const AGAIN: Duration = Duration::from_millis(200);
/// After a state has not come.
const REST: Duration = Duration::from_secs(3);

/// Makes the directory this member's, unless it is. A start that has ended half way is done again.
pub(crate) async fn run(config: &StoreConfig, wal_dir: Option<&Path>, transport: &GrpcTransport) -> Result<()> {
    let Some(path) = config.disk.dir() else { return Err(Error::Config("an etcd's data are in a directory".into())) };
    let dir = Dir::new(path, wal_dir, config.disk.clone());
    let refuse =
        |error| Error::DataDir { path: path.display().to_string(), reason: format!("the data of an etcd are not taken over: {error}") };
    if !Store::has_begun(path) {
        let (there, is_forced) = (dir.clone(), config.force_new_cluster);
        let former = Arc::new(blocking_io(move || Former::read(&there, is_forced)).await.map_err(refuse)?);
        let (cluster_id, member_id) = (former.cluster_id, former.member_id);
        let identity = Identity { format: FORMAT, cluster_id, member_id, name: config.name.clone(), has_log: true };
        transport.belongs_to(cluster_id);
        let (standing, told) = watch::channel(Standing::default());
        let (mut listeners, stop) = (start::listen(&config.peer_listen).await?, CancellationToken::new());
        // Others are not to shut etcd out because one is here that goes on alone.
        listeners.retain(|_| !is_forced);
        let _when_dropped = stop.drop_guard_ref();
        let served =
            grpc::serve(listeners, config.peer_tls.as_ref(), grpc::taking_over(cluster_id, member_id, told), Arc::default(), &stop);
        let taken = Takeover { config, transport, dir: dir.clone(), former, identity, standing }.run().await;
        // The member itself is to listen there.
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
    former: Arc<Former>,
    identity: Identity,
    standing: watch::Sender<Standing>,
}

impl Takeover<'_> {
    async fn run(self) -> io::Result<()> {
        let members: Vec<String> = self.former.group.members.keys().map(|id| self.former.group.describe(*id)).collect();
        tracing::info!(?members, last_entry = self.former.last.index, "this is the data directory of an etcd: taking it over");
        if self.dir.is_shut() || self.config.force_new_cluster {
            self.shut().await?;
        }
        let stopped = || io::Error::other("stopped before that was done: the next start goes on with it");
        let is_first =
            self.config.force_new_cluster || self.config.give_up.run_until_cancelled(self.agree()).await.ok_or_else(stopped)??;
        let Self { dir: Dir { disk, .. }, former, identity, .. } = self;
        blocking_io(move || {
            let applied = if is_first { found(&former, disk.as_ref())? } else { Position::stored(disk.as_ref())?.applied };
            log::replace(disk.as_ref(), applied.ok_or_else(|| io::Error::other("the state is empty"))?, identity.member_id)?;
            // Last: without it all is done again.
            identity.write(disk.as_ref()).map_err(io::Error::other)
        })
        .await
    }

    /// Returns whether this member is to make the state. If not, it has fetched one.
    async fn agree(&self) -> io::Result<bool> {
        let (group, me) = (&self.former.group, self.identity.member_id);
        let mut said = None;
        loop {
            let others = group.members.iter().filter(|(id, _)| **id != me);
            let heard = join_all(others.map(async |(id, member)| (*id, self.hear(*id, &member.peer_urls).await))).await;
            let last = self.standing.borrow().last.map(from_wire);
            let step = step::next(me, last, &group.voters, &heard.into_iter().collect());
            let is_news = said.replace(step.clone()).as_ref() != Some(&step);
            match step {
                Step::Shut => {
                    self.shut().await?;
                    continue;
                }
                Step::Found => return Ok(true),
                Step::Fetch(from) => match self.fetch(&from).await {
                    Ok(()) => return Ok(false),
                    Err(why) => {
                        tracing::warn!(%why, "the state has not come, and is asked for again");
                        tokio::time::sleep(REST).await;
                    }
                },
                Step::Refuse(why) => return Err(io::Error::other(why)),
                Step::AwaitVoters(missing) if is_news => {
                    let missing: Vec<String> = missing.into_iter().map(|id| group.describe(id)).collect();
                    let can_go_back = last.is_none();
                    tracing::warn!(?missing, can_go_back, "waiting until Tricorn runs in the place of etcd on all voters");
                }
                Step::AwaitState(from) if is_news => tracing::info!(from = group.describe(from), "waiting for the state"),
                Step::AwaitVoters(_) | Step::AwaitState(_) => {}
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    async fn hear(&self, member: u64, urls: &[String]) -> Heard {
        if let Some(standing) = self.transport.standing(member, urls, ASK).await {
            return standing.last.map(from_wire).map_or(Heard::Here, Heard::Shut);
        }
        let ask = async |url| self.transport.link(Some(member), std::slice::from_ref(url), Lane::Control).group(ASK).await.ok();
        let mut groups = join_all(urls.iter().map(ask)).await.into_iter().flatten();
        // At first Raft may name nobody.
        let Some(group) = groups.find(|group| group.cluster_id == self.identity.cluster_id && member_of(group, member).is_some()) else {
            return Heard::Silent;
        };
        let me = self.identity.member_id;
        let votes = group.membership.iter().flat_map(|members| &members.voters).any(|voters| voters.ids.contains(&me));
        Heard::Running { votes: member_of(&group, me).map(|_| votes) }
    }

    /// Shuts etcd out, and only then says how far its log goes.
    async fn shut(&self) -> io::Result<()> {
        let dir = self.dir.clone();
        blocking_io(move || dir.shut()).await?;
        self.standing.send_replace(Standing { last: Some(to_wire(self.former.last)) });
        Ok(())
    }

    async fn fetch(&self, from: &[u64]) -> Result<(), String> {
        let members = self.former.group.members.iter().filter(|(id, _)| from.contains(id));
        let peers = members.map(|(id, member)| (*id, member.peer_urls.clone())).collect();
        let Self { config, transport, dir: Dir { disk, .. }, identity, .. } = self;
        let damage = Arc::new(Damage::new(disk.clone()));
        let starting = Starting { identity, disk, damage: &damage, transport: *transport, stop: &config.give_up, patience: ASK };
        starting.fetch(&peers, 0, "it is being taken over").await?;
        blocking_io(move || damage.clear()).await.map_err(|error| error.to_string())
    }
}

/// Makes the state that the group begins with, and returns the entry that it goes up to.
fn found(former: &Former, disk: &dyn Disk) -> io::Result<Option<LogId>> {
    let engine = disk.open(current::FIRST, Purpose::State)?;
    former.import(engine.as_ref())?;
    let revision = replay::apply(engine.as_ref(), &former.alarms, &former.unapplied)?;
    let position = Position::behind(Some(former.end), former.group.voters.clone(), former.group.members.clone())?;
    position.store(engine.as_ref())?;
    tracing::info!(revision, replayed = former.unapplied.len(), "the group goes on from this member's data");
    Ok(position.applied)
}
