//! Reads a key range of the store in pages, because a response has a size limit and a whole resource should not be in memory twice.

use crate::error::store_error;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tricorn_proto::mvccpb::KeyValue;
use tricorn_store::{Error, Store};

/// Reads a whole range in pages of about `bytes`, and converts each page with `read`. Returns the revision of the range and the results.
pub(crate) async fn read_all<T, F>(
    store: &Store,
    request: &RangeRequest,
    bytes: usize,
    read: impl Fn(Vec<KeyValue>) -> F,
) -> Result<(i64, Vec<T>), Status>
where
    F: Future<Output = Result<Vec<T>, Status>>,
{
    let failed = |error| store_error("read", &String::from_utf8_lossy(&request.key), &error);
    let read_in = async |bytes| {
        let (mut pages, mut all) = (RangePager::new(store, request.clone(), bytes), Vec::new());
        while let Some(page) = pages.next().await.map_err(failed)? {
            all.extend(read(page.kvs).await?);
        }
        Ok::<_, Status>((pages.revision, all))
    };
    match read_in(bytes).await {
        // The revision was compacted between two pages. With a short history that can happen on every attempt, so read a single page.
        Err(error) if error.code() == 410 => read_in(usize::MAX).await,
        read => read,
    }
}

/// Iterates over the pages of a range. All pages are read at the revision of the first.
pub(crate) struct RangePager<'a> {
    store: &'a Store,
    /// The request for the next page.
    rest: Option<RangeRequest>,
    bytes: usize,
    /// The revision of all pages; 0 until it is known.
    revision: i64,
}

impl<'a> RangePager<'a> {
    /// A page ends at the request's limit, or with the key that brings its size to `bytes`.
    pub fn new(store: &'a Store, request: RangeRequest, bytes: usize) -> Self {
        Self { store, revision: request.revision, rest: Some(request), bytes }
    }

    /// Returns the next page, or `None` after the last.
    pub async fn next(&mut self) -> Result<Option<RangeResponse>, Error> {
        let Some(request) = self.rest.take() else { return Ok(None) };
        let page = self.store.range_page(request.clone(), self.bytes).await?;
        if self.revision == 0 {
            self.revision = page.header.map_or(0, |header| header.revision);
        }
        let next_key = page.kvs.last().filter(|_| page.more).map(|last| [&*last.key, b"\0"].concat().into());
        self.rest = next_key.map(|key| RangeRequest { key, revision: self.revision, serializable: true, ..request });
        Ok(Some(page))
    }
}
