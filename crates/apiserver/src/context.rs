//! The per-request state that filters and handlers share.

use crate::audit::Record;
use crate::http::{Query, RequestInfo};
use http::HeaderMap;
use parking_lot::Mutex;
use std::sync::Arc;
use tricorn_meta::UserInfo;
use tricorn_registry::WriteOptions;

/// The limit on `Warning` headers in a response.
const MAX_WARNINGS: usize = 32;

/// Everything about a request except its body.
pub(crate) struct RequestContext {
    pub user: Arc<UserInfo>,
    pub info: RequestInfo,
    pub query: Query,
    pub headers: HeaderMap,
    /// If set, writes commit only while this Raft term is current.
    pub fence: Option<u64>,
    /// The audit record, if the policy selects this request.
    pub audit: Option<Box<Record>>,
    warnings: Mutex<Vec<String>>,
}

impl RequestContext {
    pub(crate) fn new(user: Arc<UserInfo>, info: RequestInfo, query: Query, headers: HeaderMap, fence: Option<u64>) -> Self {
        Self { user, info, query, headers, fence, audit: None, warnings: Mutex::default() }
    }

    /// The context for a write that the server makes on its own.
    pub(crate) fn internal(user: UserInfo) -> Self {
        Self::new(Arc::new(user), RequestInfo::default(), Query::default(), HeaderMap::new(), None)
    }

    pub(crate) fn header(&self, name: http::header::HeaderName) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Whether the request is a patch or an apply.
    pub(crate) fn is_patch(&self) -> bool {
        self.info.verb == "patch"
    }

    /// Adds a `Warning` header to the response. Duplicates are dropped.
    pub(crate) fn warn(&self, text: impl Into<String>) {
        let (text, mut warnings) = (text.into(), self.warnings.lock());
        if warnings.len() < MAX_WARNINGS && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Calls `update` with the audit record, if there is one.
    pub(crate) fn with_audit(&self, update: impl FnOnce(&Record)) {
        if let Some(record) = &self.audit {
            update(record);
        }
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.warnings.lock())
    }

    pub(crate) fn write_options(&self, dry_run: bool) -> WriteOptions {
        WriteOptions { fence: self.fence, dry_run }
    }
}
