//! One change to one object, shared by all watchers.

use super::batch::WatchEvent;
use crate::decoder::Decoder;
use crate::object::Object;
use crate::predicate::Predicate;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_proto::mvccpb::Event;
use tricorn_proto::mvccpb::event::EventType;

/// The type of a change or watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The object was created, or started to match the watcher's selector.
    Added,
    /// The object was updated.
    Modified,
    /// The object was deleted, or stopped matching the watcher's selector.
    Deleted,
}

impl ChangeKind {
    /// The `type` of a watch event.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}

/// One change to one object.
#[derive(Debug)]
pub struct Change {
    /// The revision that made the change.
    pub revision: i64,
    /// What happened.
    pub kind: ChangeKind,
    /// The object after the change. For a deletion, its last state with the revision of the deletion.
    pub object: Arc<Object>,
    /// The object before the change.
    pub previous: Option<Arc<Object>>,
}

impl Change {
    pub(crate) fn new(revision: i64, kind: ChangeKind, object: Arc<Object>, previous: Option<Arc<Object>>) -> Self {
        Self { revision, kind, object, previous }
    }

    /// Converts an event from the store's history, which must include the previous value. Returns `None` if it concerns no valid object.
    pub(crate) async fn from_event(decoder: Decoder<'_>, event: &Event) -> Result<Option<Self>, Status> {
        let Some(kv) = &event.kv else { return Ok(None) };
        let previous = match &event.prev_kv {
            Some(previous) => decoder.decode(previous).await?,
            None => None,
        };
        let written = if event.r#type() == EventType::Put { decoder.decode(kv).await? } else { None };
        let (kind, object) = match written {
            Some(_) => (if kv.version == 1 { ChangeKind::Added } else { ChangeKind::Modified }, written),
            None => (ChangeKind::Deleted, previous.as_ref().and_then(|last| last.with_revision(kv.mod_revision).ok()).map(Arc::new)),
        };
        Ok(object.map(|object| Self::new(kv.mod_revision, kind, object, previous)))
    }

    /// The event for a watcher with this selector. An object that starts or stops matching appears as added or deleted.
    pub fn to_event(&self, predicate: &Predicate) -> Option<WatchEvent> {
        let after = self.kind != ChangeKind::Deleted && predicate.matches(&self.object);
        let before = self.previous.as_ref().filter(|previous| predicate.matches(previous));
        let (kind, object, previous) = match (before, after) {
            (None, false) => return None,
            (Some(previous), true) => (self.kind, self.object.clone(), Some(previous.clone())),
            (None, true) => (ChangeKind::Added, self.object.clone(), None),
            (Some(_), false) if self.kind == ChangeKind::Deleted => (self.kind, self.object.clone(), None),
            (Some(previous), false) => (ChangeKind::Deleted, Arc::new(previous.with_revision(self.revision).ok()?), None),
        };
        Some(WatchEvent { kind, object, previous })
    }

    /// The size that counts against memory limits: the object in all of its cached encodings.
    pub(crate) fn bytes(&self) -> usize {
        self.object.bytes()
    }
}
