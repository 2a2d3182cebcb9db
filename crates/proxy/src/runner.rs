//! The sync loop, which keeps the kernel in line with the informers.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use k8s_openapi::jiff::Timestamp;
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tricorn_client::Informers;
use tricorn_meta::IpFamily;
use tricorn_network::kernel::iptables::{Applier, Table};
use tricorn_network::{ReadinessReporter, Result};

use crate::config::{FamilyConfig, ProxyConfig};
use crate::health::Health;
use crate::listeners::Listeners;
use crate::metrics::Metrics;
use crate::sources::{Changes, MAX_TRIGGER_TIMES, OwnNode, Sources, Tracker};
use crate::state::State;
use crate::{base, conntrack, sysctl};

/// How many writes in a row an idle proxy makes without delay.
const WRITE_BURST: u32 = 10;
/// The time between further writes. The changes that arrive meanwhile are written together.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// How often the kernel is checked for missing rules.
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the proxy until `shutdown`. Its rules stay in the kernel afterwards, so that a restart does not disrupt traffic.
/// [`crate::cleanup`] removes them.
pub fn run(
    config: ProxyConfig,
    informers: Informers,
    readiness: ReadinessReporter,
    registry: &mut Registry,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    let metrics = Metrics::register(registry, config.families());
    Box::pin(async move {
        let sources = Sources::new(informers.of(), &informers.of(), informers.of());
        let start = || async { Proxy::new(&config, &sources, &metrics).run(config.health_port, &readiness).await };
        shutdown.run_until_cancelled(tricorn_client::restart_on_panic("the proxy", shutdown.clone(), start)).await;
    })
}

pub(crate) struct Proxy {
    node_name: String,
    sources: Sources,
    tracker: Tracker,
    health: Health,
    metrics: Metrics,
    families: Vec<FamilyProxy>,
}

impl Proxy {
    pub(crate) fn new(config: &ProxyConfig, sources: &Sources, metrics: &Metrics) -> Self {
        let health = Health::new(config.families());
        Self {
            node_name: config.node_name.clone(),
            sources: sources.clone(),
            tracker: Tracker::new(sources, config.node_name.clone(), health.clone(), metrics.clone()),
            families: config.families().map(|family| FamilyProxy::new(config.of_family(family), &health, metrics)).collect(),
            metrics: metrics.clone(),
            health,
        }
    }

    /// Never returns.
    pub(crate) async fn run(self, health_port: Option<u16>, readiness: &ReadinessReporter) {
        let (health, metrics) = (self.health.clone(), self.metrics.clone());
        let serve_health = async {
            if let Some(port) = health_port {
                health.serve(port, &metrics).await;
            }
        };
        tokio::join!(serve_health, Box::pin(self.sync_loop(readiness)));
    }

    async fn sync_loop(mut self, readiness: &ReadinessReporter) {
        // Rules made from a partial list would cut off working Services.
        self.sources.synced().await;
        let (mut next_verify, mut limiter) = (Instant::now() + VERIFY_INTERVAL, WriteLimiter(Instant::now()));
        loop {
            match self.sync().await {
                Ok(wrote) => {
                    readiness.ready();
                    if wrote && let Some(delay) = limiter.delay_after_write(Instant::now()) {
                        tokio::time::sleep(delay).await;
                    }
                    let _ = tokio::time::timeout_at(next_verify, self.tracker.changed()).await;
                }
                Err(error) => {
                    readiness.failed(error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            if Instant::now() >= next_verify {
                self.verify().await;
                next_verify = Instant::now() + VERIFY_INTERVAL;
            }
        }
    }

    /// Applies the changes so far, and returns whether rules were written. A family that fails does not hold up the other.
    pub(crate) async fn sync(&mut self) -> Result<bool> {
        let (changes, sources) = (self.tracker.take(), &self.sources);
        if changes.nodes.contains(&self.node_name) {
            self.health.set_node_eligible(sources.nodes.named(&self.node_name).is_some_and(|node| OwnNode::of(&node).is_eligible));
        }
        let outcomes = join_all(self.families.iter_mut().map(|family| family.sync(sources, &changes))).await;
        outcomes.into_iter().try_fold(false, |any, wrote| Ok(wrote? || any))
    }

    /// Looks for rules that another program removed, which the next sync restores, and retries what has failed.
    pub(crate) async fn verify(&mut self) {
        join_all(self.families.iter_mut().map(FamilyProxy::verify)).await;
    }
}

/// A token bucket, as the time at which it is full again.
struct WriteLimiter(Instant);

impl WriteLimiter {
    fn delay_after_write(&mut self, now: Instant) -> Option<Duration> {
        self.0 = self.0.max(now) + WRITE_INTERVAL;
        (self.0 - now).checked_sub(WRITE_INTERVAL * (WRITE_BURST - 1)).filter(|delay| !delay.is_zero())
    }
}

struct FamilyProxy {
    family: IpFamily,
    state: State,
    applier: Applier,
    listeners: Listeners,
    health: Health,
    metrics: Metrics,
    trigger_times: Vec<Timestamp>,
    /// Whether the next commit writes all rules.
    needs_full_sync: bool,
    /// Whether the flows of all UDP frontends must be checked.
    needs_flow_check: bool,
    has_failed_flow_check: bool,
    has_set_sysctls: bool,
}

impl FamilyProxy {
    fn new(config: FamilyConfig, health: &Health, metrics: &Metrics) -> Self {
        Self {
            family: config.family,
            applier: Applier::new(config.family, base::OWNER),
            listeners: Listeners::new(&config, health.clone()),
            state: State::new(config),
            health: health.clone(),
            metrics: metrics.clone(),
            trigger_times: Vec::new(),
            needs_full_sync: true,
            needs_flow_check: false,
            has_failed_flow_check: false,
            has_set_sysctls: false,
        }
    }

    async fn sync(&mut self, sources: &Sources, changes: &Changes) -> Result<bool> {
        let (family, started) = (self.family, Instant::now());
        for (table, chain, rules) in self.state.update(sources, changes) {
            match rules {
                Some(rules) => self.applier.set_chain(table, &chain, rules),
                None => self.applier.remove_chain(table, &chain),
            }
        }
        self.trigger_times.extend(changes.trigger_times.iter().filter(|(of, _)| *of == family).map(|(_, time)| *time));
        self.trigger_times.truncate(MAX_TRIGGER_TIMES);
        let outcome = self.applier.commit().await;
        let was_planned_full = std::mem::replace(&mut self.needs_full_sync, outcome.is_err());
        // The applier follows a partial write that fails with a full one.
        let was_full = was_planned_full || outcome.is_err() || self.applier.last_was_full();
        if outcome.is_err() || was_full != was_planned_full {
            self.metrics.restore_failed(family, !was_planned_full);
        }
        self.metrics.sync_ended(family, was_full, outcome.is_ok(), started.elapsed());
        let wrote = outcome?;
        self.record_success();
        if !std::mem::replace(&mut self.has_set_sysctls, true) {
            sysctl::apply(family).await;
        }
        self.listeners.update(self.state.take_listeners()).await;
        // Flows that started while rules were missing have no DNAT.
        let check_all = std::mem::take(&mut self.needs_flow_check) || was_full;
        if check_all {
            self.state.recheck_udp_frontends();
        }
        self.delete_stale_flows(wrote || check_all).await;
        self.health.synced(family);
        Ok(wrote)
    }

    fn record_success(&mut self) {
        for time in self.trigger_times.drain(..) {
            self.metrics.programmed(self.family, time);
        }
        for (table, name) in [(Table::Nat, "nat"), (Table::Filter, "filter")] {
            self.metrics.set_rules(self.family, name, self.applier.rule_count(table), self.applier.last_written(table));
        }
        self.metrics.set_no_local_endpoints(self.family, self.state.no_local_endpoints);
    }

    /// A failure leaves some flows broken until they expire, which is no reason to take the node out of service.
    async fn delete_stale_flows(&mut self, wrote_rules: bool) {
        let (frontends, started) = (self.state.take_udp_frontends(wrote_rules), Instant::now());
        if frontends.is_empty() {
            return;
        }
        match conntrack::delete_stale_flows(self.family, frontends).await {
            Ok(deleted) => self.metrics.flows_checked(self.family, deleted, started.elapsed()),
            Err(error) => {
                if !std::mem::replace(&mut self.has_failed_flow_check, true) {
                    tracing::warn!(family = %self.family, %error, "failed to delete stale UDP flows; retrying");
                }
            }
        }
    }

    async fn verify(&mut self) {
        match self.applier.verify().await {
            Ok(is_intact) => self.needs_full_sync |= !is_intact,
            Err(error) => tracing::warn!(family = %self.family, %error, "failed to verify the Service rules"),
        }
        self.needs_flow_check |= std::mem::take(&mut self.has_failed_flow_check);
        self.listeners.retry();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_delayed_only_in_a_long_burst() {
        let start = Instant::now();
        let mut limiter = WriteLimiter(start);
        assert!((1..WRITE_BURST).all(|_| limiter.delay_after_write(start).is_none()));
        assert_eq!(limiter.delay_after_write(start), Some(WRITE_INTERVAL));
        assert_eq!(limiter.delay_after_write(start + WRITE_INTERVAL), Some(WRITE_INTERVAL));
        assert_eq!(limiter.delay_after_write(start + WRITE_INTERVAL * 4), None);
    }
}
