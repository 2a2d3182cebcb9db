//! The selection predicate of a list or watch, and the part of it that the watcher index can use.

use crate::object::Object;
use std::fmt;
use std::sync::Arc;

/// Selects the objects of a list or watch.
#[derive(Clone, Default)]
pub struct Predicate {
    filter: Option<Arc<Filter>>,
    pub(crate) index_selector: Option<Arc<IndexSelector>>,
}

type Filter = dyn Fn(&Object) -> bool + Send + Sync;
pub(crate) type ReadField = dyn Fn(&Object) -> &str + Send + Sync;

impl Predicate {
    /// Selects the objects for which `filter` returns true.
    pub fn new(filter: impl Fn(&Object) -> bool + Send + Sync + 'static) -> Self {
        Self { filter: Some(Arc::new(filter)), index_selector: None }
    }

    /// Declares that `read` returns `value` for every matching object, so that a watch is not woken for changes to other objects.
    /// All predicates that name the same `field` of a resource must pass an equivalent `read`.
    #[must_use]
    pub fn with_index(self, field: String, read: impl Fn(&Object) -> &str + Send + Sync + 'static, value: String) -> Self {
        Self { index_selector: Some(Arc::new(IndexSelector { field, value, read: Arc::new(read) })), ..self }
    }

    /// Selects every object.
    pub fn all() -> Self {
        Self::default()
    }

    /// Whether this selects every object.
    pub fn is_all(&self) -> bool {
        self.filter.is_none()
    }

    /// Whether this selects `object`.
    pub fn matches(&self, object: &Object) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter(object))
    }
}

impl fmt::Debug for Predicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_all() { "all" } else { "selected" })
    }
}

/// A field and the value that all matching objects have in it.
pub(crate) struct IndexSelector {
    pub field: String,
    pub value: String,
    pub read: Arc<ReadField>,
}

impl IndexSelector {
    /// Selects by namespace, if the key prefix `scope` is one namespace under the resource's `prefix`.
    pub fn for_namespace(prefix: &str, scope: &str) -> Option<Self> {
        let prefix_len = prefix.len();
        let read: Arc<ReadField> = Arc::new(move |object| namespace_of(object.key(), prefix_len));
        (scope != prefix).then(|| Self { field: "scope".to_owned(), value: namespace_of(scope, prefix_len).to_owned(), read })
    }
}

/// The part of `key` between the resource's prefix and the next slash.
fn namespace_of(key: &str, prefix_len: usize) -> &str {
    key.get(prefix_len..).and_then(|rest| rest.split('/').next()).unwrap_or_default()
}
