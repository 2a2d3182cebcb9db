//! What the rest of the house asks of the store.

use crate::auth::Credential;
use crate::config::StoreConfig;
use crate::counters::Counters;
use crate::error::{Error, Result};
use crate::failure::End;
use crate::handler::Handler;
use crate::host;
use crate::identity;
use crate::leadership::Leadership;
use crate::leases::command;
use crate::link::Transport;
use crate::mutation::{Mutation, active};
use crate::node::Node;
use crate::start;
use crate::watcher::{WatchOptions, Watcher};
use crate::worker::Worker;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tricorn_mvcc::{Access, Meter, Reader, has_ranges, is_read_only, is_serializable};
use tricorn_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, TxnRequest, TxnResponse,
};
use tricorn_proto::peer;
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// Clients' reads of many rows that run at once. Raft has its slow work done by the same threads.
pub(crate) const SCANS: usize = 64;
/// And those of few rows: each takes a thread, and a disk gains little from more at once.
pub(crate) const LOOKUPS: usize = 32;

/// Says, once it is dropped, that nobody waits any more.
#[derive(Default)]
pub(crate) struct Waiting(pub Arc<AtomicBool>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A member of the replicated store; clones are the same member. Any member takes any request.
#[must_use = "what a client asks for goes to the store that is bound to it"]
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
    /// The client that uses it; none: the cluster itself, which may do everything.
    pub(crate) client: Option<Arc<Credential>>,
    meter: Option<Arc<Meter>>,
}

struct Inner {
    node: Arc<Node>,
    handler: Arc<Handler>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    workers: Mutex<Vec<Worker>>,
    /// The thread that runs its tasks, if it has its own.
    runtime: Mutex<Option<Worker>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.node.stop.cancel();
        self.node.state.hub.close();
        // Without a runtime there is nothing left that runs.
        if tokio::runtime::Handle::try_current().is_ok() {
            let raft = self.node.raft.clone();
            drop(host::spawn(async move { raft.shutdown().await }));
        }
    }
}

fn read_range(request: &RangeRequest, reader: &Reader<'_>, access: &Access) -> tricorn_mvcc::Result<RangeResponse> {
    access.read(&request.key, &request.range_end)?;
    reader.range(request)
}

pub(crate) fn unexpected<T>() -> Result<T> {
    Err(Error::Raft("the answer is of another kind than the request".into()))
}

/// Fills in the parts of an answer's header that only the answering member knows.
macro_rules! complete {
    ($self:ident, $response:ident) => {{
        $self.complete(&mut $response.header);
        Ok($response)
    }};
}
pub(crate) use complete;

impl Store {
    pub(crate) fn new(node: Arc<Node>, handler: Arc<Handler>, tasks: Vec<JoinHandle<()>>, workers: Vec<Worker>) -> Self {
        let inner = Inner { node, handler, tasks: Mutex::new(tasks), workers: Mutex::new(workers), runtime: Mutex::default() };
        Self { inner: Arc::new(inner), client: None, meter: None }
    }

    /// One more task to end with it, and the thread that runs all of them.
    pub(crate) fn owning(self, task: JoinHandle<()>, worker: Worker) -> Self {
        self.inner.tasks.lock().push(task);
        *self.inner.runtime.lock() = Some(worker);
        self
    }

    // Boxed, as all that runs a whole server is: the body of a bare async function is compiled anew in every program that awaits it.
    /// Starts a member. It answers once its group has a leader.
    pub fn start(config: StoreConfig) -> BoxFuture<'static, Result<Self>> {
        Box::pin(start::start(config))
    }

    /// Whether there is a member in a directory already.
    #[must_use]
    pub fn has_begun(dir: &Path) -> bool {
        dir.join(identity::FILE).exists()
    }

    /// The ids of the cluster and of the member that is on a disk, if there is one. Blocks.
    pub fn ids_in(disk: &dyn crate::Disk) -> Result<Option<(u64, u64)>> {
        if !disk.dir().is_none_or(Self::has_begun) {
            return Ok(None);
        }
        Ok(identity::Identity::read(disk)?.map(|identity| (identity.cluster_id, identity.member_id)))
    }

    /// Whether it has begun, and not before `file` was last written.
    #[must_use]
    pub fn has_begun_since(dir: &Path, file: &Path) -> bool {
        let written = |file: &Path| file.metadata().and_then(|about| about.modified()).ok();
        written(&dir.join(identity::FILE)).is_some_and(|begun| written(file) <= Some(begun))
    }

    /// Whether `dir` has the data of an etcd, and a member that starts there is to have [`crate::Bootstrap::Takeover`].
    #[must_use]
    pub fn takes_over(dir: &Path) -> bool {
        crate::takeover::is_due(dir)
    }

    /// Starts a member that reaches the others in a way of the caller's.
    pub fn start_on(config: StoreConfig, transport: Arc<dyn Transport>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(start::start_on(config, transport, Arc::default()))
    }

    /// Returns, with the reason, once this member can do no more: it has been removed; or its disk could not be written, and what is on it
    /// is known only to who reads it anew. It answers nothing but errors then, and should be ended.
    pub async fn failure(&self) -> End {
        self.node().failure.noted().await
    }

    /// What other members may ask of this one, for transports of the caller's.
    #[must_use]
    pub fn handler(&self) -> Arc<Handler> {
        self.inner.handler.clone()
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.inner.node
    }

    /// A header that names this member, the present term and the newest revision.
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        let mut header = Some(ResponseHeader { revision: self.revision(), ..ResponseHeader::default() });
        self.complete(&mut header);
        header.unwrap_or_default()
    }

    pub(crate) fn complete(&self, header: &mut Option<ResponseHeader>) {
        let node = self.node();
        let header = header.get_or_insert_default();
        header.cluster_id = node.cluster_id;
        header.member_id = node.id;
        header.raft_term = node.term();
        // Readers, who are many, only look.
        if header.revision > node.told.load(Ordering::Relaxed) {
            node.told.fetch_max(header.revision, Ordering::Relaxed);
        }
    }

    /// Returns once this member has what it has acknowledged itself: a follower passes the leader's answer on before it applies the write. One that
    /// takes longer than an election timeout for that is not waited for: false then.
    pub async fn await_own_writes(&self) -> bool {
        let node = self.node();
        let (told, mut applied) = (node.told.load(Ordering::Relaxed), node.state.applied.subscribe());
        let has_them = tokio::time::timeout(node.election_timeout, applied.wait_for(|at| at.revision >= told)).await.is_ok();
        if !has_them {
            // It may be cut off for long, and the next one would wait in vain too.
            let _newer = node.told.compare_exchange(told, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        has_them
    }

    /// The same store for one read, whose answer grows only as long as `meter` has room for it: see [`Reader::metered`]. Writes do not
    /// ask, nor need a range of one key.
    pub fn metered(&self, meter: impl Fn(usize) -> bool + Send + Sync + 'static) -> Self {
        Self { meter: Some(Arc::new(meter)), ..self.clone() }
    }

    /// Reads keys: the newest committed state, or, when the request is serializable, what this member has once it has its own writes.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.before_range(&request).await?;
        let mut response = if request.range_end.is_empty() {
            self.one_key(request).await?
        } else {
            self.scan(move |reader, access| read_range(&request, reader, access)).await?
        };
        complete!(self, response)
    }

    /// One key is found sooner than another thread, if it is in memory. Heartbeats may be waiting for this thread: so it never goes to the disk.
    async fn one_key(&self, request: RangeRequest) -> Result<RangeResponse> {
        let state = &self.node().state;
        let glance = |reader: &Reader<'_>, access: &Access| read_range(&request, reader, access);
        match if self.is_free() { state.latest(&request) } else { Ok(None) } {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => match state.read_as(|engine| engine.glance(), self.caller().await?.as_ref(), glance) {
                Err(error) if error.is_of_reading() => {}
                answer => return answer,
            },
            Err(_) => {}
        }
        // Here it shows whether it was only not in memory, or is damaged.
        self.read(move |reader, access| read_range(&request, reader, access)).await
    }

    /// Refuses a range that makes no sense, and waits until this member knows what it must not miss.
    async fn before_range(&self, request: &RangeRequest) -> Result<()> {
        tricorn_mvcc::check_range(request)?;
        self.before_read(request.serializable || active(Mutation::StaleRead)).await?;
        self.node().counters.ranges.add(1);
        Ok(())
    }

    /// As with etcd, a serializable read shows at least what this member has acknowledged. It is not kept waiting by one that is out of touch.
    async fn before_read(&self, is_serializable: bool) -> Result<()> {
        let node = self.node();
        if !is_serializable {
            return node.read_barrier().await;
        }
        let lacks_own = node.told.load(Ordering::Relaxed) > node.state.applied.borrow().revision;
        if lacks_own && node.leadership.borrow().is_in_touch() {
            self.await_own_writes().await;
        }
        Ok(())
    }

    /// The same for many keys, with those as they go over the wire: see [`Reader::range_encoded`].
    pub async fn range_encoded(&self, request: RangeRequest) -> Result<(RangeResponse, Vec<Bytes>)> {
        self.before_range(&request).await?;
        let read = move |reader: &Reader<'_>, access: &Access| {
            access.read(&request.key, &request.range_end)?;
            reader.range_encoded(&request)
        };
        let (mut response, kvs) = self.scan(read).await?;
        self.complete(&mut response.header);
        Ok((response, kvs))
    }

    /// The first keys of a range, until they have `bytes`: see [`Reader::page`].
    pub async fn range_page(&self, request: RangeRequest, bytes: usize) -> Result<RangeResponse> {
        self.before_range(&request).await?;
        let read = move |reader: &Reader<'_>, access: &Access| {
            access.read(&request.key, &request.range_end)?;
            reader.page(&request, bytes)
        };
        let mut response = self.scan(read).await?;
        complete!(self, response)
    }

    /// Reads a few rows away from the runtime's threads. What the caller may do belongs to the same rows.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.read_in(&self.node().lookups, ask).await
    }

    /// The same where they may be many.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.read_in(&self.node().scans, ask).await
    }

    /// A read waits for one of `places`, and ends when nobody waits for it any more: a client whose patience is shorter than a range would
    /// otherwise add one more with each try.
    async fn read_in<T: Send + 'static>(
        &self,
        places: &Arc<Semaphore>,
        ask: impl FnOnce(&Reader<'_>, &Access) -> tricorn_mvcc::Result<T> + Send + 'static,
    ) -> Result<T> {
        // A token may be waited for, and anybody can make one up: not with a place.
        self.caller().await?;
        let place = places.clone().acquire_owned().await.map_err(|_| Error::Stopped)?;
        let (state, caller, meter) = (self.node().state.clone(), self.caller().await?, self.meter.clone());
        let waiting = Waiting::default();
        let abandoned = waiting.0.clone();
        let read = move || {
            let _place = place;
            let ask = |reader: &Reader<'_>, access: &Access| ask(&reader.metered(meter.as_deref()).until(&abandoned), access);
            state.noticed(state.read_as(|engine| engine.view(), caller.as_ref(), ask))
        };
        host::blocking(read).await.map_err(|_| Error::Stopped)?
    }

    pub(crate) async fn command(&self, op: Op, fence: Option<u64>) -> Result<peer::Command> {
        let fence = fence.filter(|_| !active(Mutation::FenceIgnored));
        // A member that is behind knows tokens that have ended. For keys apply finds that out, and a new lease harms nobody.
        if self.shows_token() && !matches!(op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::LeaseGrant(_)) {
            Box::pin(self.node().read_barrier()).await?;
        }
        Ok(peer::Command { caller: self.caller().await?, ..command(op, fence) })
    }

    /// Writes one key.
    pub async fn put(&self, request: PutRequest, fence: Option<u64>) -> Result<PutResponse> {
        let op = Op::Put(request);
        self.node().admit_growth(&op).await?;
        match self.node().propose(&self.command(op, fence).await?).await? {
            Reply::Put(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// Deletes keys.
    pub async fn delete_range(&self, request: DeleteRangeRequest, fence: Option<u64>) -> Result<DeleteRangeResponse> {
        match self.node().propose(&self.command(Op::DeleteRange(request), fence).await?).await? {
            Reply::DeleteRange(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// Runs a transaction. With `fence`, a write is refused with [`Error::Fenced`] unless it is appended in that very term.
    pub async fn txn(&self, request: TxnRequest, fence: Option<u64>) -> Result<TxnResponse> {
        if is_read_only(&request) {
            tricorn_mvcc::check_command(&command(Op::Txn(request.clone()), None), self.node().limits)?;
            self.before_read(is_serializable(&request)).await?;
            let is_long = has_ranges(&request);
            let read = move |reader: &Reader<'_>, access: &Access| {
                access.txn(reader, &request)?;
                reader.txn(&request)
            };
            let mut response = if is_long { self.scan(read).await? } else { self.read(read).await? };
            self.node().counters.txn(&response);
            return complete!(self, response);
        }
        if !self.is_free() {
            // Before a token that anybody can make up is waited for: a million empty operations take sixty times the room that they came in.
            tricorn_mvcc::check_txn(&request, self.node().limits.txn_ops)?;
        }
        let op = Op::Txn(request);
        self.node().admit_growth(&op).await?;
        match self.node().propose(&self.command(op, fence).await?).await? {
            Reply::Txn(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// Makes history before a revision unreadable. A physical compaction answers once its space can be given back.
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        match self.node().propose(&self.command(Op::Compact(request), None).await?).await? {
            Reply::Compact(mut response) => {
                if request.physical {
                    self.node().await_swept(request.revision).await?;
                }
                complete!(self, response)
            }
            _ => unexpected(),
        }
    }

    /// Watches keys on this member. A start that has been compacted away shows as the first message.
    #[must_use]
    pub fn watch(&self, options: WatchOptions) -> Watcher {
        Watcher::new(self.node().state.clone(), options)
    }

    /// Returns once this member's state holds everything committed before the call; the revision it has reached.
    pub async fn read_index(&self) -> Result<i64> {
        self.node().read_barrier().await?;
        Ok(self.revision())
    }

    /// The newest revision on this member.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.node().state.applied.borrow().revision
    }

    /// Who leads, now and whenever it changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.node().leadership.subscribe()
    }

    /// Returns when there has been no leader for `grace`, or this member has been stalled for so long. As with etcd that is three election
    /// timeouts at least.
    pub async fn leader_lost(&self, grace: std::time::Duration) {
        let (mut leadership, grace) = (self.leadership(), grace.max(self.node().election_timeout * 3));
        loop {
            if leadership.wait_for(|now| !now.is_in_touch()).await.is_err() {
                return;
            }
            if tokio::time::timeout(grace, leadership.wait_for(Leadership::is_in_touch)).await.is_err() {
                return;
            }
        }
    }

    /// What this member has counted since it started.
    #[must_use]
    pub fn counters(&self) -> Arc<Counters> {
        self.node().counters.clone()
    }

    /// How large a request may be.
    #[must_use]
    pub fn limits(&self) -> tricorn_mvcc::Limits {
        self.node().limits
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

    /// Stops this member, its state made durable first. Requests under way end with [`Error::Stopped`]. Once this returns, no
    /// thread of the member's uses the disk any more.
    pub async fn shutdown(&self) -> Result<()> {
        let node = self.node();
        node.stop.cancel();
        node.state.hub.close();
        let tasks = std::mem::take(&mut *self.inner.tasks.lock());
        for task in tasks {
            task.abort();
            // Aborted or done: either is what is wanted.
            let _ended = task.await;
        }
        let stopped = node.raft.shutdown().await.map_err(|error| Error::Raft(format!("stop: {error}")));
        let workers = std::mem::take(&mut *self.inner.workers.lock());
        for worker in workers {
            worker.finish().await;
        }
        // Not sooner: apply may have put another in its place.
        let engine = node.state.engine();
        let flushed = host::blocking(move || engine.flush().inspect(|()| engine.cease())).await;
        // Last: it waits for a defragmentation that one of its tasks has begun, which has just been given up.
        let runtime = self.inner.runtime.lock().take();
        if let Some(runtime) = runtime {
            runtime.finish().await;
        }
        flushed.map_err(|_| Error::Stopped)?.map_err(|error| Error::disk("make the state durable", &error))?;
        stopped
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::alone;
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tricorn_proto::etcdserverpb::Compare;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_read_ends_when_nobody_waits_for_it() {
        let store = alone().await;
        for value in ["old", "new"] {
            store.put(PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() }, None).await.unwrap();
        }
        let ((begin, begun), (leave, left), (tell, told)) = (oneshot::channel(), oneshot::channel(), oneshot::channel());
        let read = store.scan(move |reader, _| {
            begin.send(()).unwrap();
            left.blocking_recv().unwrap();
            let range =
                |revision| reader.range(&RangeRequest { key: "a".into(), range_end: "z".into(), revision, ..RangeRequest::default() });
            tell.send([range(0).err(), range(2).err(), reader.hash(0).err(), reader.hash_everything().err()]).unwrap();
            Ok(())
        });
        tokio::select! {
            _ = read => unreachable!(),
            _ = begun => leave.send(()).unwrap(),
        }
        assert_eq!(told.await.unwrap(), [const { Some(tricorn_mvcc::Error::Abandoned) }; 4]);
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn short_reads_do_not_wait_behind_long_ones() {
        let store = alone().await;
        let _all = store.node().scans.acquire_many(SCANS.try_into().unwrap()).await.unwrap();
        let compare = |range_end: &'static str| {
            let compare = vec![Compare { key: "a".into(), range_end: range_end.into(), ..Compare::default() }];
            store.txn(TxnRequest { compare, ..TxnRequest::default() }, None)
        };
        assert!(tokio::time::timeout(Duration::from_secs(60), compare("")).await.unwrap().is_ok());
        assert!(tokio::time::timeout(Duration::from_millis(100), compare("z")).await.is_err());
        store.shutdown().await.unwrap();
    }
}
