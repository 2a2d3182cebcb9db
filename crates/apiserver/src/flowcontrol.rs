//! API Priority and Fairness.
//!
//! FlowSchemas sort requests into priority levels and flows. Under overload, no level or flow can starve another of the server's seats.

pub(crate) mod defaults;
mod dispatcher;
mod flow_schema;
mod metrics;
mod priority_level;

use crate::context::RequestContext;
use crate::http::RequestInfo;
use crate::object_meta;
use arc_swap::ArcSwap;
use dispatcher::{Dispatcher, RejectReason, Ticket};
use http::header::{HeaderMap, HeaderName, HeaderValue};
use metrics::{Metrics, Series};
use parking_lot::Mutex;
use priority_level::LevelConfig;
use prometheus_client::registry::Registry;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tricorn_meta::UserInfo;
use tricorn_registry::StoredResource;

/// The group of FlowSchemas and PriorityLevelConfigurations.
pub(crate) const GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// The objects whose specs cannot be changed. They apply even while they are not stored.
pub(crate) const MANDATORY: [&str; 2] = ["exempt", "catch-all"];
/// The debug endpoint that lists the priority levels.
pub(crate) const DUMP_PATH: &str = "/debug/api_priority_and_fairness/dump_priority_levels";

const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// Classifies, queues and dispatches the requests of one server.
pub(crate) struct FlowController {
    seats: usize,
    /// In matching order.
    classes: ArcSwap<Vec<Arc<FlowClass>>>,
    dispatcher: Mutex<Dispatcher<oneshot::Sender<()>>>,
    metrics: Metrics,
}

/// A FlowSchema whose priority level exists.
pub(crate) struct FlowClass {
    name: String,
    spec: flow_schema::Spec,
    level: Arc<str>,
    is_exempt: bool,
    /// The UIDs of the schema and the level. Responses carry these instead of the names, because any client sees them.
    uids: [HeaderValue; 2],
    series: OnceLock<Series>,
}

impl FlowClass {
    /// Adds the response headers that identify the FlowSchema and the priority level.
    pub(crate) fn mark(&self, headers: &mut HeaderMap) {
        for (name, uid) in [SCHEMA_UID, LEVEL_UID].into_iter().zip(&self.uids) {
            headers.insert(name, uid.clone());
        }
    }
}

impl FlowController {
    /// Starts with the default configuration.
    pub(crate) fn new(seats: usize) -> Arc<Self> {
        let flow = Self { seats, classes: ArcSwap::default(), dispatcher: Mutex::default(), metrics: Metrics::new() };
        flow.configure(defaults::all());
        Arc::new(flow)
    }

    /// Replaces the FlowSchemas and PriorityLevelConfigurations.
    pub(crate) fn configure(&self, objects: Vec<Value>) {
        let mandatory = defaults::all().into_iter().filter(|object| MANDATORY.contains(&object_meta::text(object, "name")));
        let (mut levels, mut schemas) = (BTreeMap::<Arc<str>, Value>::new(), BTreeMap::new());
        for object in mandatory.chain(objects) {
            let sort = if object["kind"] == "FlowSchema" { &mut schemas } else { &mut levels };
            sort.insert(object_meta::text(&object, "name").into(), object);
        }
        let shares = levels.values().map(|level| priority_level::shares(&level["spec"])).sum();
        let limits: BTreeMap<_, _> =
            levels.iter().map(|(name, level)| (name.clone(), LevelConfig::new(&level["spec"], self.seats, shares))).collect();
        let class = |(name, schema): (&Arc<str>, &Value)| {
            let spec = flow_schema::Spec::deserialize(&schema["spec"]);
            let spec = spec.inspect_err(|error| tracing::warn!(%name, %error, "ignoring an invalid FlowSchema")).ok()?;
            let (level, limit) = limits.get_key_value(spec.priority_level_configuration.name.as_str())?;
            let uid = |object| HeaderValue::from_str(object_meta::text(object, "uid")).unwrap_or(HeaderValue::from_static(""));
            let (name, uids) = (name.to_string(), [uid(schema), uid(levels.get(level)?)]);
            Some(Arc::new(FlowClass { name, spec, level: level.clone(), is_exempt: limit.is_exempt, uids, series: OnceLock::new() }))
        };
        let mut classes: Vec<_> = schemas.iter().filter_map(class).collect();
        // The sort is stable, so equal precedences stay ordered by name.
        classes.sort_by_key(|class| class.spec.matching_precedence);
        let dispatched = self.dispatcher.lock().configure(&limits);
        self.classes.store(Arc::new(classes));
        wake(dispatched);
    }

    /// Returns the first matching FlowSchema, or `catch-all`.
    pub(crate) fn classify(&self, user: &UserInfo, info: &RequestInfo) -> Option<Arc<FlowClass>> {
        let classes = self.classes.load();
        classes
            .iter()
            .find(|class| class.spec.matches(user, info))
            .or_else(|| classes.iter().find(|class| class.name == "catch-all"))
            .cloned()
    }

    /// Waits up to `timeout` for `width` seats, or for fewer in a small level. Returns `None` if the request is rejected.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        class: &Arc<FlowClass>,
        context: &RequestContext,
        width: usize,
        timeout: Duration,
    ) -> Option<Seats> {
        let mut seats = Seats { flow: self.clone(), class: class.clone(), ticket: None, state: SeatState::Refused };
        let mut waited = Duration::ZERO;
        if !class.is_exempt {
            let (flow, mut woken) = (class.spec.flow(&class.name, &context.user, &context.info), None);
            let mut waker = || {
                let (waker, wait) = oneshot::channel();
                woken = Some(wait);
                waker
            };
            let (arrival, dispatched) = {
                let mut dispatcher = self.dispatcher.lock();
                // Dispatch right away: this request may fit where the one ahead of it needs more seats than are free.
                (dispatcher.arrive(&class.level, flow, width, &mut waker), dispatcher.dispatch_waiting())
            };
            wake(dispatched);
            seats.ticket = Some(arrival.inspect_err(|reason| self.metrics.reject(seats.series(), reason, waited)).ok()?.0);
            if let Some(woken) = woken {
                waited = seats.wait(woken, timeout).await?;
            }
        }
        seats.begin(waited);
        Some(seats)
    }

    /// Registers the flow control metrics.
    pub(crate) fn register(&self, all: &mut Registry) {
        self.metrics.register(all, self.dispatcher.lock().levels().map(|(name, level)| (name, level.limit)));
    }

    /// The state of each priority level, with kube-apiserver's column names. Exempt levels track no requests.
    pub(crate) fn dump(&self) -> String {
        let mut text = "PriorityLevelName, ActiveQueues, IsIdle, IsQuiescing, WaitingRequests, ExecutingRequests\n".to_owned();
        for (name, level) in self.dispatcher.lock().levels() {
            let (queues, executing) = (level.queues.len(), level.queues.values().map(|queue| queue.executing).sum::<usize>());
            text += &format!("{name}, {queues}, {}, {}, {}, {executing}\n", queues == 0, level.is_quiescing, level.waiting);
        }
        text
    }
}

/// Wakes dispatched requests. One that was cancelled meanwhile returns its seats when it is dropped.
fn wake(dispatched: Vec<oneshot::Sender<()>>) {
    for waker in dispatched {
        let _gone = waker.send(());
    }
}

/// The seats of a request. Dropping this releases them.
pub(crate) struct Seats {
    flow: Arc<FlowController>,
    class: Arc<FlowClass>,
    /// `None` in an exempt level.
    ticket: Option<Ticket>,
    state: SeatState,
}

enum SeatState {
    Refused,
    /// With the reason to report if the request is dropped in this state.
    Queued(Instant, RejectReason),
    Executing {
        since: Instant,
        waited: Duration,
    },
}

impl Seats {
    /// Whether the request is exempt, so that its seats are only counted in metrics.
    pub(crate) fn is_exempt(&self) -> bool {
        self.ticket.is_none()
    }

    /// How long the request was in a queue.
    pub(crate) fn waited(&self) -> Duration {
        if let SeatState::Executing { waited, .. } = self.state { waited } else { Duration::ZERO }
    }

    fn series(&self) -> &Series {
        self.class.series.get_or_init(|| self.flow.metrics.series(&self.class.name, &self.class.level))
    }

    fn width(&self) -> i64 {
        self.ticket.as_ref().map_or(1, |ticket| ticket.seats.try_into().unwrap_or(1))
    }

    async fn wait(&mut self, woken: oneshot::Receiver<()>, timeout: Duration) -> Option<Duration> {
        let since = Instant::now();
        self.series().waiting.inc();
        self.state = SeatState::Queued(since, "cancelled");
        if tokio::time::timeout(timeout, woken).await.is_err() {
            self.state = SeatState::Queued(since, "time-out");
            return None;
        }
        self.series().waiting.dec();
        Some(since.elapsed())
    }

    fn begin(&mut self, waited: Duration) {
        let series = self.series();
        series.dispatched.inc();
        series.executing.inc();
        series.seats.inc_by(self.width());
        if self.ticket.is_some() {
            series.waits.observe(waited.as_secs_f64());
        }
        self.state = SeatState::Executing { since: Instant::now(), waited };
    }
}

impl Drop for Seats {
    fn drop(&mut self) {
        let series = self.series();
        let mut took = Duration::ZERO;
        match self.state {
            SeatState::Refused => {}
            SeatState::Queued(since, reason) => {
                series.waiting.dec();
                self.flow.metrics.reject(series, reason, since.elapsed());
            }
            SeatState::Executing { since, .. } => {
                series.executing.dec();
                series.seats.dec_by(self.width());
                took = since.elapsed();
            }
        }
        if let Some(ticket) = &self.ticket {
            let dispatched = self.flow.dispatcher.lock().leave(ticket, took);
            wake(dispatched);
        }
    }
}

/// Keeps the configuration in sync with the stored FlowSchemas and PriorityLevelConfigurations.
pub(crate) async fn follow(flow: Arc<FlowController>, registry: tricorn_registry::Registry) {
    let caches =
        ["flowschemas", "prioritylevelconfigurations"].map(|plural| registry.cache(&StoredResource::builtin(GROUP, plural, false)));
    let ([mut schemas, mut levels], mut known) = (caches.each_ref().map(|cache| cache.subscribe()), Vec::new());
    loop {
        if caches.iter().all(|cache| cache.is_ready()) {
            let objects: Vec<_> = caches.iter().flat_map(|cache| cache.all()).collect();
            let revisions: Vec<_> = objects.iter().map(|object| object.revision()).collect();
            if std::mem::replace(&mut known, revisions) != known {
                flow.configure(objects.iter().map(|object| Arc::unwrap_or_clone(object.parse_uncached())).collect());
            }
        }
        tokio::select! {
            Ok(()) = schemas.changed() => {}
            Ok(()) = levels.changed() => {}
            else => return,
        }
    }
}

#[cfg(test)]
mod tests;
