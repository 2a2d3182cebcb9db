//! The loop that writes the state's changes to the kernel.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tricorn_client::{Informer, restart_on_panic};
use tricorn_meta::IpFamily;
use tricorn_net::Backoff;

use super::PolicyConfig;
use super::attach::{Enforcer, delete_connections};
use super::metrics::Metrics;
use super::pod::WatchedPod;
use super::rules::{SOURCE, parse_source_rule};
use super::state::State;
use super::watches::{self, PeerWatches};
use super::writer::Writer;
use crate::kernel::iptables::{Table, packet_counts};
use crate::{ReadinessReporter, Result};

/// How often drop counts are read and the connections of released addresses deleted, while there are policies.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
/// How often the kernel's rules and sets are compared with what was written.
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);
/// How often the server is asked why a first list has not arrived.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// What the loop shares with the watches and the kubelet.
pub struct Shared {
    pub client: kube::Client,
    pub state: Mutex<State>,
    /// Signals each change of a policy, once it is in the state.
    pub policy_changes: watch::Sender<()>,
    pub progress: watch::Sender<Progress>,
    /// Counts the changes of the state, under its lock.
    generation: AtomicU64,
    changed: Notify,
}

/// How far the kernel has followed the state.
#[derive(Default)]
pub struct Progress {
    pub generation: u64,
    /// Why it is not following now.
    pub failure: Option<String>,
}

impl Shared {
    /// Changes the state, and wakes the loop.
    pub fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.generation.fetch_add(1, Ordering::SeqCst);
        self.changed.notify_one();
    }

    /// The generation that includes every change so far.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }
}

/// Like [`super::start`], with informers that the caller fills.
pub fn start(
    config: PolicyConfig,
    policies: Informer<NetworkPolicy>,
    local_pods: Informer<WatchedPod>,
    client: kube::Client,
    readiness: ReadinessReporter,
    registry: &mut Registry,
    shutdown: CancellationToken,
) -> (Enforcer, BoxFuture<'static, ()>) {
    let shared = Arc::new(Shared {
        client,
        state: Mutex::new(State::new(&config)),
        policy_changes: watch::Sender::default(),
        progress: watch::Sender::default(),
        generation: AtomicU64::new(0),
        changed: Notify::new(),
    });
    let subscriptions = watches::subscribe(&shared, &policies, &local_pods);
    let (enforcer, metrics) = (Enforcer { shared: shared.clone() }, Metrics::register(registry));
    let runner = Runner { config, shared, policies, local_pods, peers: None, writer: None, readiness, metrics };
    let running = async move {
        let (_subscriptions, runner) = (subscriptions, &tokio::sync::Mutex::new(runner));
        let attempts = restart_on_panic("NetworkPolicy", shutdown.clone(), || async move { runner.lock().await.run().await });
        shutdown.run_until_cancelled(attempts).await;
    };
    (enforcer, Box::pin(running))
}

struct Runner {
    config: PolicyConfig,
    shared: Arc<Shared>,
    policies: Informer<NetworkPolicy>,
    local_pods: Informer<WatchedPod>,
    peers: Option<PeerWatches>,
    /// `None` while it is not known what the kernel holds.
    writer: Option<Writer>,
    readiness: ReadinessReporter,
    metrics: Metrics,
}

impl Runner {
    async fn run(&mut self) {
        self.writer = None;
        self.adopt_bridge_ports().await;
        let (mut maintain_at, mut verify_at) = (Instant::now() + MAINTENANCE_INTERVAL, Instant::now() + VERIFY_INTERVAL);
        let mut failures = 0_u32;
        loop {
            self.wait_for_caches().await;
            if let Err(error) = self.sync().await {
                self.metrics.sync_failures.inc();
                self.fail(error.to_string());
                sleep(RETRY_BACKOFF.delay(failures)).await;
                failures = failures.saturating_add(1);
                continue;
            }
            failures = 0;
            tokio::select! {
                () = self.shared.changed.notified() => {}
                () = sleep_until(maintain_at) => {
                    let is_thorough = Instant::now() >= verify_at;
                    self.maintain(is_thorough).await;
                    maintain_at = Instant::now() + MAINTENANCE_INTERVAL;
                    if is_thorough {
                        verify_at = Instant::now() + VERIFY_INTERVAL;
                    }
                }
            }
        }
    }

    async fn adopt_bridge_ports(&self) {
        for family in IpFamily::ALL.into_iter().filter(|family| self.config.range(*family).is_some()) {
            // At the first start, there is no such chain.
            let rules = packet_counts(family, Table::Raw, SOURCE).await.unwrap_or_default();
            for (address, port) in rules.iter().filter_map(|(rule, _)| parse_source_rule(rule)) {
                self.shared.update(|state| state.adopt_bridge_port(address, port));
            }
        }
    }

    fn has_peers(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| peers.pods.is_synced() && peers.namespaces.is_synced())
    }

    /// Starts or stops the watches of peers, and waits for the first list of every watch. Half-filled sets would cut allowed traffic.
    async fn wait_for_caches(&mut self) {
        let mut probe_at = Instant::now() + PROBE_INTERVAL;
        loop {
            let needs_peers = self.shared.state.lock().policies().need_peers();
            if needs_peers != self.peers.is_some() {
                self.peers = needs_peers.then(|| PeerWatches::start(&self.shared, &self.config.node_name));
            }
            let listed = async {
                self.policies.synced().await;
                self.local_pods.synced().await;
                if let Some(peers) = &self.peers {
                    peers.pods.synced().await;
                    peers.namespaces.synced().await;
                }
            };
            tokio::select! {
                biased;
                () = listed => return,
                () = sleep_until(probe_at) => {
                    if let Some(message) = watches::refusal(&self.shared.client).await {
                        self.fail(format!("{message}; upgrade the servers, or restore the ClusterRole system:tricorn:network-policy and its binding"));
                    }
                    probe_at = Instant::now() + PROBE_INTERVAL;
                }
                () = self.shared.changed.notified() => {}
            }
        }
    }

    async fn sync(&mut self) -> Result<()> {
        let (started, has_peers, is_full) = (Instant::now(), self.has_peers(), self.writer.is_none());
        let (generation, steps) = {
            let mut state = self.shared.state.lock();
            if state.policies().need_peers() && !has_peers {
                // The policy that needs them has only just arrived.
                self.shared.changed.notify_one();
                return Ok(());
            }
            if is_full {
                state.reset();
            }
            (self.shared.generation(), state.take_steps())
        };
        if !steps.is_empty() {
            let mut writer = self.writer.take().unwrap_or_default();
            writer.write(steps).await?;
            self.metrics.sync_duration.observe(started.elapsed().as_secs_f64());
            if is_full {
                self.metrics.read_drops(writer.families()).await;
            }
            self.writer = Some(writer);
        }
        self.readiness.ready();
        self.shared.progress.send_replace(Progress { generation, failure: None });
        Ok(())
    }

    async fn maintain(&mut self, is_thorough: bool) {
        let Some(writer) = &mut self.writer else { return };
        let (released, has_policies) = {
            let mut state = self.shared.state.lock();
            (state.take_released(), !state.policies().is_empty())
        };
        if let Err(error) = delete_connections(released).await {
            tracing::warn!(%error, "failed to delete the connections of pods that are gone");
        }
        if has_policies || is_thorough {
            self.metrics.read_drops(writer.families()).await;
        }
        if is_thorough {
            match writer.verify().await {
                Ok(true) => return,
                Ok(false) => tracing::warn!("another program changed the rules or sets of NetworkPolicy; restoring them"),
                Err(error) => tracing::warn!(%error, "failed to check the rules and sets of NetworkPolicy; writing them again"),
            }
            self.writer = None;
        }
    }

    fn fail(&self, cause: String) {
        self.readiness.failed(&cause);
        self.shared.progress.send_modify(|progress| progress.failure = Some(cause));
    }
}

#[cfg(test)]
mod tests;
