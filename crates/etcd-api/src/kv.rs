//! The KV service.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{BoxStream, StreamExt, try_unfold};
use tonic::{Request, Response, Status};
use tricorn_proto::etcdserverpb::kv_server::Kv;
use tricorn_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tricorn_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RangeStreamResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use tricorn_store::Store;
use tricorn_store::mvcc::{check_txn, is_read_only};

use crate::error::status_of;
use crate::leaving::{Exits, Keeper};
use crate::shared::{Shared, answer};

/// Bytes of keys and values after which a chunk of a streamed range ends.
const CHUNK_BYTES: usize = 1 << 20;

#[tonic::async_trait]
impl Kv for Shared {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (store, request) = (self.admit(&request)?, request.into_inner());
        if request.range_end.is_empty() {
            return self.exits.keys.read_one(|| store.range(request.clone())).await;
        }
        self.exits.ranges.read(&store, request, async |store, request| store.range(request).await).await
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        let pages = Pages::new(self.admit(&request)?, self.exits.clone(), request.into_inner())?;
        Ok(pages.keeper.clone().of(try_unfold(pages, Pages::next).boxed()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let store = self.admit(&request)?;
        self.exits.writes.written(store.put(request.into_inner(), None).await)
    }

    async fn delete_range(&self, request: Request<DeleteRangeRequest>) -> Result<Response<DeleteRangeResponse>, Status> {
        let store = self.admit(&request)?;
        self.exits.writes.written(store.delete_range(request.into_inner(), None).await)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let store = self.admit(&request)?;
        if is_read_only(request.get_ref()) {
            // Before it is copied: a million empty comparisons take far more room than they came in.
            check_txn(request.get_ref(), store.limits().txn_ops).map_err(|error| status_of(&error.into()))?;
            return self.exits.ranges.read(&store, request.into_inner(), async |store, request| store.txn(request, None).await).await;
        }
        self.exits.writes.written(store.txn(request.into_inner(), None).await)
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let store = self.admit(&request)?;
        answer(store.compact(request.into_inner()).await)
    }
}

/// A range read page by page, all pages at the revision of the first one.
struct Pages {
    store: Store,
    exits: Arc<Exits>,
    keeper: Keeper,
    /// What is still to be read; its limit is the client's, less what has been sent. 0: no limit.
    rest: RangeRequest,
    /// The first page's.
    header: Option<ResponseHeader>,
    /// Keys on the pages before.
    sent: i64,
    done: bool,
}

impl Pages {
    fn new(store: Store, exits: Arc<Exits>, request: RangeRequest) -> Result<Self, Status> {
        if !has_pages(&request) {
            return Err(Status::unimplemented("etcdserver: range stream takes neither a sort order nor revision filters"));
        }
        Ok(Self { store, exits, keeper: Keeper::default(), rest: request, header: None, sent: 0, done: false })
    }

    async fn next(mut self) -> Result<Option<(RangeStreamResponse, Self)>, Status> {
        if self.done {
            return Ok(None);
        }
        let page = self.exits.ranges.read(&self.store, self.rest.clone(), async |store, rest| store.range_page(rest, CHUNK_BYTES).await);
        let mut found = self.keeper.next(page).await?;
        self.header = self.header.or(found.header);
        let keys = i64::try_from(found.kvs.len()).unwrap_or(i64::MAX);
        let limit_reached = self.rest.limit > 0 && self.rest.limit <= keys;
        match found.kvs.last() {
            Some(last) if found.more && !limit_reached => {
                // The stream is one read: who goes on from its revision, as a watch does, must miss nothing that was written between pages.
                if self.rest.revision <= 0 {
                    self.rest.revision = self.header.map_or(0, |header| header.revision);
                }
                // The barrier has been passed.
                self.rest.serializable = true;
                self.rest.key = after(&last.key);
                self.rest.limit = self.rest.limit.saturating_sub(keys).max(0);
                self.sent += keys;
                found = RangeResponse { kvs: found.kvs, ..RangeResponse::default() };
            }
            _ => {
                self.done = true;
                found.header = self.header;
                found.count += self.sent;
            }
        }
        Ok(Some((RangeStreamResponse { range_response: Some(found) }, self)))
    }
}

/// Whether a range can be read page by page: what has filters or an order of its own must be put together first.
pub(crate) fn has_pages(range: &RangeRequest) -> bool {
    let filters = [range.min_mod_revision, range.max_mod_revision, range.min_create_revision, range.max_create_revision];
    range.sort_target() == SortTarget::Key && range.sort_order() != SortOrder::Descend && filters == [0; 4]
}

/// The first key behind `key`.
fn after(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}
