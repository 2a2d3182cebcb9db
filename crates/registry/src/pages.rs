//! A range of the store, read in parts: one answer has a limit, and nobody should hold a whole resource twice.

use tricorn_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tricorn_store::{Error, Store};

/// All pages are of the first one's revision.
pub(crate) struct Pages<'a> {
    store: &'a Store,
    /// What is still to be read.
    rest: Option<RangeRequest>,
    bytes: usize,
    /// That revision, once a page has been read.
    pub revision: i64,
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
