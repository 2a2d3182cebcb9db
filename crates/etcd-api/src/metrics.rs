//! The `/metrics` output. It uses etcd's metric names, so that dashboards and alerts made for etcd work.
//!
//! Requests only add to atomic counters, here and in the store. A scrape reads them.

mod calls;
mod encoder;
mod store;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tricorn_store::Counter;
use tricorn_store::mvcc::KeyCount;

use crate::budget::ResponseBudgets;
use crate::services::ServiceContext;
use calls::CallMetrics;
use encoder::Encoder;

/// How long a scrape waits for the key count. After that it reports the previous count, and counting continues for the next scrape.
const KEY_COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// `/metrics` is unauthenticated, so after each key count there is a pause of this many times its duration.
const KEY_COUNT_PAUSE_FACTOR: u32 = 9;

/// The results of one check of `/livez` or `/readyz`.
#[derive(Default)]
struct CheckResults {
    last_passed: bool,
    successes: u64,
    errors: u64,
}

/// The counters of the API server. The store keeps its own.
pub(crate) struct Metrics {
    pub calls: CallMetrics,
    sent_bytes: Counter,
    received_bytes: Counter,
    /// The results of `/health`.
    pub healthy: Counter,
    pub unhealthy: Counter,
    /// The checks that have run, by probe and name.
    checks: Mutex<BTreeMap<(&'static str, &'static str), CheckResults>>,
    /// The last key count. Keys are counted at scrape time, so that writes pay nothing for it.
    key_count: watch::Sender<Option<KeyCount>>,
    /// Allows one key count at a time.
    key_count_permit: Arc<Semaphore>,
}

impl Metrics {
    pub fn new() -> Self {
        let [sent_bytes, received_bytes, healthy, unhealthy] = Default::default();
        let (calls, checks, key_count) = Default::default();
        Self { calls, sent_bytes, received_bytes, healthy, unhealthy, checks, key_count, key_count_permit: Arc::new(Semaphore::new(1)) }
    }

    /// Records the result of a check of `/livez` or `/readyz`.
    pub fn record_check(&self, probe: &'static str, name: &'static str, passed: bool) {
        let mut checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        let check = checks.entry((probe, name)).or_default();
        check.last_passed = passed;
        *if passed { &mut check.successes } else { &mut check.errors } += 1;
    }

    /// Counts bytes received from and sent to a client.
    pub fn record_bytes(&self, received: usize, sent: usize) {
        self.received_bytes.add(received as u64);
        self.sent_bytes.add(sent as u64);
    }

    /// Returns all metrics in Prometheus' text format.
    pub async fn render(self: &Arc<Self>, context: &ServiceContext) -> Result<String, fmt::Error> {
        let mut process = Registry::default();
        tricorn_metrics::register_process_metrics(&mut process);
        Ok(self.render_without_process(context).await? + &tricorn_metrics::encode(&process)?)
    }

    async fn render_without_process(self: &Arc<Self>, context: &ServiceContext) -> Result<String, fmt::Error> {
        let keys = self.count_keys(context).await;
        let (metrics, context) = (self.clone(), context.clone());
        encoder::render(move |out| {
            if let Some(keys) = keys {
                out.gauge("etcd_debugging_mvcc_keys_total", "The number of keys.", keys)?;
            }
            store::encode(out, &context.store)?;
            metrics.calls.encode(out)?;
            out.counter("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to clients.", metrics.sent_bytes.get())?;
            out.counter("etcd_network_client_grpc_received_bytes_total", "Bytes received from clients.", metrics.received_bytes.get())?;
            metrics.encode_health(out)?;
            encode_budgets(out, &context.response_budgets)
        })
    }

    /// Returns the number of keys, which may be from an earlier scrape.
    async fn count_keys(&self, context: &ServiceContext) -> Option<i64> {
        let mut latest = self.key_count.subscribe();
        if let Ok(permit) = self.key_count_permit.clone().try_acquire_owned() {
            let (store, key_count, previous) = (context.store.clone(), self.key_count.clone(), *latest.borrow());
            context.background.spawn(context.stop.clone().run_until_cancelled_owned(async move {
                let started = Instant::now();
                key_count.send_replace(store.census(previous).await.ok());
                sleep(started.elapsed() * KEY_COUNT_PAUSE_FACTOR).await;
                drop(permit);
            }));
            let _ = timeout(KEY_COUNT_TIMEOUT, latest.changed()).await;
        }
        latest.borrow().map(|count| count.keys)
    }

    fn encode_health(&self, out: &mut Encoder<'_>) -> fmt::Result {
        out.counter("etcd_server_health_success", "Requests to /health that succeeded.", self.healthy.get())?;
        out.counter("etcd_server_health_failures", "Requests to /health that failed.", self.unhealthy.get())?;
        let checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        let last = checks.iter().map(|(&(probe, name), check)| ([("name", name), ("type", probe)], u32::from(check.last_passed)));
        out.gauges("etcd_server_healthcheck", "1 if the check of /livez or /readyz passed the last time.", last)?;
        let totals = checks.iter().flat_map(|(&(probe, name), check)| {
            [("error", check.errors), ("success", check.successes)]
                .map(|(status, count)| ([("name", name), ("status", status), ("type", probe)], count))
        });
        out.counters("etcd_server_healthchecks_total", "Checks of /livez and /readyz, by result.", totals)
    }
}

/// The metrics of a running etcd API and its store, for a process that serves them together with others.
#[derive(Clone)]
pub struct EtcdMetrics {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) context: ServiceContext,
}

impl EtcdMetrics {
    /// Returns what `/metrics` does, without `process_*`.
    pub async fn render(&self) -> Result<String, fmt::Error> {
        self.metrics.render_without_process(&self.context).await
    }
}

fn encode_budgets(out: &mut Encoder<'_>, budgets: &ResponseBudgets) -> fmt::Result {
    let waits = budgets.ranges.shortages.get() + budgets.keys.shortages.get();
    out.counter("tricorn_store_read_waits_total", "Times that a read waited for the response memory budget.", waits)?;
    let dropped = budgets.writes.shortages.get();
    out.counter("tricorn_store_dropped_answers_total", "Responses to writes dropped because the memory budget was exhausted.", dropped)
}
