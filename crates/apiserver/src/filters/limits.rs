//! Limits on concurrent requests: API Priority and Fairness, or else fixed max-in-flight limits.

use crate::context::RequestContext;
use crate::flowcontrol::{FlowClass, FlowController, Seats};
use crate::storage::Storage;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tricorn_authz::SUPERUSERS;
use tricorn_meta::Status;

/// The `Retry-After` of a 429 response.
const RETRY_AFTER_SECONDS: u32 = 1;
/// A list takes one seat for this many objects.
const OBJECTS_PER_SEAT: usize = 100;
/// A request may wait in a queue for its timeout divided by this.
const QUEUE_TIMEOUT_DIVISOR: u32 = 4;
/// The spacing of 429 responses. No response is delayed by more than [`RETRY_AFTER_SECONDS`].
const REJECTION_INTERVAL: Duration = Duration::from_millis(2);

/// The concurrency limits. Beyond them, requests wait or get 429.
pub(crate) struct Limits {
    /// If priority and fairness is off, `mutating` and `reading` apply instead.
    pub flow: Option<Arc<FlowController>>,
    mutating: Arc<Semaphore>,
    reading: Arc<Semaphore>,
    long_running: Arc<Semaphore>,
    rejections: RejectionThrottle,
}

/// Spaces out 429 responses, so that clients which retry at once cannot keep the CPUs busy. Holds the time of the next free slot.
struct RejectionThrottle(Mutex<Instant>);

impl RejectionThrottle {
    async fn slot(&self, max_wait: Duration) {
        let now = Instant::now();
        let slot = {
            let mut next = self.0.lock();
            let slot = (*next).clamp(now, now + Duration::from_secs(RETRY_AFTER_SECONDS.into()));
            *next = slot + REJECTION_INTERVAL;
            slot
        };
        tokio::time::sleep_until(slot.min(now + max_wait)).await;
    }
}

/// A request's share of the concurrency limits, released on drop.
pub(crate) struct RequestPermit {
    permit: Option<OwnedSemaphorePermit>,
    seats: Option<Seats>,
}

impl RequestPermit {
    /// How long the request was queued.
    pub(crate) fn waited(&self) -> Duration {
        self.seats.as_ref().map_or(Duration::ZERO, Seats::waited)
    }

    /// The part of the permit that is held while the response is sent, if any. A watch needs seats only to start.
    pub(crate) fn for_response(mut self, is_long_running: bool) -> Option<Self> {
        self.seats.take_if(|seats| is_long_running || seats.is_exempt());
        (self.permit.is_some() || self.seats.is_some()).then_some(self)
    }
}

impl Limits {
    /// With `priority_and_fairness`, the limits on mutating and read-only requests are added up and shared among the priority levels.
    pub(crate) fn new(priority_and_fairness: bool, max_mutating: usize, max_reading: usize, max_long_running: usize) -> Self {
        Self {
            flow: priority_and_fairness.then(|| FlowController::new(max_mutating + max_reading)),
            mutating: Arc::new(Semaphore::new(max_mutating)),
            reading: Arc::new(Semaphore::new(max_reading)),
            long_running: Arc::new(Semaphore::new(max_long_running)),
            rejections: RejectionThrottle(Mutex::new(Instant::now())),
        }
    }

    /// The request's FlowSchema. `None` if priority and fairness is off, and for exec, attach, logs and proxies.
    pub(crate) fn classify(&self, RequestContext { user, info, .. }: &RequestContext) -> Option<Arc<FlowClass>> {
        self.flow.as_ref().filter(|_| info.verb == "watch" || !info.is_long_running())?.classify(user, info)
    }

    /// Waits for a permit, or fails with 429. `timeout` is that of the whole request.
    pub(crate) async fn enter(
        &self,
        storage: &Storage,
        context: &RequestContext,
        class: Option<&Arc<FlowClass>>,
        timeout: Duration,
    ) -> Result<RequestPermit, Status> {
        let max_wait = timeout / QUEUE_TIMEOUT_DIVISOR;
        if let Some(acquire) = self.acquire(storage, context, class, max_wait).await {
            return Ok(acquire);
        }
        self.rejections.slot(max_wait).await;
        Err(Status::too_many_requests("Too many requests, please try again later.", RETRY_AFTER_SECONDS))
    }

    async fn acquire(
        &self,
        storage: &Storage,
        context: &RequestContext,
        class: Option<&Arc<FlowClass>>,
        max_wait: Duration,
    ) -> Option<RequestPermit> {
        let semaphore = match &context.info {
            info if info.is_long_running() => Some(&self.long_running),
            _ if self.flow.is_some() => None,
            info => Some(if info.is_mutating() { &self.mutating } else { &self.reading }),
        };
        let semaphore = semaphore.filter(|_| !context.user.in_group(SUPERUSERS));
        let permit = semaphore.map(|semaphore| semaphore.clone().try_acquire_owned()).transpose().ok()?;
        let Some((flow, class)) = self.flow.as_ref().zip(class) else { return Some(RequestPermit { permit, seats: None }) };
        let seats = flow.enter(class, context, width(storage, context), max_wait).await?;
        Some(RequestPermit { permit, seats: Some(seats) })
    }
}

/// Estimates the seats that a request needs.
fn width(storage: &Storage, RequestContext { info, query, .. }: &RequestContext) -> usize {
    if info.verb != "list" || !info.selected_name.is_empty() {
        return 1;
    }
    let stored = storage.handler(&info.group, &info.version, &info.resource).and_then(|handler| storage.registry.count(&handler.stored));
    let limit = query.get("limit").and_then(|limit| limit.parse().ok()).filter(|limit| *limit > 0);
    stored.unwrap_or(0).min(limit.unwrap_or(usize::MAX)).div_ceil(OBJECTS_PER_SEAT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::{Query, RequestInfo};
    use crate::testing::TestApi;

    #[tokio::test]
    async fn a_list_takes_seats_by_its_possible_length() {
        let (api, maps) = (TestApi::start().await, "/api/v1/namespaces/default/configmaps");
        for number in 0..=2 * OBJECTS_PER_SEAT {
            api.create(maps, &serde_json::json!({"metadata": {"name": format!("a{number}")}})).await;
        }
        api.get(maps, "").await;
        for (query, seats) in
            [("", 3), ("limit=0", 3), ("limit=500", 3), ("limit=101", 2), ("fieldSelector=metadata.name=a", 1), ("watch=1", 1)]
        {
            let parsed = Query::parse(query);
            let info = RequestInfo::parse(&http::Method::GET, maps, &parsed);
            let context = RequestContext::new(Arc::default(), info, parsed, http::HeaderMap::new(), None);
            assert_eq!(width(&api.server.storage, &context), seats, "{query}");
        }
        api.stop().await;
    }

    #[tokio::test]
    async fn a_watch_holds_its_permit_until_it_ends() {
        let api = TestApi::with(|config| config.max_long_running_requests = 1).await;
        api.allow_eve(&serde_json::json!([{"verbs": ["watch"], "apiGroups": [""], "resources": ["namespaces"]}]));
        let watch = || http::Request::get("/api/v1/namespaces?watch=1");
        let first = api.as_eve(watch(), "").await;
        assert_eq!(first.status(), 200);
        assert_eq!(api.as_eve(watch(), "").await.status(), 429);
        assert_eq!(api.request(watch(), "").await.status(), 200, "superusers are exempt");
        drop(first);
        assert_eq!(api.as_eve(watch(), "").await.status(), 200);
        api.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn rejections_are_spaced_by_a_second_at_most() {
        let rejections = RejectionThrottle(Mutex::new(Instant::now()));
        // The second round shows that the backlog does not outlast a quiet period.
        for _ in 0..2 {
            let began = Instant::now();
            let waited = |max_wait| {
                let slot = rejections.slot(Duration::from_millis(max_wait));
                async move {
                    slot.await;
                    began.elapsed().as_millis()
                }
            };
            let waits = futures::future::join_all([15_000; 1000].into_iter().chain([30]).map(waited)).await;
            assert_eq!([waits[0], waits[1], waits[100], waits[999], waits[1000]], [0, 2, 200, 1000, 30]);
            tokio::time::advance(REJECTION_INTERVAL).await;
        }
    }
}
