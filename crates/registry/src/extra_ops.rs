//! Extra transaction operations: the preconditions and additional puts that commit atomically with the write of an object.

use crate::codec::encode_checked;
use crate::keys::{StoredResource, prefix_end};
use bytes::Bytes;
use serde_json::Value;
use std::any::Any;
use std::fmt;
use tricorn_meta::Status;
use tricorn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tricorn_proto::etcdserverpb::{Compare, PutRequest};

/// Other objects that change with the written one, and preconditions on the objects that the write was based on. A server's cache may be
/// stale, so nothing is written unless all preconditions hold.
#[derive(Default)]
pub struct ExtraOps {
    preconditions: Vec<(StoredResource, Compare)>,
    puts: Vec<(StoredResource, PutRequest)>,
    /// Dropped when the write has finished.
    _guard: Option<Box<dyn Any + Send + Sync>>,
}

impl fmt::Debug for ExtraOps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExtraOps").field("preconditions", &self.preconditions).finish_non_exhaustive()
    }
}

impl ExtraOps {
    /// Creates an empty set that holds `guard`, such as a lock, until the write has succeeded or failed.
    pub fn with_guard(guard: impl Any + Send + Sync) -> Self {
        Self { _guard: Some(Box::new(guard)), ..Self::default() }
    }

    /// Also updates another object, with the precondition that it is still at `revision`.
    pub fn put(&mut self, resource: &StoredResource, namespace: &str, name: &str, revision: i64, value: &Value) -> Result<(), Status> {
        let key = resource.key(namespace, name);
        let put = PutRequest { value: encode_checked(&key, value)?, key: key.into(), ..PutRequest::default() };
        self.preconditions.push((resource.clone(), mod_revision_equals(put.key.clone(), revision)));
        self.puts.push((resource.clone(), put));
        Ok(())
    }

    /// Requires that an object is still at `revision`.
    pub fn require_unchanged(&mut self, resource: &StoredResource, namespace: &str, name: &str, revision: i64) {
        self.preconditions.push((resource.clone(), mod_revision_equals(resource.key(namespace, name).into(), revision)));
    }

    /// Requires that no object of the resource in `namespace` was created or updated after `revision`.
    ///
    /// After a first failed precondition, only creations count. The retry is based on state that is newer than the request, and a steady stream
    /// of updates would otherwise starve it.
    pub fn require_none_newer(&mut self, resource: &StoredResource, namespace: &str, revision: i64) {
        let scope = resource.scope(Some(namespace));
        let compare = Compare {
            result: CompareResult::Less.into(),
            target: CompareTarget::Mod.into(),
            range_end: prefix_end(scope.as_bytes()).into(),
            key: scope.into(),
            target_union: Some(TargetUnion::ModRevision(revision + 1)),
        };
        self.preconditions.push((resource.clone(), compare));
    }

    /// Relaxes [`ExtraOps::require_none_newer`] to creations only.
    pub(crate) fn relax_for_retry(&mut self) {
        for (_, compare) in self.preconditions.iter_mut().filter(|(_, compare)| !compare.range_end.is_empty()) {
            if let Some(TargetUnion::ModRevision(revision)) = compare.target_union {
                (compare.target, compare.target_union) = (CompareTarget::Create.into(), Some(TargetUnion::CreateRevision(revision)));
            }
        }
    }

    /// The preconditions, each with the resource that it is about.
    pub(crate) fn preconditions(&self) -> &[(StoredResource, Compare)] {
        &self.preconditions
    }

    /// The additional puts, not yet encrypted.
    pub(crate) fn puts(&self) -> &[(StoredResource, PutRequest)] {
        &self.puts
    }
}

/// The precondition that `key` was last modified at `revision`. Revision 0 requires that the key does not exist.
pub fn mod_revision_equals(key: Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key,
        target_union: Some(TargetUnion::ModRevision(revision)),
        range_end: Bytes::new(),
    }
}
