//! How many requests are worked on at once, and how many connections are open.

use crate::config::ApiServerConfig;
use crate::context::Context;
use crate::flow::{Class, Flow, Seats};
use crate::server::Server;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tricorn_authz::SUPERUSERS;
use tricorn_meta::Status;

/// A client that is turned away may come back after this many seconds.
const RETRY_AFTER_SECONDS: u32 = 1;
/// A list takes a seat for so many objects.
const OBJECTS_PER_SEAT: usize = 100;
/// A request waits for seats for this part of its time.
const WAITING_PART: u32 = 4;
/// Clients are turned away so far apart, unless one would wait for that longer than it is told to stay away.
const REFUSAL_GAP: Duration = Duration::from_millis(2);

/// How many requests are worked on at once. Beyond it, clients wait or are turned away with 429.
pub(crate) struct Limits {
    /// Priority and fairness; without it, the next two count.
    pub flow: Option<Arc<Flow>>,
    mutating: Arc<Semaphore>,
    reading: Arc<Semaphore>,
    long_running: Arc<Semaphore>,
    refusals: Refusals,
    /// The places of connections.
    pub connections: Arc<Semaphore>,
}

/// Who asks again as soon as it is turned away would keep the processors busy with its refusals. So they take turns: this is when the next one is.
struct Refusals(Mutex<Instant>);

impl Refusals {
    async fn turn(&self, patience: Duration) {
        let now = Instant::now();
        let turn = {
            let mut next = self.0.lock();
            let turn = (*next).clamp(now, now + Duration::from_secs(RETRY_AFTER_SECONDS.into()));
            *next = turn + REFUSAL_GAP;
            turn
        };
        tokio::time::sleep_until(turn.min(now + patience)).await;
    }
}

/// What a request holds while it is worked on.
pub(crate) struct Place {
    permit: Option<OwnedSemaphorePermit>,
    seats: Option<Seats>,
}

impl Place {
    /// How long the request has waited for it.
    pub(crate) fn waited(&self) -> Duration {
        self.seats.as_ref().map_or(Duration::ZERO, Seats::waited)
    }

    /// What of it is held while the answer is sent, if anything. A watch has seats only to begin.
    pub(crate) fn for_answer(mut self, is_long_running: bool) -> Option<Self> {
        self.seats.take_if(|seats| is_long_running || seats.is_exempt());
        (self.permit.is_some() || self.seats.is_some()).then_some(self)
    }
}

impl Limits {
    pub(crate) fn new(config: &ApiServerConfig) -> Self {
        Self {
            flow: config.priority_and_fairness.then(|| Flow::new(config.max_mutating_requests + config.max_reading_requests)),
            mutating: Arc::new(Semaphore::new(config.max_mutating_requests)),
            reading: Arc::new(Semaphore::new(config.max_reading_requests)),
            long_running: Arc::new(Semaphore::new(config.max_long_running_requests)),
            refusals: Refusals(Mutex::new(Instant::now())),
            connections: Arc::new(Semaphore::new(config.max_connections)),
        }
    }

    /// The FlowSchema of a request; none where priority and fairness is off, and for streams to containers.
    pub(crate) fn classify(&self, Context { user, info, .. }: &Context) -> Option<Arc<Class>> {
        self.flow.as_ref().filter(|_| info.verb == "watch" || !info.is_long_running())?.classify(user, info)
    }

    /// A place for a request of that class, which may take `timeout` in all.
    pub(crate) async fn enter(
        &self,
        server: &Server,
        context: &Context,
        class: Option<&Arc<Class>>,
        timeout: Duration,
    ) -> Result<Place, Status> {
        let patience = timeout / WAITING_PART;
        if let Some(place) = self.place(server, context, class, patience).await {
            return Ok(place);
        }
        self.refusals.turn(patience).await;
        Err(Status::too_many_requests("Too many requests, please try again later.", RETRY_AFTER_SECONDS))
    }

    async fn place(&self, server: &Server, context: &Context, class: Option<&Arc<Class>>, patience: Duration) -> Option<Place> {
        let places = match &context.info {
            info if info.is_long_running() => Some(&self.long_running),
            _ if self.flow.is_some() => None,
            info => Some(if info.is_mutating() { &self.mutating } else { &self.reading }),
        };
        let places = places.filter(|_| !context.user.in_group(SUPERUSERS));
        let permit = places.map(|places| places.clone().try_acquire_owned()).transpose().ok()?;
        let Some((flow, class)) = self.flow.as_ref().zip(class) else { return Some(Place { permit, seats: None }) };
        let seats = flow.enter(class, context, width(server, context), patience).await?;
        Some(Place { permit, seats: Some(seats) })
    }
}

/// How many seats a request would take.
fn width(server: &Server, Context { info, query, .. }: &Context) -> usize {
    if info.verb != "list" || !info.selected_name.is_empty() {
        return 1;
    }
    let stored = server.endpoint(&info.group, &info.version, &info.resource).and_then(|endpoint| server.registry.count(&endpoint.stored));
    let limit = query.get("limit").and_then(|limit| limit.parse().ok()).filter(|limit| *limit > 0);
    stored.unwrap_or(0).min(limit.unwrap_or(usize::MAX)).div_ceil(OBJECTS_PER_SEAT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::info::{Query, RequestInfo};
    use crate::testing::World;

    #[tokio::test]
    async fn a_list_is_as_wide_as_it_may_be_long() {
        let (world, maps) = (World::start().await, "/api/v1/namespaces/default/configmaps");
        for number in 0..=2 * OBJECTS_PER_SEAT {
            world.create(maps, &serde_json::json!({"metadata": {"name": format!("a{number}")}})).await;
        }
        world.get(maps, "").await;
        for (query, seats) in
            [("", 3), ("limit=0", 3), ("limit=500", 3), ("limit=101", 2), ("fieldSelector=metadata.name=a", 1), ("watch=1", 1)]
        {
            let asked = Query::parse(query);
            let info = RequestInfo::parse(&http::Method::GET, maps, &asked);
            let context = Context::new(Arc::default(), info, asked, http::HeaderMap::new(), None);
            assert_eq!(width(&world.server, &context), seats, "{query}");
        }
        world.stop().await;
    }

    #[tokio::test]
    async fn a_watch_has_its_place_until_it_ends() {
        let world = World::with(|config| config.max_long_running_requests = 1).await;
        world.allow_eve(&serde_json::json!([{"verbs": ["watch"], "apiGroups": [""], "resources": ["namespaces"]}]));
        let watch = || http::Request::get("/api/v1/namespaces?watch=1");
        let first = world.eve(watch(), "").await;
        assert_eq!(first.status(), 200);
        assert_eq!(world.eve(watch(), "").await.status(), 429);
        assert_eq!(world.request(watch(), "").await.status(), 200, "superusers need no place");
        drop(first);
        assert_eq!(world.eve(watch(), "").await.status(), 200);
        world.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_take_turns_for_a_second_at_most() {
        let refusals = Refusals(Mutex::new(Instant::now()));
        // What has been waited is not held against those who come after a rest.
        for _ in 0..2 {
            let began = Instant::now();
            let waited = |patience| {
                let turn = refusals.turn(Duration::from_millis(patience));
                async move {
                    turn.await;
                    began.elapsed().as_millis()
                }
            };
            let waits = futures::future::join_all([15_000; 1000].into_iter().chain([30]).map(waited)).await;
            assert_eq!([waits[0], waits[1], waits[100], waits[999], waits[1000]], [0, 2, 200, 1000, 30]);
            tokio::time::advance(REFUSAL_GAP).await;
        }
    }
}
