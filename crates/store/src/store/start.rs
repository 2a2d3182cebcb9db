//! Starts a member: opens its data, builds its components and spawns their tasks.

use crate::apply;
use crate::apply::Applier;
use crate::auth::Authenticator;
use crate::auth::tokens::Tokens;
use crate::cluster::bootstrap::{check_peer_urls, identify, initialize_cluster};
use crate::cluster::membership::MembershipManager;
use crate::cluster::{force_new, persist, removal, watchdog};
use crate::config::{AutoCompaction, Bootstrap, PeerListen, StoreConfig};
use crate::data_dir::identity::Identity;
use crate::error::{Error, Result};
use crate::etcd_compat::takeover;
use crate::handler::{Handler, service};
use crate::integrity::corruption::CheckedRevision;
use crate::integrity::repair::Repair;
use crate::integrity::scrub::Scrubber;
use crate::integrity::{corruption, divergence};
use crate::lease::lessor::Lessor;
use crate::lease::manager::LeaseManager;
use crate::maintenance::backup::Backups;
use crate::maintenance::space::SpaceManager;
use crate::maintenance::{compactor, log_purge};
use crate::metrics::Counters;
use crate::raft::config::raft_config;
use crate::raft::errors::fatal_to_io;
use crate::raft::leadership::{Leadership, ServerMetrics};
use crate::raft::log::Log;
use crate::raft::network::Networks;
use crate::raft::node::{Raft, RaftNode};
use crate::raft::state_machine::StateMachine;
use crate::raft::{fast_election, heartbeats, leadership, probes};
use crate::read::linearizable::{LinearizableReads, ReadQueues};
use crate::read::own_writes::OwnWrites;
use crate::read::pool::ReadPool;
use crate::runtime::host;
use crate::runtime::worker::Worker;
use crate::state::damage::Damage;
use crate::state::retired::EngineRemover;
use crate::state::{State, retired};
use crate::store::{Inner, Store};
use crate::transport::bind::listen;
use crate::transport::grpc;
use crate::transport::grpc::{GrpcTransport, ReverseConnections};
use crate::transport::link::Transport;
use crate::transport::links::Links;
use crate::types::Member;
use crate::watch::WatchableStore;
use crate::write::batching::ProposalReceiver;
use crate::write::proposer::Proposer;
use openraft::async_runtime::WatchReceiver;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

/// Starts a member that reaches the others over gRPC.
pub(crate) async fn start(config: StoreConfig) -> Result<Store> {
    if !config.has_own_thread {
        return start_here(config).await;
    }
    let (thread, runtime) =
        Worker::runtime("raft").await.map_err(|error| Error::Raft(format!("failed to start the Raft thread: {error}")))?;
    match runtime.spawn(start_here(config)).await.unwrap_or_else(|error| Err(Error::Raft(format!("start: {error}")))) {
        Ok(store) => {
            let watchdog = runtime.spawn(watchdog::watch_runtime(store.node().clone(), store.inner.members.clone(), Handle::current()));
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
        // Find configuration errors before etcd is locked out of its directory.
        raft_config(&config)?;
        takeover::run(&config, wal_dir.as_deref(), &transport).await?;
    }
    let reverse = transport.reverse.clone();
    start_on(config, transport, reverse).await
}

/// Starts a member on a transport. Only the gRPC transport uses `reverse`.
pub(crate) async fn start_on(mut config: StoreConfig, transport: Arc<dyn Transport>, reverse: Arc<ReverseConnections>) -> Result<Store> {
    let disk = config.disk.clone();
    let raft_config = Arc::new(raft_config(&config)?);
    if config.force_new_cluster {
        let mine = Member { name: config.name.clone(), peer_urls: config.peer_urls.clone(), ..Member::default() };
        let disk = disk.clone();
        host::blocking(move || force_new::force_single_member(disk.as_ref(), &mine)).await.map_err(|_| Error::Stopped)??;
    }
    let known = Identity::read(disk.as_ref())?;
    // A new member was just found by its peer URLs; checking again would wait a second time for unreachable members.
    let may_have_moved = known.is_some();
    let (identity, initial_members) = identify(known, &config, disk.as_ref(), transport.as_ref()).await?;
    transport.set_cluster_id(identity.cluster_id);
    let counters = Arc::new(Counters::default());
    let (remover, to_remove) = EngineRemover::new();
    let unusable = |error: std::io::Error| Error::disk(format!("open {}", disk.location()), &error);
    let damage = Arc::new(Damage::new(disk.clone()));
    let lessor = Arc::new(Lessor::default());
    let open = {
        let (disk, damage, counters, lessor) = (disk.clone(), damage.clone(), counters.clone(), lessor.clone());
        move || {
            let state = State::open(disk.clone(), damage.clone(), counters.clone(), remover.clone())?;
            lessor.replace(state.leases()?);
            Ok(state)
        }
    };
    let (stop, max_wait) = (&config.cancel_start, config.timing.request);
    let repair = Repair { identity: &identity, disk: &disk, damage: &damage, transport: transport.as_ref(), stop, max_wait };
    let (log, state) = repair.open(open).await.map_err(unusable)?;
    let (state, peers) = (Arc::new(state), repair.peers().await.unwrap_or_default());
    let (watches, tokens) = (Arc::new(WatchableStore::new(state.clone())), Arc::new(Tokens::new(config.auth.token_ttl)));
    let links = Arc::new(Links::new(transport));
    peers.iter().for_each(|(id, urls)| links.learn(*id, urls));
    if config.corruption_checks.at_start {
        corruption::check_at_start(identity.member_id, &state, &links, disk.location()).await?;
    }
    // Only now: members that start at the same time would wait for responses from an unserved socket.
    let listeners = listen(&std::mem::replace(&mut config.peer_listen, PeerListen::Nowhere)).await?;
    let failure = damage.failure.clone();
    let (log, log_worker) = Log::open(log, counters.clone(), failure.clone()).await.map_err(unusable)?;
    let pristine = log.is_pristine();
    let stop = CancellationToken::new();
    let networks = Networks::new(links.clone(), counters.clone(), config.timing.election.1, stop.clone());
    let mut workers = vec![log_worker];
    let run = async {
        if pristine && (identity.has_log || state.position()?.applied.is_some()) {
            let what = "the log is gone, with this member's vote and acknowledged entries: bring the directory raft back or, if it is \
                        lost, create a file raft.lost in the data directory to repair the member from its peers; if no other member is \
                        left, force a new cluster from its state, or restore a snapshot if the state is lost too";
            return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, what));
        }
        let mut applier = Applier::new(state.clone(), watches.hub.clone(), lessor.clone(), tokens.clone())?;
        applier.logged_before = log.last();
        let (machine, apply_queue) = StateMachine::new(state.clone(), &identity);
        workers.push(apply::worker::start(applier, apply_queue)?);
        workers.push(retired::start(to_remove)?);
        let is_running = machine.is_running.clone();
        let raft = Raft::new(identity.member_id, raft_config, networks, log.clone(), machine).await.map_err(|error| match error {
            openraft::errors::RaftError::Fatal(fatal) => fatal_to_io(fatal),
            openraft::errors::RaftError::APIError(invalid) => io::Error::other(invalid.to_string()),
        })?;
        is_running.store(true, Ordering::Relaxed);
        Ok(raft)
    };
    let raft = match run.await {
        Ok(raft) => raft,
        Err(error) => {
            // The caller may exit the process, and must not do so while a database is open.
            for worker in workers {
                worker.finish().await;
            }
            return Err(unusable(error));
        }
    };
    let (relayed, server_metrics) = watch::channel(raft.server_metrics().borrow_watched().clone());
    let node = Arc::new(RaftNode {
        id: identity.member_id,
        cluster_id: identity.cluster_id,
        request_timeout: config.timing.request,
        election_timeout: config.timing.election.1,
        raft,
        log,
        links,
        counters,
        applied: state.applied.clone(),
        server_metrics,
        leadership: watch::Sender::new(Leadership::default()),
        failure,
        leader_contact: watch::Sender::new(tokio::time::Instant::now()),
        transferred_term: AtomicU64::new(0),
        stop: stop.clone(),
    });
    let (inner, queues) = assemble(&config, node.clone(), watches, state, lessor, tokens, workers);
    let store = Store { inner: Arc::new(inner), client: None, meter: None };
    let enter = async {
        // Before serving: a member without a membership would vote for any candidate.
        if let Some(initial_members) = initial_members.filter(|_| pristine) {
            initialize_cluster(&node, disk.as_ref(), initial_members, &config.bootstrap).await
        } else if config.verify_peer_urls && may_have_moved {
            check_peer_urls(&node, &config.peer_urls).await
        } else {
            Ok(())
        }
    };
    if let Err(error) = enter.await {
        let _first_error_counts = store.shutdown().await;
        return Err(error);
    }
    let server = grpc::serve(listeners, config.peer_tls.as_ref(), service::member(store.handler()), reverse, &stop);
    store.inner.tasks.lock().extend(server.tasks);
    spawn_tasks(&store.inner, &config, identity, relayed, queues);
    Ok(store)
}

/// Builds the components, each from the ones below it. Also returns the queues that their tasks serve.
fn assemble(
    config: &StoreConfig,
    node: Arc<RaftNode>,
    watches: Arc<WatchableStore>,
    state: Arc<State>,
    lessor: Arc<Lessor>,
    tokens: Arc<Tokens>,
    workers: Vec<Worker>,
) -> (Inner, (ReadQueues, ProposalReceiver)) {
    let (reads, read_queues) = LinearizableReads::new(node.clone());
    let (proposer, proposed) = Proposer::new(node.clone(), reads.clone(), config.limits, &config.timing);
    let leases = Arc::new(LeaseManager::new(node.clone(), proposer.clone(), lessor));
    let own = Member { name: config.name.clone(), client_urls: config.client_urls.clone(), ..Member::default() };
    let members = Arc::new(MembershipManager::new(node.clone(), own));
    let space = Arc::new(SpaceManager::new(node.clone(), state.clone(), reads.clone(), proposer.clone(), config.quota_bytes));
    let handler = Handler {
        node: node.clone(),
        state: state.clone(),
        reads: reads.clone(),
        proposer: proposer.clone(),
        leases: leases.clone(),
        members: members.clone(),
        space: space.clone(),
        hashing: Arc::default(),
    };
    let inner = Inner {
        read_pool: ReadPool::new(state.clone()),
        own_writes: OwnWrites::new(node.clone()),
        auth: Authenticator::new(node.clone(), state.clone(), reads.clone(), tokens, config.auth.bcrypt_cost),
        backups: Backups::new(node.clone(), state.clone(), reads.clone()),
        handler: Arc::new(handler),
        node,
        state,
        watches,
        reads,
        proposer,
        leases,
        members,
        space,
        tasks: parking_lot::Mutex::default(),
        workers: parking_lot::Mutex::new(workers),
        runtime: parking_lot::Mutex::default(),
    };
    (inner, (read_queues, proposed))
}

fn spawn_tasks(
    inner: &Inner,
    config: &StoreConfig,
    identity: Identity,
    server_metrics: watch::Sender<ServerMetrics>,
    (read_queues, proposed): (ReadQueues, ProposalReceiver),
) {
    let Inner { node, state, reads, proposer, leases, members, space, .. } = inner;
    let lessor = leases.lessor.clone();
    inner.spawn(persist::record_participation(node.clone(), state.disk.clone(), identity));
    inner.spawn(leadership::relay(node.clone(), server_metrics));
    inner.spawn(leadership::follow(node.clone(), move |role| lessor.set_role(role)));
    inner.spawn(heartbeats::drive(node.clone(), config.timing.heartbeat));
    inner.spawn(probes::drive(node.clone()));
    inner.spawn(fast_election::drive(node.clone()));
    inner.spawn(reads.clone().serve_barriers(read_queues.barriers));
    inner.spawn(reads.clone().serve_indices(read_queues.indices));
    inner.spawn(proposer.clone().serve(proposed));
    inner.spawn(node.log.clone().persist_committed(node.stop.clone()));
    inner.spawn(leases.clone().drive());
    inner.spawn(space.clone().watch_disk());
    inner.spawn(space.clone().enforce_quota());
    inner.spawn(log_purge::drive(node.clone(), state.clone(), config.timing));
    if config.auto_compaction != AutoCompaction::Off {
        inner.spawn(compactor::drive(node.clone(), state.clone(), proposer.clone(), config.auto_compaction));
    }
    let (checks, turn) = (config.corruption_checks, Arc::new(Mutex::new(())));
    for (which, period) in [(CheckedRevision::Newest, checks.newest_every), (CheckedRevision::Compacted, checks.compacted_every)] {
        if !period.is_zero() {
            inner.spawn(corruption::drive(node.clone(), state.clone(), proposer.clone(), which, period, turn.clone()));
        }
    }
    if !config.scrub_interval.is_zero() {
        inner.spawn(Scrubber { node: node.clone(), state: state.clone(), members: members.clone() }.drive(config.scrub_interval));
    }
    inner.spawn(divergence::drive(node.clone(), state.damage.clone()));
    inner.spawn(persist::persist_peers(node.clone(), state.disk.clone()));
    inner.spawn(members.clone().drive(state.clone()));
    inner.spawn(removal::drive(node.clone()));
    inner.spawn(watchdog::watch_apply(node.clone(), members.clone()));
    inner.spawn(watchdog::watch_log(node.clone()));
}

impl Inner {
    /// Spawns a task that ends at shutdown. If it panics, the member fails.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = host::spawn(self.node.failure.clone().guard(task));
        self.tasks.lock().push(task);
    }
}
