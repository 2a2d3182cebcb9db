//! CustomResourceDefinitions: keeps the handler table in sync with the CRDs, and runs their controller.

pub(crate) mod controller;
mod conversion;
mod naming;
mod rules_condition;

use crate::egress::Egress;
use crate::handlers::ResourceHandler;
use crate::handlers::custom::crd::{ESTABLISHED, crd_resource, holds};
use crate::handlers::custom::{ConversionWebhook, RetirementSignal, handlers, stored_handler};
use crate::rest::WritePipeline;
use crate::storage::Storage;
use conversion::ConversionWebhooks;
use naming::{CrdNaming, resolve_names};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tricorn_meta::Status;
use tricorn_registry::{Freshness, Object, Predicate};

/// The custom resources that this server serves.
pub(crate) struct CustomResources {
    storage: Arc<Storage>,
    pipeline: Arc<WritePipeline>,
    pub conversion: Arc<ConversionWebhooks>,
    /// By CRD name.
    served: Mutex<HashMap<String, ServedCrd>>,
    /// The revision of the CRDs that the handlers reflect; 0 before the first sync.
    pub revision: watch::Sender<i64>,
    /// Whether a failure of the watch has been logged and its recovery has not.
    is_failing: AtomicBool,
}

struct ServedCrd {
    crd: Arc<Object>,
    handlers: Vec<Arc<ResourceHandler>>,
    retirement: RetirementSignal,
    webhook: Option<Arc<dyn ConversionWebhook>>,
}

impl Drop for CustomResources {
    /// Breaks a cycle: a handler's conversion webhook reads Services from the storage that holds the handler.
    fn drop(&mut self) {
        self.storage.handlers.store(Arc::new(self.storage.handlers.load().with_custom(Vec::new())));
    }
}

impl CustomResources {
    pub(crate) fn new(pipeline: Arc<WritePipeline>, egress: Arc<Egress>) -> Self {
        Self {
            storage: pipeline.storage.clone(),
            pipeline,
            conversion: ConversionWebhooks::new(egress),
            served: Mutex::default(),
            revision: watch::Sender::default(),
            is_failing: AtomicBool::new(false),
        }
    }

    /// Whether the CRDs have synced once. Before that, a missing handler does not mean that the resource does not exist.
    pub(crate) fn is_ready(&self) -> bool {
        *self.revision.borrow() > 0
    }

    /// Waits, for a limited time, until the handlers are as fresh as `version`. Fails with 503 before the first sync.
    pub(crate) async fn wait_for_sync(&self, version: Freshness) -> Result<(), Status> {
        self.storage.wait_for_sync(&crd_resource(), &self.revision, version).await
    }

    /// Keeps the handlers in sync with the CRDs until the watch fails.
    async fn sync_handlers(&self) -> Result<(), Status> {
        loop {
            let (all, revision, mut changes) =
                self.storage.registry.watch_list(&crd_resource(), None, Freshness::Any, Predicate::all()).await?;
            if self.is_failing.swap(false, Ordering::Relaxed) {
                tracing::info!("the watch of CustomResourceDefinitions recovered");
            }
            self.publish(&resolve_names(&all), revision);
            self.revision.send_replace(revision);
            while let Some(progress) = Some(changes.next().await?).filter(|batch| batch.events.is_empty()) {
                self.revision.send_replace(progress.revision);
            }
        }
    }

    /// Installs the handlers for the CRDs at `revision`. A CRD is served once its names are free of conflicts, and until it is gone.
    /// Unchanged CRDs keep their handlers, and with them their compiled schemas.
    fn publish(&self, results: &[CrdNaming<'_>], revision: i64) {
        let mut served = self.served.lock();
        let (mut before, mut custom, mut retired) = (std::mem::take(&mut *served), Vec::new(), Vec::new());
        for (crd, _) in results.iter().filter(|(crd, naming_result)| naming_result.conflict.is_none() || holds(crd.value(), ESTABLISHED)) {
            let serve = |retirement, webhook: Option<_>| {
                let handlers = handlers(&crd.shared_value(), &retirement, webhook.as_ref());
                ServedCrd { crd: Arc::clone(crd), handlers, retirement, webhook }
            };
            let own = match before.remove(crd.name()) {
                Some(old) if old.crd.revision() == crd.revision() => old,
                Some(old) if old.crd.uid() == crd.uid() && old.crd.value()["spec"] == crd.value()["spec"] => {
                    let new = serve(old.retirement, old.webhook);
                    new.handlers.iter().zip(&old.handlers).for_each(|(new, old)| new.reuse_rules(old));
                    new
                }
                old => {
                    retired.extend(old.map(|old| (old.retirement, crd.revision())));
                    serve(RetirementSignal::default(), self.conversion.of(&crd.shared_value()))
                }
            };
            custom.extend(own.handlers.iter().cloned());
            served.insert(crd.name().to_owned(), own);
        }
        self.storage.handlers.store(Arc::new(self.storage.handlers.load().with_custom(custom)));
        for gone in before.into_values() {
            stored_handler(&self.storage.handlers.load(), &gone.crd).inspect(|handler| self.storage.registry.drop_cache(&handler.stored));
            retired.push((gone.retirement, revision));
        }
        // End the old watches last, so that clients which reconnect get the new handlers.
        for (retirement, last) in retired {
            retirement.send_replace(last);
        }
    }
}
