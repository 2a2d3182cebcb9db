//! The KV API: range, put, delete, transactions and compaction.

use crate::error::Result;
use crate::runtime::mutation::{Mutation, active};
use crate::store::{Store, complete, unexpected};
use crate::types::command;
use bytes::Bytes;
use tricorn_mvcc::{Access, Reader, has_ranges, is_read_only, is_serializable};
use tricorn_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse,
};
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

fn read_range(request: &RangeRequest, reader: &Reader<'_>, access: &Access) -> tricorn_mvcc::Result<RangeResponse> {
    access.read(&request.key, &request.range_end)?;
    reader.range(request)
}

impl Store {
    /// Reads keys. A linearizable read sees the latest committed state; a serializable one sees this member's state, including the writes
    /// that it has acknowledged.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.before_range(&request).await?;
        let mut response = if request.range_end.is_empty() {
            self.one_key(request).await?
        } else {
            self.scan(move |reader, access| read_range(&request, reader, access)).await?
        };
        complete!(self, response)
    }

    /// Reads one key on the calling thread if it is cached, which is faster than a thread switch. Heartbeats may share this thread, so it
    /// must not wait for the disk.
    async fn one_key(&self, request: RangeRequest) -> Result<RangeResponse> {
        let state = &self.inner.state;
        let read_cached = |reader: &Reader<'_>, access: &Access| read_range(&request, reader, access);
        match if self.skips_auth() { state.latest(&request) } else { Ok(None) } {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => match state.read_as(|engine| engine.cached_view(), self.caller().await?.as_ref(), read_cached) {
                Err(error) if error.is_read_failure() => {}
                answer => return answer,
            },
            Err(_) => {}
        }
        // A blocking read tells a cache miss from damage.
        self.read(move |reader, access| read_range(&request, reader, access)).await
    }

    /// Validates a range request, and waits until this member is up to date enough to serve it.
    async fn before_range(&self, request: &RangeRequest) -> Result<()> {
        tricorn_mvcc::check_range(request)?;
        self.before_read(request.serializable || active(Mutation::StaleRead)).await?;
        self.node().counters.ranges.add(1);
        Ok(())
    }

    /// As in etcd, a serializable read sees at least the writes that this member has acknowledged. A partitioned member does not wait for
    /// them.
    async fn before_read(&self, is_serializable: bool) -> Result<()> {
        if !is_serializable {
            return self.inner.reads.read_barrier().await;
        }
        if self.inner.own_writes.are_pending() && self.node().leadership.borrow().is_receiving_updates() {
            self.await_own_writes().await;
        }
        Ok(())
    }

    /// [`Self::range`] for many keys, which are returned already encoded: see [`Reader::range_encoded`].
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

    /// The first keys of a range, up to about `bytes`: see [`Reader::page`].
    pub async fn range_page(&self, request: RangeRequest, bytes: usize) -> Result<RangeResponse> {
        self.before_range(&request).await?;
        let read = move |reader: &Reader<'_>, access: &Access| {
            access.read(&request.key, &request.range_end)?;
            reader.page(&request, bytes)
        };
        let mut response = self.scan(read).await?;
        complete!(self, response)
    }

    /// Writes one key.
    pub async fn put(&self, request: PutRequest, fence: Option<u64>) -> Result<PutResponse> {
        let op = Op::Put(request);
        self.inner.space.admit_growth(&op).await?;
        match self.inner.proposer.propose(&self.command(op, fence).await?).await? {
            Reply::Put(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// Deletes keys.
    pub async fn delete_range(&self, request: DeleteRangeRequest, fence: Option<u64>) -> Result<DeleteRangeResponse> {
        match self.inner.proposer.propose(&self.command(Op::DeleteRange(request), fence).await?).await? {
            Reply::DeleteRange(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// Runs a transaction. With `fence`, a write fails with [`Error::Fenced`] unless it is appended in exactly that term.
    pub async fn txn(&self, request: TxnRequest, fence: Option<u64>) -> Result<TxnResponse> {
        if is_read_only(&request) {
            tricorn_mvcc::check_command(&command(Op::Txn(request.clone()), None), self.inner.proposer.limits)?;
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
        if !self.skips_auth() {
            // Check before waiting on a possibly forged token: a million empty operations take 60 times their wire size in memory.
            tricorn_mvcc::check_txn(&request, self.inner.proposer.limits.txn_ops)?;
        }
        let op = Op::Txn(request);
        self.inner.space.admit_growth(&op).await?;
        match self.inner.proposer.propose(&self.command(op, fence).await?).await? {
            Reply::Txn(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// Discards history before a revision. A physical compaction returns once the compacted rows are deleted.
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        match self.inner.proposer.propose(&self.command(Op::Compact(request), None).await?).await? {
            Reply::Compact(mut response) => {
                if request.physical {
                    self.inner.space.await_purged(request.revision).await?;
                }
                complete!(self, response)
            }
            _ => unexpected(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::read::pool::MAX_SCANS;
    use crate::read::pool::ReadKind;
    use crate::store::fixtures::single_member;
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tricorn_proto::etcdserverpb::Compare;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_read_is_cancelled_when_its_caller_goes_away() {
        let store = single_member().await;
        for value in ["old", "new"] {
            store.put(PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() }, None).await.unwrap();
        }
        let ((begin, started), (leave, left), (tell, reported)) = (oneshot::channel(), oneshot::channel(), oneshot::channel());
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
            _ = started => leave.send(()).unwrap(),
        }
        assert_eq!(reported.await.unwrap(), [const { Some(tricorn_mvcc::Error::Canceled) }; 4]);
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn lookups_do_not_queue_behind_scans() {
        let store = single_member().await;
        let _all = futures::future::join_all((0..MAX_SCANS).map(|_| store.inner.read_pool.acquire(ReadKind::Scan))).await;
        let compare = |range_end: &'static str| {
            let compare = vec![Compare { key: "a".into(), range_end: range_end.into(), ..Compare::default() }];
            store.txn(TxnRequest { compare, ..TxnRequest::default() }, None)
        };
        assert!(tokio::time::timeout(Duration::from_secs(60), compare("")).await.unwrap().is_ok());
        assert!(tokio::time::timeout(Duration::from_millis(100), compare("z")).await.is_err());
        store.shutdown().await.unwrap();
    }
}
