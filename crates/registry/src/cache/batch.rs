//! A batch of watch events. It is serialized once for all watchers that use the same format.

use super::change::ChangeKind;
use crate::object::Object;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;

/// One event of a watch.
#[derive(Clone, Debug)]
pub struct WatchEvent {
    /// The event type, as seen through this watcher's selector.
    pub kind: ChangeKind,
    /// The object that the event carries.
    pub object: Arc<Object>,
    /// For a modification, the object before it.
    pub previous: Option<Arc<Object>>,
}

/// The events that a watcher receives at once.
#[derive(Debug, Default)]
pub struct Batch {
    /// In revision order. Empty if only the revision advanced.
    pub events: Vec<WatchEvent>,
    /// With this batch, the watcher has received everything up to this revision.
    pub revision: i64,
    /// The serialized events, by format name.
    serialized: Mutex<Vec<(Arc<str>, Bytes)>>,
}

impl Batch {
    /// Creates a batch of `events`, in revision order, that brings a watcher up to `revision`.
    pub fn new(events: Vec<WatchEvent>, revision: i64) -> Self {
        Self { events, revision, serialized: Mutex::default() }
    }

    /// Returns the events serialized in `format`, a name that the caller defines. The first caller runs `serialize` while the others wait, and
    /// all share the result.
    pub fn serialized<E>(&self, format: &Arc<str>, serialize: impl FnOnce() -> Result<Bytes, E>) -> Result<Bytes, E> {
        let mut serialized = self.serialized.lock();
        if let Some((_, bytes)) = serialized.iter().find(|(name, _)| name == format) {
            return Ok(bytes.clone());
        }
        let bytes = serialize()?;
        serialized.push((format.clone(), bytes.clone()));
        Ok(bytes)
    }
}

/// A clone omits the serialized forms: it is for a caller that reads the events itself.
impl Clone for Batch {
    fn clone(&self) -> Self {
        Self::new(self.events.clone(), self.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_is_serialized_once_and_a_failure_is_retried() {
        let batch = Batch::default();
        let (json, cbor): (Arc<str>, Arc<str>) = ("json".into(), "cbor".into());
        assert_eq!(batch.serialized(&json, || Err("no")), Err("no"));
        let first = batch.serialized(&json, || Ok::<_, ()>(Bytes::from(vec![1, 2]))).map(|text| text.as_ptr());
        assert_eq!(batch.serialized(&json, || Err(())).map(|text| text.as_ptr()), first);
        assert_eq!(batch.serialized(&cbor, || Ok::<_, ()>(Bytes::from_static(b"c"))), Ok(Bytes::from_static(b"c")));
    }
}
