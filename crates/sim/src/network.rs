//! The simulated network between members: latency, message loss, one-way partitions and connection resets.
//!
//! A stream is ordered, like TCP, and a partition delays its messages until it heals or the connection times out. A unary request may be
//! lost before or after delivery, delivered after its sender has timed out, and delivered twice if the protocol allows retries.

use crate::rng::Rng;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tricorn_store::{Handler, Host};

/// The peer endpoint of a running member.
#[derive(Clone)]
pub struct PeerEndpoint {
    /// The member's request handler.
    pub handler: Arc<Handler>,
    /// The host that it runs on.
    pub host: Host,
}

/// Latency and loss of the network.
#[derive(Debug, Clone, Copy)]
pub struct NetworkConditions {
    /// Minimum and maximum one-way latency in milliseconds.
    pub latency_ms: (u64, u64),
    /// Lost messages per thousand. On a stream they are delayed instead.
    pub lost_per_mille: u64,
    /// Duplicated requests per thousand, among those that may be retried.
    pub duplicated_per_mille: u64,
}

struct Inner {
    rng: Rng,
    conditions: NetworkConditions,
    endpoints: BTreeMap<String, PeerEndpoint>,
    /// Blocked directions, as (from, to).
    cuts: BTreeSet<(String, String)>,
    /// How often the connections between two members have been reset.
    resets: BTreeMap<(String, String), u64>,
}

/// The simulated network.
pub struct Net {
    inner: Mutex<Inner>,
}

impl Net {
    /// A network without members.
    #[must_use]
    pub fn new(seed: u64, conditions: NetworkConditions) -> Self {
        let inner = Inner {
            rng: Rng::new(seed, "network"),
            conditions,
            endpoints: BTreeMap::new(),
            cuts: BTreeSet::new(),
            resets: BTreeMap::new(),
        };
        Self { inner: Mutex::new(inner) }
    }

    /// Makes a member reachable at `url`.
    pub fn open(&self, url: &str, endpoint: PeerEndpoint) {
        self.inner.lock().endpoints.insert(url.to_owned(), endpoint);
    }

    /// Removes the member at `url`.
    pub fn close(&self, url: &str) {
        self.inner.lock().endpoints.remove(url);
    }

    /// The member at `url`.
    #[must_use]
    pub fn endpoint(&self, url: &str) -> Option<PeerEndpoint> {
        self.inner.lock().endpoints.get(url).cloned()
    }

    /// Blocks traffic in one direction.
    pub fn cut(&self, from: &str, to: &str) {
        self.inner.lock().cuts.insert((from.to_owned(), to.to_owned()));
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.inner.lock().cuts.clear();
    }

    /// Whether traffic in this direction is blocked.
    #[must_use]
    pub fn is_cut(&self, from: &str, to: &str) -> bool {
        self.inner.lock().cuts.contains(&(from.to_owned(), to.to_owned()))
    }

    /// Resets the connections between two members.
    pub fn reset(&self, one: &str, other: &str) {
        *self.inner.lock().resets.entry(ordered(one, other)).or_default() += 1;
    }

    /// A number that changes whenever the connections between the two are reset.
    #[must_use]
    pub fn reset_count(&self, one: &str, other: &str) -> u64 {
        self.inner.lock().resets.get(&ordered(one, other)).copied().unwrap_or(0)
    }

    /// Changes latency and loss.
    pub fn set_conditions(&self, conditions: NetworkConditions) {
        self.inner.lock().conditions = conditions;
    }

    /// How long the next message takes.
    #[must_use]
    pub fn latency(&self) -> Duration {
        let inner = &mut *self.inner.lock();
        let (first, last) = inner.conditions.latency_ms;
        // One message in twenty has tail latency.
        let last = if inner.rng.chance(50) { last * 4 } else { last };
        inner.rng.ms(first, last)
    }

    /// Whether the next message is lost.
    #[must_use]
    pub fn loses(&self) -> bool {
        let inner = &mut *self.inner.lock();
        inner.rng.chance(inner.conditions.lost_per_mille)
    }

    /// Whether the next request is duplicated.
    #[must_use]
    pub fn duplicates(&self) -> bool {
        let inner = &mut *self.inner.lock();
        inner.rng.chance(inner.conditions.duplicated_per_mille)
    }
}

fn ordered(one: &str, other: &str) -> (String, String) {
    if one < other { (one.to_owned(), other.to_owned()) } else { (other.to_owned(), one.to_owned()) }
}
