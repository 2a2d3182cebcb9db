//! The list of API servers, the one in use, and the log lines about their availability.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use http::Uri;
use http::uri::{Authority, Scheme};
use parking_lot::Mutex;
use tracing::{info, warn};

use super::RemoteError;
use super::availability::{Availability, Report};

/// The API servers of one or more clients. Clients that share them fail over together, and log an outage once.
#[derive(Debug, Default)]
pub struct Servers {
    list: ArcSwap<Vec<(Scheme, Authority)>>,
    current: AtomicUsize,
    availability: Mutex<Availability>,
    /// Whether `availability` holds a failure. While it does not, a successful request takes no lock.
    has_failures: AtomicBool,
}

impl Servers {
    /// The servers at these URLs, such as `https://172.30.0.11:6443`. They are tried in order.
    pub fn new(uris: &[Uri]) -> Result<Arc<Self>, RemoteError> {
        let servers = Self::default();
        servers.replace(uris)?;
        Ok(Arc::new(servers))
    }

    /// Replaces the list. The current server stays in use if it is still listed.
    pub fn replace(&self, uris: &[Uri]) -> Result<(), RemoteError> {
        let list = uris
            .iter()
            .map(|uri| match (uri.scheme(), uri.authority()) {
                (Some(scheme), Some(authority)) => Ok((scheme.clone(), authority.clone())),
                _ => Err(RemoteError::BadServer(uri.clone())),
            })
            .collect::<Result<Vec<_>, _>>()?;
        if list.is_empty() {
            return Err(RemoteError::NoServers);
        }
        let used = self.list.load().get(self.current.load(Ordering::Acquire)).and_then(|used| list.iter().position(|one| one == used));
        self.list.store(Arc::new(list));
        self.current.store(used.unwrap_or(0), Ordering::Release);
        Ok(())
    }

    pub(super) fn count(&self) -> usize {
        self.list.load().len()
    }

    /// The server in use, with its index. If the list has just shrunk below that index, returns `None` and selects the first server.
    pub(super) fn current(&self) -> Option<(usize, Scheme, Authority)> {
        let index = self.current.load(Ordering::Acquire);
        let Some((scheme, authority)) = self.list.load().get(index).cloned() else {
            self.current.store(0, Ordering::Release);
            return None;
        };
        Some((index, scheme, authority))
    }

    /// Selects the server after `failed`, unless another request has already failed over.
    pub(super) fn advance(&self, failed: usize) {
        let next = (failed + 1) % self.count().max(1);
        let _ = self.current.compare_exchange(failed, next, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Fails over from `server`, which has `index`, and logs a warning if no server is left.
    pub(super) fn record_failure(&self, index: usize, server: &Authority, error: &str) {
        self.advance(index);
        let list = self.list.load();
        let all_servers: Vec<&str> = list.iter().map(|(_, authority)| authority.as_str()).collect();
        let mut availability = self.availability.lock();
        self.has_failures.store(true, Ordering::Relaxed);
        match availability.failed(server.as_str(), error, &all_servers, Instant::now()) {
            Some(Report::Unavailable) => warn!(errors = availability.describe_errors(), "no API server is available; retrying"),
            Some(Report::StillUnavailable(outage)) => {
                warn!(
                    outage_seconds = outage.as_secs(),
                    errors = availability.describe_errors(),
                    "still no API server is available; retrying"
                );
            }
            _ => {}
        }
    }

    /// Logs the end of an outage or a failover, if this response from `server` is the first after a failure.
    pub(super) fn record_success(&self, server: &Authority) {
        if !self.has_failures.load(Ordering::Relaxed) {
            return;
        }
        let mut availability = self.availability.lock();
        self.has_failures.store(false, Ordering::Relaxed);
        match availability.succeeded(server.as_str(), Instant::now()) {
            Some(Report::Recovered(outage)) => info!(%server, outage_seconds = outage.as_secs(), "an API server is available again"),
            Some(Report::FailedOver) => info!(%server, "failed over to another API server"),
            _ => {}
        }
    }
}
