//! Conversion webhooks: calls the webhook of a CRD, in batches, and caches what it returns for stored objects.

mod cache;
mod metrics;
mod review;

use crate::blocking;
use crate::egress::{Egress, WebhookClient};
use crate::handlers::custom::{ConversionWebhook, CustomKind};
use crate::object_meta;
use async_trait::async_trait;
use cache::{Cache, Destination};
use metrics::Metrics;
use review::{Failure, Review};
use serde_json::Value;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tricorn_meta::json::{list, text};
use tricorn_meta::{Reason, Status, gvk};
use tricorn_registry::Object;

/// How long one call may take. A CRD cannot change it.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of the cache, for all CRDs together.
const CACHE_BYTES: usize = 128 << 20;

/// What the conversion webhooks of all CRDs share.
pub(crate) struct ConversionWebhooks {
    egress: Arc<Egress>,
    cache: Arc<Cache>,
    metrics: Metrics,
    next_id: AtomicU64,
}

impl ConversionWebhooks {
    pub(super) fn new(egress: Arc<Egress>) -> Arc<Self> {
        Arc::new(Self { egress, cache: Arc::new(Cache::new(CACHE_BYTES)), metrics: Metrics::new(), next_id: AtomicU64::new(0) })
    }

    /// The webhook of one generation of a CRD, if its strategy is `Webhook`.
    pub(super) fn of(self: &Arc<Self>, crd: &Arc<Value>) -> Option<Arc<dyn ConversionWebhook>> {
        (text(crd, "spec.conversion.strategy") == "Webhook").then(|| {
            let id = self.next_id.fetch_add(1, Ordering::Relaxed);
            Arc::new(Webhook { shared: self.clone(), id, crd: crd.clone(), client: OnceLock::new() }) as _
        })
    }

    pub(crate) fn register_metrics(&self, all: &mut prometheus_client::registry::Registry) {
        self.metrics.register(all);
    }
}

/// The conversion webhook of one generation of a CRD.
struct Webhook {
    shared: Arc<ConversionWebhooks>,
    /// Identifies its results in the cache.
    id: u64,
    crd: Arc<Value>,
    /// Built on first use, since many CRDs are only read in their storage version.
    client: OnceLock<WebhookClient>,
}

impl Webhook {
    /// Converts objects of version `from` to version `to` in one call, and passes each to `finish` with its position.
    async fn call<T>(
        &self,
        (from, to): (&str, &str),
        objects: impl Iterator<Item = Value>,
        finish: impl Fn(usize, Value) -> Result<T, String>,
    ) -> Result<Vec<T>, Status> {
        for (direction, api_version) in [("to", to), ("from", from)] {
            if !self.has_version(api_version) {
                return Err(error(format!("request to convert CR {direction} an invalid group/version: {api_version}")));
            }
        }
        let config = &self.crd["spec"]["conversion"]["webhook"];
        let start = Instant::now();
        let (review, request) = Review::new(list(config, "conversionReviewVersions"), (from, to), objects).map_err(error)?;
        let client = self.client.get_or_init(|| self.shared.egress.webhook(&config["clientConfig"]));
        let converted = match client.post(request, CALL_TIMEOUT).await {
            Ok(response) => blocking::run_if_large(response.len(), || review.read_response(&response, finish)),
            Err(cause) => Err(review.call_failed(cause)),
        };
        let failure = converted.as_ref().err().map(|failure| failure.kind);
        self.shared.metrics.observe(object_meta::text(&self.crd, "name"), (from, to), failure, start.elapsed());
        converted.map_err(|Failure { message, .. }| error(message))
    }

    fn has_version(&self, api_version: &str) -> bool {
        let (group, version) = gvk::split_api_version(api_version);
        group == text(&self.crd, "spec.group") && list(&self.crd, "spec.versions").iter().any(|known| known["name"] == version)
    }

    /// Converts stored objects of one version to the version of `kind`.
    async fn convert_batch(self: Arc<Self>, kind: Arc<CustomKind>, objects: Vec<Arc<Object>>) -> Result<Vec<Arc<Object>>, Status> {
        let (from, to) = (objects.first().map_or("", |object| object.api_version()), kind.api_version());
        let values = (0..objects.len()).map(|position| kind.read_stored(&objects[position]));
        let finish = |position: usize, mut value: Value| {
            tricorn_schema::prune(kind.node(), &mut value);
            objects[position].with_content(&value).map(Arc::new).map_err(|error| error.to_string())
        };
        let bytes = objects.iter().map(|object| object.body().len()).sum();
        blocking::poll_if_large(bytes, self.call((from, &to), values, finish)).await
    }
}

#[async_trait]
impl ConversionWebhook for Webhook {
    async fn convert(&self, object: Value, api_version: &str) -> Result<Value, Status> {
        let from = object_meta::api_version(&object).to_owned();
        let mut converted = self.call((&from, api_version), std::iter::once(object), |_, value| Ok(value)).await?;
        converted.pop().ok_or_else(|| Status::internal("a conversion returned no object"))
    }

    async fn convert_stored(self: Arc<Self>, kind: &Arc<CustomKind>, objects: &mut [Arc<Object>]) -> Result<(), Status> {
        let destination = Destination { webhook: self.id, api_version: kind.api_version().into() };
        let convert = |batch| Box::pin(self.clone().convert_batch(kind.clone(), batch)) as _;
        self.shared.cache.convert(&destination, objects, &convert).await
    }
}

impl Drop for Webhook {
    fn drop(&mut self) {
        self.shared.cache.remove_all_of(self.id);
    }
}

/// A failed conversion. It is 500 whatever the webhook answered, because a client that got 404 would conclude that the object is gone.
fn error(message: String) -> Status {
    Status::custom(500, Reason::Unknown, message, None).truncated()
}

#[cfg(test)]
mod tests;
