//! Asks kubelets for their usage when a request needs it, and keeps their answers for a short time.

use super::summary::{Samples, Summary};
use crate::egress::{Egress, read_response};
use axum::body::Body;
use futures::future::{BoxFuture, join_all};
use http::Request;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

/// A node is asked at most this often.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(10);
/// The same, after an answer without a CPU rate, which the next one will have.
const INCOMPLETE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a request waits for kubelets. A later answer serves the next request.
const MAX_WAIT: Duration = Duration::from_secs(2);
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long samples are served if no newer ones arrive, and how long a failure marks a node as suspect.
const MAX_AGE: Duration = Duration::from_secs(60);
/// A node that nobody has asked about for this long is forgotten.
const FORGET_AFTER: Duration = Duration::from_mins(3);
/// The limit on concurrent scrapes of responsive nodes, and separately of suspect ones.
const MAX_CONCURRENT_SCRAPES: usize = 64;

/// Gets the summary of a node.
pub(super) type Fetch = Box<dyn Fn(String) -> BoxFuture<'static, Result<Summary, String>> + Send + Sync>;

/// Fetches from the node's kubelet.
pub(super) fn from_kubelets(egress: Arc<Egress>) -> Fetch {
    Box::new(move |node| {
        let egress = egress.clone();
        Box::pin(async move {
            let kubelet = egress.kubelet(&node).await.map_err(|status| status.message().to_owned())?;
            let request = Request::get("/stats/summary?only_cpu_and_memory=true").body(Body::empty()).map_err(|error| error.to_string())?;
            let response = egress.send(&kubelet, request, None).await.map_err(|status| status.message().to_owned())?;
            if !response.status().is_success() {
                return Err(format!("the kubelet responded with {}", response.status()));
            }
            serde_json::from_slice(&read_response(response.into_body()).await?).map_err(|error| format!("invalid summary: {error}"))
        })
    })
}

/// What is known of one node.
#[derive(Default)]
struct State {
    samples: Arc<Samples>,
    sampled: Option<Instant>,
    /// When the running scrape began, or the last one ended.
    attempted: Option<Instant>,
    is_running: bool,
    has_failed: bool,
}

fn is_within(time: Option<Instant>, age: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < age)
}

impl State {
    fn is_due(&self) -> bool {
        let is_incomplete = !self.has_failed && self.samples.node.as_ref().is_some_and(|node| node.nano_cores.is_none());
        !self.is_running && !is_within(self.attempted, if is_incomplete { INCOMPLETE_INTERVAL } else { SCRAPE_INTERVAL })
    }

    /// Whether the node has just failed, or has already kept a request waiting.
    fn is_suspect(&self) -> bool {
        (self.has_failed && is_within(self.attempted, MAX_AGE)) || (self.is_running && !is_within(self.attempted, MAX_WAIT))
    }
}

pub(super) struct Scraper {
    fetch: Fetch,
    nodes: Mutex<HashMap<String, watch::Sender<State>>>,
    responsive: Semaphore,
    /// Dead nodes hold their permits until the timeout, so they do not share them with the others.
    suspect: Semaphore,
}

impl Scraper {
    pub(super) fn new(fetch: Fetch) -> Arc<Self> {
        let permits = || Semaphore::new(MAX_CONCURRENT_SCRAPES);
        Arc::new(Self { fetch, nodes: Mutex::default(), responsive: permits(), suspect: permits() })
    }

    /// The recent samples of those `nodes` that have any. Each node comes with whether it has stopped sending heartbeats.
    pub(super) async fn samples(self: &Arc<Self>, nodes: Vec<(String, bool)>) -> HashMap<String, Arc<Samples>> {
        let (mut states, mut awaited) = (Vec::new(), Vec::new());
        {
            let mut known = self.nodes.lock();
            known.retain(|_, state| state.borrow().is_running || is_within(state.borrow().attempted, FORGET_AFTER));
            for (name, is_silent) in nodes {
                let state = known.entry(name.clone()).or_default().clone();
                let is_suspect = is_silent || state.borrow().is_suspect();
                if state.borrow().is_due() {
                    state.send_modify(|state| (state.is_running, state.attempted) = (true, Some(Instant::now())));
                    // A task of its own, since it serves other requests too. It ends by the timeout, and its connection at shutdown.
                    drop(tokio::spawn(self.clone().scrape(name.clone(), state.clone(), is_suspect)));
                }
                awaited.extend((!is_suspect).then(|| finished(state.subscribe())));
                states.push((name, state));
            }
        }
        let _timed_out = tokio::time::timeout(MAX_WAIT, join_all(awaited)).await;
        let recent = states.into_iter().filter(|(_, state)| is_within(state.borrow().sampled, MAX_AGE));
        recent.map(|(name, state)| (name, state.borrow().samples.clone())).collect()
    }

    async fn scrape(self: Arc<Self>, node: String, state: watch::Sender<State>, is_suspect: bool) {
        let _permit = if is_suspect { &self.suspect } else { &self.responsive }.acquire().await;
        let fetched = tokio::time::timeout(SCRAPE_TIMEOUT, (self.fetch)(node.clone())).await;
        let fetched = fetched.unwrap_or_else(|_| Err(format!("no response within {SCRAPE_TIMEOUT:?}")));
        state.send_modify(|state| {
            let had_failed = std::mem::replace(&mut state.has_failed, fetched.is_err());
            (state.is_running, state.attempted) = (false, Some(Instant::now()));
            match fetched {
                Ok(summary) => (state.samples, state.sampled) = (Arc::new(Samples::new(summary, &state.samples)), state.attempted),
                Err(_) if had_failed => {}
                Err(error) => tracing::warn!(node, error, "failed to get resource usage from a kubelet"),
            }
        });
    }
}

async fn finished(mut state: watch::Receiver<State>) {
    let _closed = state.wait_for(|state| !state.is_running).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[tokio::test(start_paused = true)]
    async fn answers_are_shared_and_a_dead_node_is_awaited_once() {
        let asked = Arc::new(Mutex::new(Vec::new()));
        let log = asked.clone();
        let scraper = Scraper::new(Box::new(move |node| {
            log.lock().push(node.clone());
            Box::pin(async move { if node == "up" { Ok(from_value(json!({"node": {}})).unwrap()) } else { std::future::pending().await } })
        }));
        let request = async |nodes: &[(&str, bool)]| {
            let (start, nodes) = (Instant::now(), nodes.iter().map(|(name, is_silent)| ((*name).to_owned(), *is_silent)).collect());
            (scraper.samples(nodes).await.into_keys().collect::<Vec<_>>().join(","), start.elapsed().as_secs())
        };
        let (first, second) = tokio::join!(request(&[("up", false), ("silent", true)]), request(&[("up", false)]));
        assert_eq!([first, second], [("up".to_owned(), 0), ("up".to_owned(), 0)]);
        let both = [("up", false), ("dead", false)];
        assert_eq!(request(&both).await, ("up".to_owned(), MAX_WAIT.as_secs()));
        assert_eq!(request(&both).await, ("up".to_owned(), 0));
        tokio::time::sleep(SCRAPE_TIMEOUT + SCRAPE_INTERVAL).await;
        assert_eq!(*asked.lock(), ["up", "silent", "dead"], "nothing runs while nobody asks");
        assert_eq!(request(&both).await, ("up".to_owned(), 0));
        assert_eq!(asked.lock().iter().filter(|node| *node == "up").count(), 2);
    }
}
