//! A range of the store, read in parts: one answer has a limit, and nobody should hold a whole resource twice.

use crate::error::store_error;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tricorn_proto::mvccpb::KeyValue;
use tricorn_store::{Error, Store};

/// What `read` makes of a range in pages of so many `bytes`, and the revision of that.
pub(crate) async fn all<T, F>(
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
        let (mut pages, mut all) = (Pages::new(store, request.clone(), bytes), Vec::new());
        while let Some(page) = pages.next().await.map_err(failed)? {
            all.extend(read(page.kvs).await?);
        }
        Ok::<_, Status>((pages.revision, all))
    };
    match read_in(bytes).await {
        // Compacted between two pages, as it may be every time where little history is kept.
        Err(refusal) if refusal.code() == 410 => read_in(usize::MAX).await,
        read => read,
    }
}

/// All pages are of the first one's revision.
pub(crate) struct Pages<'a> {
    store: &'a Store,
    /// What is still to be read.
    rest: Option<RangeRequest>,
    bytes: usize,
    /// That revision, once a page has been read.
    revision: i64,
}

impl<'a> Pages<'a> {
    /// A page ends with the request's limit, or with the key by which it has `bytes`.
    pub fn new(store: &'a Store, request: RangeRequest, bytes: usize) -> Self {
        Self { store, revision: request.revision, rest: Some(request), bytes }
    }

    /// The next one; none behind the last.
    pub async fn next(&mut self) -> Result<Option<RangeResponse>, Error> {
        let Some(request) = self.rest.take() else { return Ok(None) };
        let page = self.store.range_page(request.clone(), self.bytes).await?;
        if self.revision == 0 {
            self.revision = page.header.map_or(0, |header| header.revision);
        }
        let behind = page.kvs.last().filter(|_| page.more).map(|last| [&*last.key, b"\0"].concat().into());
        self.rest = behind.map(|key| RangeRequest { key, revision: self.revision, serializable: true, ..request });
        Ok(Some(page))
    }
}
