//! The conversion stage of a watch, for a resource with a conversion webhook.

use crate::handlers::ResourceHandler;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::{Batch, Change, ChangeKind, Predicate, WatchEvent};

/// Converts the events of one watch, and then applies its selectors.
pub(super) struct EventConverter {
    pub handler: Arc<ResourceHandler>,
    pub predicate: Predicate,
}

impl EventConverter {
    /// Returns the batch as this watch sees it.
    pub(super) async fn convert(&self, batch: Arc<Batch>) -> Result<Arc<Batch>, Status> {
        // Whether an object starts or stops matching depends on its previous state too.
        let needs_previous = |event: &WatchEvent| event.kind == ChangeKind::Modified && !self.predicate.is_all();
        let previous = batch.events.iter().filter(|event| needs_previous(event)).filter_map(|event| event.previous.as_ref());
        let mut objects: Vec<_> = batch.events.iter().map(|event| &event.object).chain(previous).cloned().collect();
        self.handler.convert_stored(&mut objects).await?;
        // An unchanged batch shares its encoding with other watches.
        if self.predicate.is_all() && batch.events.iter().zip(&objects).all(|(event, object)| Arc::ptr_eq(&event.object, object)) {
            return Ok(batch);
        }
        let mut previous = objects.split_off(batch.events.len()).into_iter();
        let events = batch.events.iter().zip(objects).filter_map(|(event, object)| {
            let previous = match event.kind {
                ChangeKind::Added => None,
                _ if needs_previous(event) => event.previous.as_ref().and_then(|_| previous.next()),
                _ => Some(object.clone()),
            };
            Change { revision: object.revision(), kind: event.kind, object, previous }.to_event(&self.predicate)
        });
        Ok(Arc::new(Batch::new(events.collect(), batch.revision)))
    }
}
