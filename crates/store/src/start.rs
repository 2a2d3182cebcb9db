//! Bringing a member up: who it is, what it has, whom it talks to.

use crate::config::{AutoCompaction, Bootstrap, InitialMember, PeerListen, StoreConfig, Timing};
use crate::corruption::Moment;
use crate::counters::Counters;
use crate::damage::Damage;
use crate::engine::Disk;
use crate::error::{Error, Result};
use crate::grpc::{self, GrpcTransport, Spares};
use crate::handler::Handler;
use crate::identity::{self, FORMAT, Identity};
use crate::leadership::{self, Leadership};
use crate::link::{Lane, Links, Transport};
use crate::log::Log;
use crate::machine::StateMachine;
use crate::mend::{self, Starting};
use crate::network::Networks;
use crate::node::{Node, Raft};
use crate::passwords::Passwords;
use crate::retired::{self, Remover};
use crate::state::State;
use crate::store::Store;
use crate::tokens::Tokens;
use crate::types::{Member, member_of};
use crate::worker::Worker;
use crate::{
    compactor, corruption, divergence, force, heartbeats, host, leases, members, peers, proposer, reads, removal, scrub, space, succession,
    takeover, trim, watchdog,
};
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, SnapshotPolicy};
use ring::digest::{Context, SHA256};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, RwLock, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tricorn_proto::peer;

/// How long a member that joins waits for the group to know it.
const JOIN: Duration = Duration::from_secs(30);
/// How long a member is asked who is in the group.
const ASK: Duration = Duration::from_secs(2);

/// The group as this member founds it, when it does.
type Founders = Option<BTreeMap<u64, Member>>;

fn hashed(parts: &[&str]) -> u64 {
    let mut digest = Context::new(&SHA256);
    for part in parts {
        digest.update(&(part.len() as u64).to_be_bytes());
        digest.update(part.as_bytes());
    }
    let bytes = digest.finish();
    let mut head = [0; 8];
    head.copy_from_slice(&bytes.as_ref()[..8]);
    // Ids are shown and sent as positive numbers by some clients.
    (u64::from_be_bytes(head) >> 1).max(1)
}

/// The id that every founder computes for a member.
pub(crate) fn founder_id(member: &InitialMember, token: &str) -> u64 {
    let mut parts = vec![token, member.name.as_str()];
    let mut urls: Vec<&str> = member.peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    parts.extend(urls);
    hashed(&parts)
}

/// The id that every founder computes for the cluster.
pub(crate) fn founded_cluster(ids: impl Iterator<Item = u64>, token: &str) -> u64 {
    let mut ids: Vec<String> = ids.map(|id| format!("{id:x}")).collect();
    ids.sort_unstable();
    let mut parts = vec![token];
    parts.extend(ids.iter().map(String::as_str));
    hashed(&parts)
}

pub(crate) fn random_id() -> u64 {
    (host::random() >> 1).max(1)
}

fn raft_config(config: &StoreConfig) -> Result<Config> {
    if config.limits.request_bytes > REQUEST_BYTES {
        return Err(Error::Config(format!(
            "--max-request-bytes may be {REQUEST_BYTES} at most: a larger write could not be sent to other members"
        )));
    }
    let timing = &config.timing;
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let raft = Config {
        cluster_name: "tricorn".into(),
        heartbeat_interval: millis(timing.heartbeat),
        // See `heartbeats`.
        enable_tick: false,
        // Who has just answered to entries needs none. Not for longer with a longer interval, which others may not have.
        heartbeat_min_interval: Some(millis(timing.heartbeat.min(Timing::default().heartbeat) / 4)),
        election_timeout_min: millis(timing.election.0),
        election_timeout_max: millis(timing.election.1),
        install_snapshot_timeout: 600_000,
        max_payload_entries: 1024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_entries),
        // See `trim`.
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: timing.keep_entries.max(1000),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        // A follower whose disk has lost the end of its log is sent it again. Without this the leader goes on from where it believes the
        // follower to be, and the follower stays behind, without a word, until somebody else leads.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    raft.validate().map_err(|error| Error::Config(error.to_string()))
}

pub(crate) async fn listen(listen: &PeerListen) -> Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    match listen {
        PeerListen::Nowhere => {}
        PeerListen::Addresses(addresses) => {
            for address in addresses {
                let bound = TcpListener::bind(address).await;
                listeners.push(bound.map_err(|error| Error::disk(format!("listen for peers on {address}"), &error))?);
            }
        }
        PeerListen::Listener(listener) => {
            let adopted = listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener.try_clone()?));
            listeners.push(adopted.map_err(|error| Error::disk("take over the peer socket", &error))?);
        }
    }
    Ok(listeners)
}

/// Finds out who this member is, and with whom it founds a group. What its directory says counts; how it begins is only looked at when it
/// does, as etcd has it.
async fn identify(
    known: Option<Identity>,
    config: &StoreConfig,
    disk: &dyn Disk,
    transport: &dyn Transport,
) -> Result<(Identity, Founders)> {
    let identity = match known {
        Some(known) if known.name == config.name => known,
        known => {
            let identity = match known {
                Some(known) => Identity { name: config.name.clone(), ..known },
                None => config.give_up.run_until_cancelled(begin(config, disk, transport)).await.ok_or(Error::Stopped)??,
            };
            identity.write(disk)?;
            identity
        }
    };
    let founders = if identity.has_log { None } else { founders(config, identity.member_id) };
    Ok((identity, founders))
}

/// Those that begin a group together, if this member is one of them.
fn founders(config: &StoreConfig, me: u64) -> Founders {
    match &config.bootstrap {
        Bootstrap::Alone => {
            let alone = Member { name: config.name.clone(), peer_urls: config.peer_urls.clone(), ..Member::default() };
            Some(BTreeMap::from([(me, Member { client_urls: config.client_urls.clone(), ..alone })]))
        }
        Bootstrap::Group { members, token } => Some(members.iter().map(|member| (founder_id(member, token), member.into())).collect()),
        Bootstrap::Join { .. } | Bootstrap::Takeover { .. } => None,
    }
}

/// Who a member is that has nothing yet. It notes at once who the others are: Raft may tell it only with a snapshot.
async fn begin(config: &StoreConfig, disk: &dyn Disk, transport: &dyn Transport) -> Result<Identity> {
    let new = |cluster_id, member_id| Identity { format: FORMAT, cluster_id, member_id, name: config.name.clone(), has_log: false };
    let unwritten = |error| Error::disk(format!("write {} in {}", mend::PEERS, disk.location()), &error);
    match &config.bootstrap {
        Bootstrap::Alone => Ok(new(random_id(), random_id())),
        Bootstrap::Group { members: all, token } => {
            for member in all {
                members::check_urls(&member.peer_urls)?;
            }
            let is_here = |member: &InitialMember| member.peer_urls.iter().any(|url| config.peer_urls.contains(url));
            let me = all.iter().find(|member| if member.name.is_empty() { is_here(member) } else { member.name == config.name });
            let me = me.ok_or_else(|| Error::Config(format!("member {} is not in its own initial group", config.name)))?;
            let cluster_id = founded_cluster(all.iter().map(|member| founder_id(member, token)), token);
            let identity = new(cluster_id, founder_id(me, token));
            refuse_who_has_begun(&identity, me, all, transport).await?;
            let members = all.iter().map(|member| (founder_id(member, token), &member.peer_urls[..]));
            mend::write_peers(disk, identity.member_id, members).map_err(unwritten)?;
            Ok(identity)
        }
        Bootstrap::Join { peers } => {
            let (cluster_id, me, all) = ask_who_i_am(config, transport, peers).await?;
            mend::write_peers(disk, me, all.iter().map(|member| (member.id, &member.peer_urls[..]))).map_err(unwritten)?;
            Ok(new(cluster_id, me))
        }
        Bootstrap::Takeover { .. } => Err(Error::Config("an etcd is taken over only by members that reach each other over gRPC".into())),
    }
}

/// A member that has promised votes and acknowledged writes, and comes back without them, would let the group lose what the others were told:
/// the others know that it was there. Where none of them can be reached nobody can tell, and it begins, as with etcd. One that
/// began alone ends when the group finds it: see `handler`.
async fn refuse_who_has_begun(identity: &Identity, own: &InitialMember, all: &[InitialMember], transport: &dyn Transport) -> Result<()> {
    let others = all.iter().filter(|member| *member != own);
    let links: Vec<_> = others.map(|member| transport.link(None, &member.peer_urls, Lane::Control)).collect();
    for answer in futures::future::join_all(links.iter().map(|link| link.group(ASK))).await {
        let Ok(group) = answer else { continue };
        match member_of(&group, identity.member_id) {
            _ if group.cluster_id != identity.cluster_id => {}
            Some(me) => refuse_again(me, "")?,
            // Enough such founders would elect a leader of their own.
            None if group.committed && group.membership.as_ref().is_some_and(|all| !all.members.is_empty()) => {
                let text = "has been removed from the cluster: add it anew, and start it with --initial-cluster-state existing";
                return Err(Error::Config(format!("member {:x} {text}", identity.member_id)));
            }
            None => {}
        }
        let members = group.membership.unwrap_or_default().members;
        // A group that has been restored or taken over has other ids than its flags would give it.
        let mut here = members.iter().filter(|member| member.peer_urls.iter().any(|url| own.peer_urls.contains(url)));
        here.try_for_each(|me| refuse_again(me, "; to begin another cluster at these addresses, first stop all members of that one"))?;
        // Lists that are looked up change, and others have begun with an earlier one. And one may have been forced to go on alone.
        if group.cluster_id != identity.cluster_id {
            return Err(Error::Config(format!(
                "one of the initial members has begun cluster {:x}, alone or with others: add this one there unless it is listed, and start it with --initial-cluster-state existing",
                group.cluster_id
            )));
        }
    }
    Ok(())
}

/// Only a member that has run has told the group where its clients find it.
fn refuse_again(me: &peer::Member, or_else: &str) -> Result<()> {
    if me.client_urls.is_empty() {
        return Ok(());
    }
    Err(Error::Config(format!(
        "member {:x} has already been bootstrapped, and its data is not here: bring back its data directory (never an older copy), or remove the member and add it anew{or_else}",
        me.id
    )))
}

/// Asks the group, by peer URL, which of its members this one is: the ids of the cluster and of this one, and all members.
async fn ask_who_i_am(config: &StoreConfig, transport: &dyn Transport, peers: &[String]) -> Result<(u64, u64, Vec<peer::Member>)> {
    let deadline = tokio::time::Instant::now() + JOIN;
    let peers: Vec<_> = peers.iter().filter(|peer| !config.peer_urls.contains(peer)).collect();
    let (mut last, mut has_warned) = (Error::MemberNotFound, false);
    while tokio::time::Instant::now() < deadline {
        let ask = async |peer: &&String| {
            let answer = transport.link(None, std::slice::from_ref(peer), Lane::Control).group(ASK).await;
            answer.map_err(|error| Error::Config(format!("ask {peer} who is in the group: {error}")))
        };
        let mut groups = Vec::new();
        for answer in futures::future::join_all(peers.iter().map(ask)).await {
            match answer {
                Ok(group) => groups.push(group),
                Err(error) => last = error,
            }
        }
        for group in best_informed(groups) {
            let members = group.membership.unwrap_or_default().members;
            let Some(me) = members.iter().find(|member| member.peer_urls.iter().any(|url| config.peer_urls.contains(url))) else {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(urls = ?config.peer_urls, "no member has these peer URLs yet: waiting for `member add`");
                }
                last = Error::MemberNotFound;
                continue;
            };
            refuse_again(me, "")?;
            if group.committed {
                return Ok((group.cluster_id, me.id, members));
            }
            // Another leader may undo it, and whoever adds this member again gives it another id.
            last = Error::Unhealthy("the last change of members is not committed".into());
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    Err(last)
}

/// One answer for each cluster. A member that is cut off may list one that has been replaced, or not know that one has run, and has lost its data.
fn best_informed(mut groups: Vec<peer::GroupReply>) -> Vec<peer::GroupReply> {
    groups.sort_by_key(|group| std::cmp::Reverse((group.leader != 0, group.membership_index, group.committed)));
    let mut clusters = BTreeSet::new();
    groups.retain(|group| clusters.insert(group.cluster_id));
    groups
}

/// The largest request, with room beside it for the other entries of a message.
const REQUEST_BYTES: usize = crate::grpc::MESSAGE_BYTES - (4 << 20);

/// Starts a member that reaches the others over gRPC.
pub(crate) async fn start(config: StoreConfig) -> Result<Store> {
    if !config.has_own_thread {
        return start_here(config).await;
    }
    let (thread, runtime) = Worker::runtime("raft").await.map_err(|error| Error::Raft(format!("start its thread: {error}")))?;
    match runtime.spawn(start_here(config)).await.unwrap_or_else(|error| Err(Error::Raft(format!("start: {error}")))) {
        Ok(store) => {
            let watchdog = runtime.spawn(watchdog::over_runtime(store.node().clone(), Handle::current()));
            Ok(store.owning(watchdog, thread))
        }
        Err(error) => {
            thread.finish().await;
            Err(error)
        }
    }
}

async fn start_here(config: StoreConfig) -> Result<Store> {
    let transport = Arc::new(GrpcTransport::new(config.peer_tls.as_ref().map(|tls| &tls.client), config.peer_source));
    if let Bootstrap::Takeover { wal_dir } = &config.bootstrap {
        // What would keep the member from running is to be known before etcd is shut out.
        raft_config(&config)?;
        takeover::run(&config, wal_dir.as_deref(), &transport).await?;
    }
    let spares = transport.spares.clone();
    start_on(config, transport, spares).await
}

/// Starts a member on a transport, which uses `spares` or not.
pub(crate) async fn start_on(mut config: StoreConfig, transport: Arc<dyn Transport>, spares: Arc<Spares>) -> Result<Store> {
    let disk = config.disk.clone();
    let raft_config = Arc::new(raft_config(&config)?);
    if config.force_new_cluster {
        let mine = Member { name: config.name.clone(), peer_urls: config.peer_urls.clone(), ..Member::default() };
        let disk = disk.clone();
        host::blocking(move || force::alone(disk.as_ref(), &mine)).await.map_err(|_| Error::Stopped)??;
    }
    let known = Identity::read(disk.as_ref())?;
    // A new member has just been found by its address: to ask again would wait once more for all who are silent.
    let may_have_moved = known.is_some();
    let (identity, founders) = identify(known, &config, disk.as_ref(), transport.as_ref()).await?;
    transport.belongs_to(identity.cluster_id);
    let counters = Arc::new(Counters::default());
    let (remover, to_remove) = Remover::new();
    let unusable = |error: std::io::Error| Error::disk(format!("open {}", disk.location()), &error);
    let damage = Arc::new(Damage::new(disk.clone()));
    let open = {
        let (disk, damage, counters, remover, token_ttl) = (disk.clone(), damage.clone(), counters.clone(), remover, config.auth.token_ttl);
        move || State::open(disk.clone(), damage.clone(), counters.clone(), Tokens::new(token_ttl), remover.clone())
    };
    let (stop, patience) = (&config.give_up, config.timing.request);
    let starting = Starting { identity: &identity, disk: &disk, damage: &damage, transport: transport.as_ref(), stop, patience };
    let (log, state) = starting.open(open).await.map_err(unusable)?;
    let (state, peers) = (Arc::new(state), starting.peers().await.unwrap_or_default());
    // Only now is it certain that no earlier build is still running here. Nothing has been applied yet.
    if identity.format != FORMAT {
        Identity { format: FORMAT, ..identity.clone() }.write(disk.as_ref())?;
    }
    let links = Arc::new(Links::new(transport));
    peers.iter().for_each(|(id, urls)| links.learn(*id, urls));
    if config.corruption_checks.at_start {
        corruption::check_at_start(identity.member_id, &state, &links, disk.location()).await?;
    }
    // Not sooner: others who start at the same time would wait for answers here.
    let listeners = listen(&std::mem::replace(&mut config.peer_listen, PeerListen::Nowhere)).await?;
    let failure = damage.failure.clone();
    let (log, log_worker) = Log::open(log, counters.clone(), failure.clone()).await.map_err(unusable)?;
    let pristine = log.is_pristine();
    let stop = CancellationToken::new();
    let networks = Networks::new(links.clone(), counters.clone(), config.timing.election.1, stop.clone());
    let mut workers = vec![log_worker];
    let run = async {
        if pristine && (identity.has_log || state.position()?.applied.is_some()) {
            let what = "the log is gone, and with it what this member has promised to the others: bring the directory raft back, or, if \
                        it is gone for good, make a file raft.lost in the data directory to have all sent anew; where this member is all that is \
                        left, force a new cluster of what its state holds, or restore a snapshot if that is gone too";
            return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, what));
        }
        let (machine, apply_worker) = StateMachine::start(state.clone(), &identity, log.last())?;
        workers.push(apply_worker);
        workers.push(retired::start(to_remove)?);
        let is_running = machine.is_running.clone();
        let raft = Raft::new(identity.member_id, raft_config, networks, log.clone(), machine).await.map_err(std::io::Error::other)?;
        is_running.store(true, Ordering::Relaxed);
        Ok(raft)
    };
    let raft = match run.await {
        Ok(raft) => raft,
        Err(error) => {
            // Whoever ends the process because of it must not find a database in use.
            for worker in workers {
                worker.finish().await;
            }
            return Err(unusable(error));
        }
    };
    let (barriers, readers) = mpsc::channel(reads::QUEUE);
    let (indices, questions) = mpsc::channel(reads::QUEUE);
    let (proposals, proposed) = proposer::queue();
    let (relayed, standing) = watch::channel(raft.server_metrics().borrow_watched().clone());
    let node = Arc::new(Node {
        id: identity.member_id,
        cluster_id: identity.cluster_id,
        request_timeout: config.timing.request,
        election_timeout: config.timing.election.1,
        limits: config.limits,
        quota_bytes: config.quota_bytes,
        raft,
        standing,
        log,
        state,
        passwords: Passwords::new(config.auth.bcrypt_cost),
        links,
        counters,
        leadership: watch::Sender::new(Leadership::default()),
        failure,
        heard: watch::Sender::new(tokio::time::Instant::now()),
        told: AtomicI64::new(0),
        has_caught_up: AtomicBool::new(false),
        headroom: AtomicU64::new(u64::MAX),
        reclaimed: AtomicI64::new(0),
        refused: AtomicUsize::new(0),
        handed_over: AtomicU64::new(0),
        doomed: AtomicU64::new(0),
        own: Member { name: config.name, client_urls: config.client_urls, ..Member::default() },
        max_proposals: config.timing.max_proposals,
        max_apply_gap: config.timing.max_apply_gap,
        permits: Arc::new(Semaphore::new(config.timing.max_proposals)),
        barriers,
        indices,
        scans: Arc::new(Semaphore::new(crate::store::SCANS)),
        lookups: Arc::new(Semaphore::new(crate::store::LOOKUPS)),
        snapshots: Arc::new(Semaphore::new(crate::maintenance::SNAPSHOTS)),
        marking: RwLock::default(),
        proposals,
        changing: Mutex::default(),
        defragmenting: Arc::new(Semaphore::new(1)),
        stop: stop.clone(),
    });
    let handler = Arc::new(Handler::new(node.clone()));
    let mut tasks: Vec<JoinHandle<()>> = Vec::new();
    let enter = async {
        // First: a founder that has lost its data would vote for any candidate while it knows of no group.
        if let Some(founders) = founders.filter(|_| pristine) {
            found(&node, founders, &config.bootstrap).await?;
        } else if config.stays_put && may_have_moved {
            node.check_place(&config.peer_urls).await?;
        }
        tasks = grpc::serve(listeners, config.peer_tls.as_ref(), grpc::member(handler.clone()), spares, &stop).tasks;
        Ok(())
    };
    if let Err(error) = enter.await {
        let _it_failed_before = Store::new(node, handler, tasks, workers).shutdown().await;
        return Err(error);
    }
    tasks.push(vital(&node, identity::note_taking_part(node.clone(), identity)));
    tasks.push(vital(&node, leadership::relay(node.clone(), relayed)));
    tasks.push(vital(&node, leadership::follow(node.clone())));
    tasks.push(vital(&node, heartbeats::drive(node.clone(), config.timing.heartbeat)));
    tasks.push(vital(&node, peers::drive(node.clone())));
    tasks.push(vital(&node, succession::drive(node.clone())));
    tasks.push(vital(&node, reads::serve_barriers(node.clone(), readers)));
    tasks.push(vital(&node, reads::serve_indices(node.clone(), questions)));
    tasks.push(vital(&node, proposer::serve(node.clone(), proposed)));
    tasks.push(vital(&node, node.log.clone().keep_committed(stop.clone())));
    tasks.push(vital(&node, leases::drive(node.clone())));
    tasks.push(vital(&node, space::watch_disk(node.clone())));
    tasks.push(vital(&node, space::keep_room(node.clone())));
    tasks.push(vital(&node, trim::drive(node.clone(), config.timing)));
    if config.auto_compaction != AutoCompaction::Off {
        tasks.push(vital(&node, compactor::drive(node.clone(), config.auto_compaction)));
    }
    let (checks, turn) = (config.corruption_checks, Arc::new(Mutex::new(())));
    for (moment, period) in [(Moment::Newest, checks.newest_every), (Moment::Compacted, checks.compacted_every)] {
        if !period.is_zero() {
            tasks.push(vital(&node, corruption::drive(node.clone(), moment, period, turn.clone())));
        }
    }
    if !config.scrub_interval.is_zero() {
        tasks.push(vital(&node, scrub::drive(node.clone(), config.scrub_interval)));
    }
    tasks.push(vital(&node, divergence::drive(node.clone())));
    tasks.push(vital(&node, mend::remember_peers(node.clone())));
    tasks.push(vital(&node, members::drive(node.clone())));
    tasks.push(vital(&node, removal::drive(node.clone())));
    tasks.push(vital(&node, watchdog::over_apply(node.clone())));
    tasks.push(vital(&node, watchdog::over_log(node.clone())));
    Ok(Store::new(node, handler, tasks, workers))
}

async fn found(node: &Node, founders: BTreeMap<u64, Member>, bootstrap: &Bootstrap) -> Result<()> {
    // Those of its first start may have founded a group under this cluster's id.
    let are_others =
        matches!(bootstrap, Bootstrap::Group { token, .. } if founded_cluster(founders.keys().copied(), token) != node.cluster_id);
    if are_others || !founders.contains_key(&node.id) {
        let what =
            "was begun with another name, or other initial members, peer URLs or token, and holds no data yet: give those, or empty it";
        return Err(Error::DataDir { path: node.state.disk.location(), reason: what.into() });
    }
    node.raft.initialize(founders).await.map_err(|error| Error::Raft(format!("found the group: {error}")))
}

fn vital(node: &Node, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    host::spawn(node.failure.clone().guard(task))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_joins_believes_the_member_that_knows_most() {
        let group =
            |(cluster_id, leader, index)| peer::GroupReply { cluster_id, leader, membership_index: Some(index), ..Default::default() };
        // Behind; cut off with a change that will be undone; up to date; of another cluster.
        let heard = [(1, 7, 10), (1, 0, 30), (1, 7, 20), (2, 0, 1)].map(group);
        assert_eq!(best_informed(heard.to_vec()), heard[2..]);
    }
}
