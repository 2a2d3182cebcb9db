//! The events of one watch, in the form that its client wants.

use crate::codec::encode::TypeMeta;
use crate::codec::media::{Format, View};
use crate::codec::{encode, respond};
use crate::handlers::ResourceHandler;
use bytes::Bytes;
use serde_json::{Value, json};
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::{Batch, ChangeKind, Object, WatchEvent};

/// About as much as an event has around its object.
const FRAME_BYTES: usize = 64;

/// Writes events.
pub(super) struct EventEncoder {
    handler: Arc<ResourceHandler>,
    form: Format,
    /// What objects are shown as, but for Tables, which are documents of their own.
    type_meta: TypeMeta,
    /// Only the first Table of a watch says what its columns are.
    columns_sent: bool,
    /// The name of the form that events have for all watches with the same wishes.
    cache_key: Arc<str>,
}

impl EventEncoder {
    pub(super) fn new(handler: Arc<ResourceHandler>, form: Format) -> Self {
        let type_meta = TypeMeta::object(&handler, form.view);
        // A definition may have changed its schema or columns between two watches.
        let since = handler.custom_kind().map_or(0, |kind| kind.since);
        let cache_key = format!("{} {since} {form:?}", handler.api_version()).into();
        Self { handler, form, type_meta, columns_sent: false, cache_key }
    }

    /// All events of a batch, written once for all watches that tell them in the same form. `None`: this watch has to write them itself, as far as
    /// they can be written.
    pub(super) fn shared(&mut self, batch: &Batch) -> Option<Bytes> {
        if matches!(self.form.view, View::Table(..)) && !self.columns_sent {
            return None;
        }
        let form = self.cache_key.clone();
        let write = || {
            let size = |event: &WatchEvent| event.object.body().len() + FRAME_BYTES;
            // Metadata are a small part of most objects.
            let capacity: usize = if self.form.view == View::Object { batch.events.iter().map(size).sum() } else { 0 };
            let mut out = Vec::with_capacity(capacity);
            batch.events.iter().try_for_each(|event| self.event(event, &mut out))?;
            Ok::<Bytes, Status>(out.into())
        };
        batch.written(&form, write).ok()
    }

    /// What happened to an object.
    pub(super) fn event(&mut self, event: &WatchEvent, out: &mut Vec<u8>) -> Result<(), Status> {
        self.object(event.kind, &event.object, out)
    }

    /// An object that was there when the watch began.
    pub(super) fn added(&mut self, object: &Object, out: &mut Vec<u8>) -> Result<(), Status> {
        self.object(ChangeKind::Added, object, out)
    }

    /// The end of the watch, with its reason.
    pub(super) fn error(&self, err: &Status, out: &mut Vec<u8>) {
        let status = err.to_json();
        if let Ok(item) = encode::value_item(self.form.encoding, &status) {
            encode::event(self.form.encoding, "ERROR", &TypeMeta::of(&status), &item, out);
        }
    }

    /// Tells how far the store has come, on an object that has nothing but its version.
    pub(super) fn bookmark(&mut self, revision: i64, initial_end: bool, out: &mut Vec<u8>) -> Result<(), Status> {
        let mut metadata = json!({"resourceVersion": revision.to_string()});
        if initial_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let object = json!({"kind": self.handler.kind, "apiVersion": self.handler.api_version(), "metadata": metadata});
        self.value("BOOKMARK", &object, out)
    }

    fn object(&mut self, kind: ChangeKind, object: &Object, out: &mut Vec<u8>) -> Result<(), Status> {
        if matches!(self.form.view, View::Table(..)) {
            return self.value(kind.as_str(), &object.glance(), out);
        }
        let item = encode::item(&self.handler, self.form, object)?;
        encode::event(self.form.encoding, kind.as_str(), &self.type_meta, &item, out);
        Ok(())
    }

    /// A value that nothing is kept of.
    fn value(&mut self, event: &str, value: &Value, out: &mut Vec<u8>) -> Result<(), Status> {
        let mut viewed = respond::to_view(&self.handler, self.form.view, value);
        if matches!(self.form.view, View::Table(..)) && std::mem::replace(&mut self.columns_sent, true) {
            viewed["columnDefinitions"] = Value::Null;
        }
        let item = encode::value_item(self.form.encoding, &viewed)?;
        encode::event(self.form.encoding, event, &self.type_meta, &item, out);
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
    fn watches_with_the_same_wishes_share_one_text() {
        let handlers = HandlerTable::builtin(&RuntimeConfig::default());
        let event = |kind, name: &str| {
            let object = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": name}});
            WatchEvent { kind, object: Arc::new(Object::unstored(object).unwrap()) }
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
