//! Encodes the events of a watch in its negotiated format.

use crate::codec::encode::TypeMeta;
use crate::codec::media::{Format, View};
use crate::codec::{encode, respond};
use crate::handlers::ResourceHandler;
use bytes::Bytes;
use serde_json::{Value, json};
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::{Batch, ChangeKind, Object, WatchEvent};

/// An estimate of an event's framing.
const FRAME_BYTES: usize = 64;

/// Encodes the events of one watch.
pub(super) struct EventEncoder {
    handler: Arc<ResourceHandler>,
    format: Format,
    /// The type of the objects in events. Tables carry their own.
    type_meta: TypeMeta,
    /// Only the first Table of a watch has column definitions.
    columns_sent: bool,
    /// Identifies the encoding, so that watches with the same one share their encoded batches.
    cache_key: Arc<str>,
}

impl EventEncoder {
    pub(super) fn new(handler: Arc<ResourceHandler>, format: Format) -> Self {
        let type_meta = TypeMeta::object(&handler, format.view);
        // The CRD's schema or columns may have changed between two watches.
        let since = handler.custom_kind().map_or(0, |kind| kind.since);
        let cache_key = format!("{} {since} {format:?}", handler.api_version()).into();
        Self { handler, format, type_meta, columns_sent: false, cache_key }
    }

    /// Encodes a batch once for all watches with the same format. Returns `None` if this watch must encode the events one by one: for its
    /// first Table, or to get as far as an encoding error.
    pub(super) fn shared(&mut self, batch: &Batch) -> Option<Bytes> {
        if matches!(self.format.view, View::Table(..)) && !self.columns_sent {
            return None;
        }
        let format = self.cache_key.clone();
        let write = || {
            let size = |event: &WatchEvent| event.object.body().len() + FRAME_BYTES;
            // Reserve only for whole objects. Metadata is usually a small part of them.
            let capacity: usize = if self.format.view == View::Object { batch.events.iter().map(size).sum() } else { 0 };
            let mut out = Vec::with_capacity(capacity);
            batch.events.iter().try_for_each(|event| self.event(event, &mut out))?;
            Ok::<Bytes, Status>(out.into())
        };
        batch.serialized(&format, write).ok()
    }

    /// Appends the event for a change.
    pub(super) fn event(&mut self, event: &WatchEvent, out: &mut Vec<u8>) -> Result<(), Status> {
        self.object(event.kind, &event.object, out)
    }

    /// Appends the `ADDED` event for an object that existed when the watch started.
    pub(super) fn added(&mut self, object: &Object, out: &mut Vec<u8>) -> Result<(), Status> {
        self.object(ChangeKind::Added, object, out)
    }

    /// Appends the `ERROR` event that ends the watch.
    pub(super) fn error(&self, err: &Status, out: &mut Vec<u8>) {
        let status = err.to_json();
        if let Ok(item) = encode::value_item(self.format.encoding, &status) {
            encode::event(self.format.encoding, "ERROR", &TypeMeta::of(&status), &item, out);
        }
    }

    /// Appends a `BOOKMARK` event, whose object has only a `resourceVersion`.
    pub(super) fn bookmark(&mut self, revision: i64, initial_end: bool, out: &mut Vec<u8>) -> Result<(), Status> {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if initial_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let object = json!({"kind": self.handler.kind, "apiVersion": self.handler.api_version(), "metadata": metadata});
        self.value("BOOKMARK", &object, out)
    }

    fn object(&mut self, kind: ChangeKind, object: &Object, out: &mut Vec<u8>) -> Result<(), Status> {
        if matches!(self.format.view, View::Table(..)) {
            return self.value(kind.as_str(), &object.parse_uncached(), out);
        }
        let item = encode::item(&self.handler, self.format, object)?;
        encode::event(self.format.encoding, kind.as_str(), &self.type_meta, &item, out);
        Ok(())
    }

    /// Appends an event without using the object's cached encoding.
    fn value(&mut self, event: &str, value: &Value, out: &mut Vec<u8>) -> Result<(), Status> {
        let mut viewed = respond::to_view(&self.handler, self.format.view, value);
        if matches!(self.format.view, View::Table(..)) && std::mem::replace(&mut self.columns_sent, true) {
            viewed["columnDefinitions"] = Value::Null;
        }
        let item = encode::value_item(self.format.encoding, &viewed)?;
        encode::event(self.format.encoding, event, &self.type_meta, &item, out);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::codec::media::{Encoding, Meta};
    use crate::codec::table::Include;
    use crate::handlers::{HandlerTable, RuntimeConfig};

    #[test]
    fn watches_with_the_same_format_share_one_buffer() {
        let handlers = HandlerTable::builtin(&RuntimeConfig::default());
        let event = |kind, name: &str| {
            let object = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": name}});
            WatchEvent { kind, object: Arc::new(Object::unstored(object).unwrap()), previous: None }
        };
        let batch = Batch::new(vec![event(ChangeKind::Added, "a"), event(ChangeKind::Deleted, "b")], 7);
        let watch = |version, encoding, view| {
            let handler = handlers.get("autoscaling", version, "horizontalpodautoscalers").unwrap();
            EventEncoder::new(handler, Format { encoding, view })
        };
        let mut texts = Vec::new();
        for encoding in [Encoding::Json, Encoding::Protobuf, Encoding::Cbor] {
            for (version, view) in [("v1", View::Object), ("v2", View::Object), ("v2", View::Metadata(Meta::V1))] {
                let shared = watch(version, encoding, view).shared(&batch).unwrap();
                assert_eq!(watch(version, encoding, view).shared(&batch).unwrap().as_ptr(), shared.as_ptr());
                let mut alone = Vec::new();
                batch.events.iter().for_each(|event| watch(version, encoding, view).event(event, &mut alone).unwrap());
                assert_eq!(shared, alone, "{version} {encoding:?} {view:?}");
                assert!(!texts.contains(&shared), "{version} {encoding:?} {view:?}");
                texts.push(shared);
            }
        }
        let [one, other] = [(); 2].map(|()| {
            let mut tables = watch("v2", Encoding::Json, View::Table(Meta::V1, Include::None));
            assert!(tables.shared(&batch).is_none(), "its first Table has the columns");
            tables.event(&batch.events[0], &mut Vec::new()).unwrap();
            tables.shared(&batch).unwrap()
        });
        assert_eq!(one.as_ptr(), other.as_ptr());
    }
}
