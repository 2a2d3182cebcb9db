//! [`Store`], the public API of one member. It owns the member's components and delegates each request to them.

mod auth;
mod cluster;
#[cfg(test)]
pub(crate) mod fixtures;
mod kv;
mod lease;
mod maintenance;
mod start;
pub(crate) mod status;

use crate::auth::{Authenticator, Credential};
use crate::cluster::membership::MembershipManager;
use crate::config::StoreConfig;
use crate::data_dir::{has_member, identity};
use crate::error::{Error, Result};
use crate::handler::Handler;
use crate::lease::manager::LeaseManager;
use crate::maintenance::backup::Backups;
use crate::maintenance::space::SpaceManager;
use crate::metrics::Counters;
use crate::raft::leadership::Leadership;
use crate::raft::node::RaftNode;
use crate::read::linearizable::LinearizableReads;
use crate::read::own_writes::OwnWrites;
use crate::read::pool::{ReadKind, ReadPool};
use crate::runtime::failure::StopReason;
use crate::runtime::host;
use crate::runtime::mutation::{Mutation, active};
use crate::runtime::worker::Worker;
use crate::state::State;
use crate::transport::link::Transport;
use crate::types::command;
use crate::watch::WatchableStore;
use crate::watch::watcher::{WatchOptions, Watcher};
use crate::write::proposer::Proposer;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tricorn_mvcc::{Access, Reader, ResponseBudget};
use tricorn_proto::etcdserverpb::ResponseHeader;
use tricorn_proto::peer;
use tricorn_proto::peer::command::Op;

/// A member of the replicated store. Clones share the member. Any member serves any request.
#[must_use = "requests must go to the returned store, which is bound to the client"]
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Arc<Inner>,
    /// The client on whose behalf requests run. `None` is the cluster itself, which may do everything.
    client: Option<Arc<Credential>>,
    meter: Option<Arc<ResponseBudget>>,
}

/// The components of a running member. Only this module and tests see them together.
pub(crate) struct Inner {
    pub node: Arc<RaftNode>,
    pub state: Arc<State>,
    pub watches: Arc<WatchableStore>,
    pub reads: Arc<LinearizableReads>,
    read_pool: ReadPool,
    own_writes: OwnWrites,
    pub proposer: Arc<Proposer>,
    pub leases: Arc<LeaseManager>,
    auth: Authenticator,
    members: Arc<MembershipManager>,
    space: Arc<SpaceManager>,
    backups: Backups,
    handler: Arc<Handler>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    workers: Mutex<Vec<Worker>>,
    /// The thread that runs this member's tasks, if it has its own.
    runtime: Mutex<Option<Worker>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.node.stop.cancel();
        self.watches.hub.close();
        // Without a runtime, Raft's tasks are gone already.
        if tokio::runtime::Handle::try_current().is_ok() {
            let raft = self.node.raft.clone();
            drop(host::spawn(async move { raft.shutdown().await }));
        }
    }
}

fn unexpected<T>() -> Result<T> {
    Err(Error::Raft("the response type does not match the request".into()))
}

/// Fills in the header fields that only the responding member knows.
macro_rules! complete {
    ($self:ident, $response:ident) => {{
        $self.complete(&mut $response.header);
        Ok($response)
    }};
}
use complete;

impl Store {
    /// Takes ownership of one more task, and of the thread that runs all tasks.
    fn owning(self, task: JoinHandle<()>, worker: Worker) -> Self {
        self.inner.tasks.lock().push(task);
        *self.inner.runtime.lock() = Some(worker);
        self
    }

    // Boxed, because the body of an async function is compiled again in every crate that awaits it.
    /// Starts a member. It serves requests once its cluster has a leader.
    pub fn start(config: StoreConfig) -> BoxFuture<'static, Result<Self>> {
        Box::pin(start::start(config))
    }

    /// Whether a member has already been bootstrapped in `dir`.
    #[must_use]
    pub fn is_bootstrapped(dir: &Path) -> bool {
        has_member(dir)
    }

    /// The cluster id and member id stored on `disk`, if there is a member. Blocks.
    pub fn ids_in(disk: &dyn crate::engine::Disk) -> Result<Option<(u64, u64)>> {
        if !disk.dir().is_none_or(Self::is_bootstrapped) {
            return Ok(None);
        }
        Ok(identity::Identity::read(disk)?.map(|identity| (identity.cluster_id, identity.member_id)))
    }

    /// Whether the member in `dir` was bootstrapped no earlier than the last write to `file`.
    #[must_use]
    pub fn is_bootstrapped_since(dir: &Path, file: &Path) -> bool {
        let written = |file: &Path| file.metadata().and_then(|about| about.modified()).ok();
        written(&dir.join(identity::FILE)).is_some_and(|started| written(file) <= Some(started))
    }

    /// Whether `dir` holds etcd's data, so that a member must start there with [`crate::Bootstrap::Takeover`].
    #[must_use]
    pub fn needs_takeover(dir: &Path) -> bool {
        crate::etcd_compat::takeover::is_due(dir)
    }

    /// Starts a member on a custom transport.
    pub fn start_on(config: StoreConfig, transport: Arc<dyn Transport>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(start::start_on(config, transport, Arc::default()))
    }

    /// Returns the reason once this member has failed, for example because it was removed or a disk write failed. From then on it returns
    /// only errors and should be shut down. Only a restart can tell what is on its disk.
    pub async fn failure(&self) -> StopReason {
        self.node().failure.wait().await
    }

    /// The server side of the peer protocol, for custom transports.
    #[must_use]
    pub fn handler(&self) -> Arc<Handler> {
        self.inner.handler.clone()
    }

    pub(crate) fn node(&self) -> &Arc<RaftNode> {
        &self.inner.node
    }

    /// A response header with this member's ids, the current term and the latest revision.
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        let mut header = Some(ResponseHeader { revision: self.revision(), ..ResponseHeader::default() });
        self.complete(&mut header);
        header.unwrap_or_default()
    }

    fn complete(&self, header: &mut Option<ResponseHeader>) {
        let node = self.node();
        let header = header.get_or_insert_default();
        header.cluster_id = node.cluster_id;
        header.member_id = node.id;
        header.raft_term = node.term();
        self.inner.own_writes.record(header.revision);
    }

    /// Waits until this member has applied every write that it has acknowledged: a follower relays the leader's response before it applies
    /// the write. Returns false if that takes longer than an election timeout.
    pub async fn await_own_writes(&self) -> bool {
        self.inner.own_writes.wait().await
    }

    /// The same store for one read, whose response may grow only while `meter` grants memory: see [`Reader::metered`]. Writes and
    /// single-key ranges are not metered.
    pub fn metered(&self, meter: impl Fn(usize) -> bool + Send + Sync + 'static) -> Self {
        Self { meter: Some(Arc::new(meter)), ..self.clone() }
    }

    /// Reads a few rows on a blocking thread. The caller's permissions are read from the same view.
    async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.read_in(ReadKind::Lookup, query).await
    }

    /// [`Self::read`] for possibly many rows.
    async fn scan<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.read_in(ReadKind::Scan, query).await
    }
    async fn read_in<T: Send + 'static>(
        &self,
        kind: ReadKind,
        query: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T> + Send + 'static,
    ) -> Result<T> {
        // Resolving a token may wait, and anyone can forge one, so do that before taking a permit.
        self.caller().await?;
        let permit = self.inner.read_pool.acquire(kind).await?;
        self.inner.read_pool.run(permit, self.caller().await?, self.meter.clone(), query).await
    }

    async fn command(&self, op: Op, fence: Option<u64>) -> Result<peer::Command> {
        let fence = fence.filter(|_| !active(Mutation::FenceIgnored));
        // A lagging member may accept a revoked token. Apply catches that for key operations, and a new lease is harmless.
        if self.uses_simple_token() && !matches!(op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::LeaseGrant(_)) {
            Box::pin(self.inner.reads.read_barrier()).await?;
        }
        Ok(peer::Command { caller: self.caller().await?, ..command(op, fence) })
    }

    /// Watches keys on this member. If the start revision is compacted, the first message cancels the watch.
    #[must_use]
    pub fn watch(&self, options: WatchOptions) -> Watcher {
        Watcher::new(self.inner.watches.clone(), options)
    }

    /// Waits until this member has applied everything that was committed before the call, and returns its revision.
    pub async fn read_index(&self) -> Result<i64> {
        self.inner.reads.read_barrier().await?;
        Ok(self.revision())
    }

    /// The latest revision on this member.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.inner.state.applied.borrow().revision
    }

    /// The current leader, and later changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.node().leadership.subscribe()
    }

    /// Returns once there has been no leader, or this member has been stalled, for `grace`. As in etcd, that is at least three election
    /// timeouts.
    pub async fn leader_lost(&self, grace: std::time::Duration) {
        let (mut leadership, grace) = (self.leadership(), grace.max(self.node().election_timeout * 3));
        loop {
            if leadership.wait_for(|now| !now.is_receiving_updates()).await.is_err() {
                return;
            }
            if tokio::time::timeout(grace, leadership.wait_for(Leadership::is_receiving_updates)).await.is_err() {
                return;
            }
        }
    }

    /// This member's metrics since it started.
    #[must_use]
    pub fn counters(&self) -> Arc<Counters> {
        self.node().counters.clone()
    }

    /// The limits on request size.
    #[must_use]
    pub fn limits(&self) -> tricorn_mvcc::Limits {
        self.inner.proposer.limits
    }

    /// This member's id.
    #[must_use]
    pub fn member_id(&self) -> u64 {
        self.node().id
    }

    /// The cluster's id.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.node().cluster_id
    }

    /// Stops this member and flushes its state. Pending requests fail with [`Error::Stopped`]. After this returns, none of the member's
    /// threads uses the disk.
    pub async fn shutdown(&self) -> Result<()> {
        let node = self.node();
        node.stop.cancel();
        self.inner.watches.hub.close();
        let tasks = std::mem::take(&mut *self.inner.tasks.lock());
        for task in tasks {
            task.abort();
            // The task may also have finished by itself.
            let _ended = task.await;
        }
        let stopped = node.raft.shutdown().await.map_err(|_| Error::Raft("the Raft task did not shut down cleanly".into()));
        let workers = std::mem::take(&mut *self.inner.workers.lock());
        for worker in workers {
            worker.finish().await;
        }
        // Only now: apply may have switched to another engine.
        let engine = self.inner.state.engine();
        let flushed = host::blocking(move || engine.flush().inspect(|()| engine.stop_background_work())).await;
        // Last, because it waits for a running defragmentation, which has just been cancelled.
        let runtime = self.inner.runtime.lock().take();
        if let Some(runtime) = runtime {
            runtime.finish().await;
        }
        flushed.map_err(|_| Error::Stopped)?.map_err(|error| Error::disk("flush the state", &error))?;
        stopped
    }
}
