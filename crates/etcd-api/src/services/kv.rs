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

use super::context::{ServiceContext, respond};
use crate::budget::{ResponseBudgets, ResponseGuard};
use crate::error::status_of;

/// The target size of a page of a streamed range, in bytes of keys and values.
const PAGE_BYTES: usize = 1 << 20;

#[tonic::async_trait]
impl Kv for ServiceContext {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (store, request) = (self.admit(&request)?, request.into_inner());
        if request.range_end.is_empty() {
            return self.response_budgets.keys.read_one(|| store.range(request.clone())).await;
        }
        self.response_budgets.ranges.read(&store, request, async |store, request| store.range(request).await).await
    }

    type RangeStreamStream = BoxStream<'static, Result<RangeStreamResponse, Status>>;

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        let pages = PagedRange::new(self.admit(&request)?, self.response_budgets.clone(), request.into_inner())?;
        Ok(pages.guard.clone().respond(try_unfold(pages, PagedRange::next).boxed()))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let store = self.admit(&request)?;
        self.response_budgets.writes.charge_write(store.put(request.into_inner(), None).await)
    }

    async fn delete_range(&self, request: Request<DeleteRangeRequest>) -> Result<Response<DeleteRangeResponse>, Status> {
        let store = self.admit(&request)?;
        self.response_budgets.writes.charge_write(store.delete_range(request.into_inner(), None).await)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let store = self.admit(&request)?;
        if is_read_only(request.get_ref()) {
            // Check before cloning: a million empty comparisons take far more memory than their wire size.
            check_txn(request.get_ref(), store.limits().txn_ops).map_err(|error| status_of(&error.into()))?;
            return self
                .response_budgets
                .ranges
                .read(&store, request.into_inner(), async |store, request| store.txn(request, None).await)
                .await;
        }
        self.response_budgets.writes.charge_write(store.txn(request.into_inner(), None).await)
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let store = self.admit(&request)?;
        respond(store.compact(request.into_inner()).await)
    }
}

/// A range that is read page by page, all at the revision of the first page.
struct PagedRange {
    store: Store,
    response_budgets: Arc<ResponseBudgets>,
    guard: ResponseGuard,
    /// The remaining range. Its limit is the client's minus the keys already sent; 0 means no limit.
    rest: RangeRequest,
    /// The header of the first page.
    header: Option<ResponseHeader>,
    /// The number of keys on earlier pages.
    sent: i64,
    done: bool,
}

impl PagedRange {
    fn new(store: Store, response_budgets: Arc<ResponseBudgets>, request: RangeRequest) -> Result<Self, Status> {
        if !is_pageable(&request) {
            return Err(Status::unimplemented("etcdserver: range stream takes neither a sort order nor revision filters"));
        }
        Ok(Self { store, response_budgets, guard: ResponseGuard::default(), rest: request, header: None, sent: 0, done: false })
    }

    async fn next(mut self) -> Result<Option<(RangeStreamResponse, Self)>, Status> {
        if self.done {
            return Ok(None);
        }
        let page =
            self.response_budgets.ranges.read(&self.store, self.rest.clone(), async |store, rest| store.range_page(rest, PAGE_BYTES).await);
        let mut found = self.guard.next(page).await?;
        self.header = self.header.or(found.header);
        let keys = i64::try_from(found.kvs.len()).unwrap_or(i64::MAX);
        let limit_reached = self.rest.limit > 0 && self.rest.limit <= keys;
        match found.kvs.last() {
            Some(last) if found.more && !limit_reached => {
                // Pin the revision: a watch that starts from it must not miss writes made between pages.
                if self.rest.revision <= 0 {
                    self.rest.revision = self.header.map_or(0, |header| header.revision);
                }
                // The first page has already waited for the read index.
                self.rest.serializable = true;
                self.rest.key = successor(&last.key);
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

/// Whether a range can be read in pages. One with revision filters or a sort order must be read whole.
pub(crate) fn is_pageable(range: &RangeRequest) -> bool {
    let filters = [range.min_mod_revision, range.max_mod_revision, range.min_create_revision, range.max_create_revision];
    range.sort_target() == SortTarget::Key && range.sort_order() != SortOrder::Descend && filters == [0; 4]
}

/// The smallest key greater than `key`.
fn successor(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}
