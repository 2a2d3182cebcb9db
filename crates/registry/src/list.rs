//! List queries and their pagination.

use crate::continue_token::{ContinueToken, now_seconds};
use crate::keys::StoredResource;
use crate::object::Object;
use crate::predicate::Predicate;
use std::sync::Arc;

/// How fresh the result of a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Linearizable: the request has no resourceVersion.
    Latest,
    /// Whatever the watch cache has: resourceVersion 0.
    Any,
    /// Like `Any`, but including all writes to the resource through this server.
    ReadYourWrites,
    /// At least this revision.
    NotOlderThan(i64),
    /// Exactly this revision.
    Exact(i64),
}

impl Freshness {
    /// The requested revision, if there is one.
    pub fn revision(self) -> Option<i64> {
        match self {
            Self::NotOlderThan(revision) | Self::Exact(revision) => Some(revision),
            Self::Latest | Self::Any | Self::ReadYourWrites => None,
        }
    }
}

/// The parameters of a list.
#[derive(Clone, Debug)]
pub struct ListQuery {
    /// Only this namespace.
    pub namespace: Option<String>,
    /// How fresh the result must be. Ignored with a continue token, which has its own revision.
    pub version: Freshness,
    /// The page size; 0 means no limit.
    pub limit: usize,
    /// The continue token of the previous page.
    pub continuation: Option<ContinueToken>,
    /// The label and field selectors.
    pub predicate: Predicate,
}

impl Default for ListQuery {
    fn default() -> Self {
        Self { namespace: None, version: Freshness::Latest, limit: 0, continuation: None, predicate: Predicate::all() }
    }
}

/// A whole list, or one page of it.
#[derive(Clone, Debug)]
pub struct ListPage {
    /// The objects, in key order.
    pub objects: Vec<Arc<Object>>,
    /// The revision of the whole list.
    pub revision: i64,
    /// The start of the next page, or `None` on the last page.
    pub continuation: Option<ContinueToken>,
    /// The `remainingItemCount`. Unknown with a selector.
    pub remaining: Option<usize>,
}

impl ListPage {
    /// Ends the result of `query` after `limit` objects, unless that is 0. It is for a caller that selects objects itself.
    pub fn truncate(&mut self, resource: &StoredResource, query: &ListQuery, limit: usize) {
        if limit > 0 && self.objects.len() > limit {
            self.objects.truncate(limit);
            self.continue_after_last(&resource.prefix, query);
        }
    }

    fn continue_after_last(&mut self, prefix: &str, query: &ListQuery) {
        let last = self.objects.last().map(|object| object.key().trim_start_matches(prefix).to_owned()).unwrap_or_default();
        let issued = query.continuation.as_ref().and_then(|previous| previous.issued).unwrap_or_else(now_seconds);
        self.continuation = Some(ContinueToken { revision: Some(self.revision), start: last + "\0", issued: Some(issued) });
    }
}

/// Builds one page of a list.
pub(crate) struct PageBuilder<'a> {
    pub prefix: &'a str,
    pub query: &'a ListQuery,
    /// The resourceVersion of the list.
    pub revision: i64,
}

impl PageBuilder<'_> {
    /// Takes one page from `objects`, which are in key order.
    pub(crate) fn build<'o>(&self, mut objects: impl Iterator<Item = &'o Arc<Object>>) -> ListPage {
        let query = self.query;
        let mut page = ListPage { objects: Vec::new(), revision: self.revision, continuation: None, remaining: None };
        for object in objects.by_ref() {
            if !query.predicate.matches(object) {
                continue;
            }
            page.objects.push(object.clone());
            if query.limit > 0 && page.objects.len() == query.limit {
                break;
            }
        }
        if query.limit == 0 || page.objects.len() < query.limit {
            return page;
        }
        let left =
            if query.predicate.is_all() { objects.count() } else { usize::from(objects.any(|object| query.predicate.matches(object))) };
        if left > 0 {
            page.continue_after_last(self.prefix, query);
            page.remaining = query.predicate.is_all().then_some(left);
        }
        page
    }
}

/// The full key at which a continued list starts; empty for the first page.
pub(crate) fn start_key(resource: &StoredResource, query: &ListQuery) -> String {
    let prefix = &resource.prefix;
    query.continuation.as_ref().map(|at| format!("{prefix}{}", at.start)).unwrap_or_default()
}

/// The outcome of a list request.
#[derive(Debug)]
pub enum ListOutcome {
    /// The page.
    Page(ListPage),
    /// The continue token is too old, or its revision has been compacted.
    Expired {
        /// The error message for the client.
        message: &'static str,
        /// A token that continues at the current revision, which makes the list inconsistent.
        token: String,
    },
}

impl ListOutcome {
    /// The outcome for an expired continue token.
    pub(crate) fn expired(token: &ContinueToken) -> Self {
        let token = ContinueToken { revision: None, start: token.start.clone(), issued: None }.encode();
        Self::Expired { message: CONTINUE_EXPIRED_MESSAGE, token }
    }
}

/// kube-apiserver's message for an expired continue token.
const CONTINUE_EXPIRED_MESSAGE: &str = "The provided continue parameter is too old to display a consistent list result. \
    You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. \
    Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first \
    chunk was returned and now may show up in the list.";
