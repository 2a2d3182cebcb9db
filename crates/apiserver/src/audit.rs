//! Audit logging: who requested what and with which result, as `audit.k8s.io/v1` events.

mod backend;
mod log;
mod policy;
mod record;
mod rotated_file;
mod webhook;

pub use backend::AuditMode;
pub use log::AuditLog;
pub(crate) use record::{Record, RequestFacts};
pub use rotated_file::{RotatedFile, Rotation};
pub use webhook::AuditWebhook;

use backend::Backend;
use bytes::Bytes;
use policy::{Level, Policy};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::path::Path;
use std::sync::Arc;
use tricorn_meta::UserInfo;

/// An audit policy and its backends.
pub struct Audit {
    policy: Policy,
    backends: Vec<Backend>,
    events: Counter,
    levels: Family<[(&'static str, &'static str); 1], Counter>,
    /// Requests rejected because they could not be audited.
    rejected: Counter,
}

impl Audit {
    /// Reads the policy and opens the backends. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// A message that names the file and the problem.
    pub async fn start(policy_file: &Path, log: Option<AuditLog>, webhook: Option<AuditWebhook>) -> Result<Arc<Self>, String> {
        let policy = std::fs::read_to_string(policy_file).map_err(|error| error.to_string()).and_then(|text| Policy::read(&text));
        let policy = policy.map_err(|why| format!("failed to read the audit policy {}: {why}", policy_file.display()))?;
        let mut backends = Vec::new();
        if let Some(config) = log {
            let sink =
                log::Log::open(config.clone()).map_err(|why| format!("failed to open the audit log {}: {why}", config.path.display()))?;
            backends.push(Backend::start(sink, config.mode));
        }
        if let Some(config) = webhook {
            let sink = webhook::Webhook::open(&config).await;
            let sink =
                sink.map_err(|why| format!("failed to load the audit webhook's kubeconfig {}: {why}", config.config_file.display()))?;
            backends.push(Backend::start(sink, config.mode));
        }
        Ok(Self::new(policy, backends))
    }

    fn new(policy: Policy, backends: Vec<Backend>) -> Arc<Self> {
        Arc::new(Self { policy, backends, events: Counter::default(), levels: Family::default(), rejected: Counter::default() })
    }

    /// Waits up to ten seconds for the events of finished requests to be written.
    pub async fn flush(&self) {
        futures::future::join_all(self.backends.iter().map(Backend::flush)).await;
    }

    /// Starts the audit record of a request, if the policy selects it.
    pub(crate) fn record(self: &Arc<Self>, user: &UserInfo, arrival: &RequestFacts<'_>) -> Option<Record> {
        let outcome = self.policy.evaluate(user, arrival.info)?;
        Some(Record::new(self.clone(), outcome, user, arrival))
    }

    fn count(&self, level: Level) {
        let level = match level {
            Level::None | Level::Metadata => "Metadata",
            Level::Request => "Request",
            Level::RequestResponse => "RequestResponse",
        };
        self.events.inc();
        self.levels.get_or_create(&[("level", level)]).inc();
    }

    /// Sends an event to all backends. Returns `false` if a backend in `BlockingStrict` mode failed to write it.
    async fn emit(&self, level: Level, event: Bytes) -> bool {
        self.count(level);
        let written = futures::future::join_all(self.backends.iter().map(|backend| backend.send(&event))).await;
        self.backends.iter().zip(written).all(|(backend, is_written)| is_written || backend.mode != AuditMode::BlockingStrict)
    }

    /// Sends an event to all backends without waiting, for use in `Drop`.
    fn emit_nowait(&self, level: Level, event: &Bytes) {
        self.count(level);
        for backend in &self.backends {
            backend.offer(event);
        }
    }

    /// Registers the flow control metrics.
    pub(crate) fn register(&self, all: &mut Registry) {
        let all = all.sub_registry_with_prefix("apiserver_audit");
        all.register("event", "Audit events sent to the backends", self.events.clone());
        all.register("level", "Audit events by policy level", self.levels.clone());
        all.register("requests_rejected", "Requests rejected because they could not be audited", self.rejected.clone());
        let lost = Family::<[(&str, &str); 1], Counter>::default();
        for backend in &self.backends {
            lost.get_or_create(&[("plugin", backend.name)]).inc_by(backend.lost.get());
        }
        all.register("error", "Audit events that a backend dropped or failed to write", lost);
    }
}

#[cfg(test)]
mod tests;
