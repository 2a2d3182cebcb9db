//! API Priority and Fairness: when more is asked than a server has seats for, FlowSchemas sort requests into priority levels and flows, and neither a
//! level nor a flow can crowd out another.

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
/// Objects that flow control cannot do without: their specs are the server's, and count also while they are not stored.
pub(crate) const MANDATORY: [&str; 2] = ["exempt", "catch-all"];
/// Where a server shows its priority levels.
pub(crate) const DUMP_PATH: &str = "/debug/api_priority_and_fairness/dump_priority_levels";

const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// The flow control of one server.
pub(crate) struct FlowController {
    seats: usize,
    /// In the order in which they are tried.
    classes: ArcSwap<Vec<Arc<FlowClass>>>,
    dispatcher: Mutex<Dispatcher<oneshot::Sender<()>>>,
    metrics: Metrics,
}

/// A FlowSchema whose priority level is there.
pub(crate) struct FlowClass {
    name: String,
    spec: flow_schema::Spec,
    level: Arc<str>,
    is_exempt: bool,
    /// Of the schema and of the level. Answers do not tell their names, since anybody gets them.
    uids: [HeaderValue; 2],
    series: OnceLock<Series>,
}

impl FlowClass {
    /// Says in an answer what its request was taken for.
    pub(crate) fn mark(&self, headers: &mut HeaderMap) {
        for (name, uid) in [SCHEMA_UID, LEVEL_UID].into_iter().zip(&self.uids) {
            headers.insert(name, uid.clone());
        }
    }
}

impl FlowController {
    /// With so many seats, and the objects that every cluster begins with until it is told others.
    pub(crate) fn new(seats: usize) -> Arc<Self> {
        let flow = Self { seats, classes: ArcSwap::default(), dispatcher: Mutex::default(), metrics: Metrics::new() };
        flow.configure(defaults::all());
        Arc::new(flow)
    }

    /// Goes by these FlowSchemas and PriorityLevelConfigurations from now on.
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
            let spec = spec.inspect_err(|error| tracing::warn!(%name, %error, "a FlowSchema cannot be read, and is left out")).ok()?;
            let (level, limit) = limits.get_key_value(spec.priority_level_configuration.name.as_str())?;
            let uid = |object| HeaderValue::from_str(object_meta::text(object, "uid")).unwrap_or(HeaderValue::from_static(""));
            let (name, uids) = (name.to_string(), [uid(schema), uid(levels.get(level)?)]);
            Some(Arc::new(FlowClass { name, spec, level: level.clone(), is_exempt: limit.is_exempt, uids, series: OnceLock::new() }))
        };
        let mut classes: Vec<_> = schemas.iter().filter_map(class).collect();
        // Among equals the order of their names stays.
        classes.sort_by_key(|class| class.spec.matching_precedence);
        let dispatched = self.dispatcher.lock().configure(&limits);
        self.classes.store(Arc::new(classes));
        wake(dispatched);
    }

    /// The first schema that a request matches; `catch-all` for one that matches none.
    pub(crate) fn classify(&self, user: &UserInfo, info: &RequestInfo) -> Option<Arc<FlowClass>> {
        let classes = self.classes.load();
        classes
            .iter()
            .find(|class| class.spec.matches(user, info))
            .or_else(|| classes.iter().find(|class| class.name == "catch-all"))
            .cloned()
    }

    /// So many seats for a request, or fewer if its level is small, after a wait of `patience` at most. `None`: it is turned away.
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
                // It may be its turn at once, where another waits for more seats than are free.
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

    /// Its part of `/metrics`.
    pub(crate) fn register(&self, all: &mut Registry) {
        self.metrics.register(all, self.dispatcher.lock().levels().map(|(name, level)| (name, level.limit)));
    }

    /// What each priority level is doing, under kube-apiserver's headings. Exempt ones keep no account.
    pub(crate) fn dump(&self) -> String {
        let mut text = "PriorityLevelName, ActiveQueues, IsIdle, IsQuiescing, WaitingRequests, ExecutingRequests\n".to_owned();
        for (name, level) in self.dispatcher.lock().levels() {
            let (queues, executing) = (level.queues.len(), level.queues.values().map(|queue| queue.executing).sum::<usize>());
            text += &format!("{name}, {queues}, {}, {}, {}, {executing}\n", queues == 0, level.is_quiescing, level.waiting);
        }
        text
    }
}

/// Who has gone meanwhile gives the seats back by itself.
fn wake(dispatched: Vec<oneshot::Sender<()>>) {
    for waker in dispatched {
        let _gone = waker.send(());
    }
}

/// What a request has of its server, until it is dropped.
pub(crate) struct Seats {
    flow: Arc<FlowController>,
    class: Arc<FlowClass>,
    /// None where the level is exempt.
    ticket: Option<Ticket>,
    state: SeatState,
}

enum SeatState {
    Refused,
    /// With the reason that it is counted under if it gets no further.
    Queued(Instant, RejectReason),
    Executing {
        since: Instant,
        waited: Duration,
    },
}

impl Seats {
    /// Whether they are only counted, and taken from nobody.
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

/// Keeps a server's flow control to what is stored.
pub(crate) async fn follow(flow: Arc<FlowController>, registry: tricorn_registry::Registry) {
    let caches =
        ["flowschemas", "prioritylevelconfigurations"].map(|plural| registry.cache(&StoredResource::builtin(GROUP, plural, false)));
    let ([mut schemas, mut levels], mut known) = (caches.each_ref().map(|cache| cache.changes()), Vec::new());
    loop {
        if caches.iter().all(|cache| cache.is_ready()) {
            let objects: Vec<_> = caches.iter().flat_map(|cache| cache.all()).collect();
            let revisions: Vec<_> = objects.iter().map(|object| object.revision()).collect();
            if std::mem::replace(&mut known, revisions) != known {
                flow.configure(objects.iter().map(|object| Arc::unwrap_or_clone(object.glance())).collect());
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
