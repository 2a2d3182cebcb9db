//! The proxy's sync loops, which keep the kernel's rules and routes in line with the Service, EndpointSlice and Node informers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tricorn_client::{Informer, Informers, Subscription};

use crate::apply::Applier;
use crate::compile::{CompileConfig, compile};
use crate::error::Result;
use crate::health::{Health, NodePortChecks, serve_health};
use crate::services::{ServicePort, service_ports};
use crate::{conntrack, routes, sysctl};

/// Changes within this time of each other are applied in one sync.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The minimum time between the starts of two syncs.
const MIN_SYNC_INTERVAL: Duration = Duration::from_millis(50);
/// How long conntrack cleanup may delay the next sync. It runs one process for each address and endpoint.
const CONNTRACK_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the kernel is checked for missing rules and routes.
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(30);
const TO_BE_DELETED_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// The settings of one node's proxy.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// This node's name.
    pub node_name: String,
    /// The CIDR of all pods.
    pub cluster_cidr: String,
    /// The address at which the node itself serves cluster DNS, if it does.
    pub dns_address: Option<IpAddr>,
    /// Where /healthz and /livez are served, if anywhere.
    pub health_address: Option<SocketAddr>,
    /// Whether to add routes to other nodes' pods.
    pub routes: bool,
}

impl ProxyConfig {
    /// The default settings for the node `node_name`: pods in 10.42.0.0/16, health checks on port 10256, and routes.
    pub fn new(node_name: impl Into<String>) -> Self {
        Self {
            node_name: node_name.into(),
            cluster_cidr: "10.42.0.0/16".to_owned(),
            dns_address: None,
            health_address: Some(SocketAddr::from(([0, 0, 0, 0], 10256))),
            routes: true,
        }
    }
}

/// Runs the proxy until `shutdown`. Rules and routes stay in the kernel afterwards, so that a restart does not disrupt traffic.
/// [`crate::cleanup`] removes them.
pub fn run(config: ProxyConfig, informers: Informers, shutdown: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(tricorn_client::restart_on_panic("the proxy", shutdown.clone(), move || {
        run_loops(config.clone(), informers.clone(), shutdown.clone())
    }))
}

async fn run_loops(config: ProxyConfig, informers: Informers, shutdown: CancellationToken) {
    sysctl::prepare().await;
    // Closes the health check listeners also when the proxy panics.
    let stop = shutdown.child_token();
    let _stop_on_drop = stop.clone().drop_guard();
    let health = Health::default();
    let rule_syncer = RuleSyncer::new(&config, &informers, health.clone());
    let serve = async {
        let Some(address) = config.health_address else { return stop.cancelled().await };
        let mut warned = false;
        while let Err(error) = serve_health(address, health.clone(), stop.clone()).await {
            if !std::mem::replace(&mut warned, true) {
                tracing::warn!(%error, "failed to serve the proxy's health checks; retrying");
            }
            tokio::time::sleep(LISTEN_RETRY_DELAY).await;
        }
    };
    let routes = async { if config.routes { sync_routes(&config, &informers, &stop).await } else { stop.cancelled().await } };
    tokio::select! {
        () = serve => {}
        () = rule_syncer.run(&stop) => {}
        () = routes => {}
    }
}

/// Wakes `notify` at every change of the cache, until the subscription is dropped.
fn notify_on_change<K: kube::Resource + Send + Sync + 'static>(
    cache: &Informer<K>,
    notify: &Arc<Notify>,
    health: Option<&Health>,
) -> Subscription {
    let (notify, health) = (notify.clone(), health.cloned());
    cache.subscribe(move |_| {
        if let Some(health) = &health {
            health.mark_pending();
        }
        notify.notify_one();
    })
}

struct RuleSyncer {
    config: ProxyConfig,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    changed: Arc<Notify>,
    health: Health,
    applier: Applier,
    checks: NodePortChecks,
    synced_ports: Vec<ServicePort>,
}

impl RuleSyncer {
    fn new(config: &ProxyConfig, informers: &Informers, health: Health) -> Self {
        Self {
            config: config.clone(),
            services: informers.of(),
            slices: informers.of(),
            nodes: informers.of(),
            changed: Arc::new(Notify::new()),
            health,
            applier: Applier::default(),
            checks: NodePortChecks::default(),
            synced_ports: Vec::new(),
        }
    }

    async fn run(mut self, stop: &CancellationToken) {
        let _services = notify_on_change(&self.services, &self.changed, Some(&self.health));
        let _slices = notify_on_change(&self.slices, &self.changed, Some(&self.health));
        // Rules made from a partial list would cut off working Services.
        tokio::select! {
            () = stop.cancelled() => return,
            () = async { tokio::join!(self.services.synced(), self.slices.synced(), self.nodes.synced()); } => {}
        }
        let mut next_verify = Instant::now() + VERIFY_INTERVAL;
        let mut was_failing = false;
        loop {
            let started = Instant::now();
            let outcome = self.sync(stop).await;
            match (&outcome, std::mem::replace(&mut was_failing, outcome.is_err())) {
                (Err(error), false) => tracing::error!(%error, "failed to sync iptables rules; retrying"),
                (Err(error), true) => tracing::debug!(%error, "failed to sync iptables rules; retrying"),
                (Ok(()), true) => tracing::info!("iptables rules are in sync again"),
                (Ok(()), false) => {}
            }
            let wait = async {
                if outcome.is_err() {
                    return tokio::time::sleep(RETRY_DELAY).await;
                }
                tokio::select! {
                    () = self.changed.notified() => {}
                    () = tokio::time::sleep_until(next_verify) => {}
                }
                tokio::time::sleep(BATCH_DELAY).await;
                tokio::time::sleep_until(started + MIN_SYNC_INTERVAL).await;
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = wait => {}
            }
            if Instant::now() >= next_verify {
                next_verify = Instant::now() + VERIFY_INTERVAL;
                match self.applier.verify().await {
                    Ok(true) => {}
                    // UDP flows that started without the rules have no DNAT. Treating all Services as new clears their conntrack entries.
                    Ok(false) => self.synced_ports.clear(),
                    Err(error) => tracing::warn!(%error, "failed to verify iptables rules"),
                }
            }
        }
    }

    async fn sync(&mut self, stop: &CancellationToken) -> Result<()> {
        let started = Instant::now();
        let (services, slices, nodes) = (self.services.all(), self.slices.all(), self.nodes.all());
        let own = &self.config.node_name;
        let compile_config = CompileConfig {
            node_name: own.clone(),
            zone: routes::zone(&nodes, own),
            cluster_cidr: self.config.cluster_cidr.clone(),
            localhost_node_ports: true,
            dns_address: self.config.dns_address,
        };
        let wanted = compile(&services, &slices, &compile_config);
        let changed = self.applier.apply(&wanted).await?;
        self.health.mark_synced(nodes.iter().any(|n| n.metadata.name.as_ref() == Some(own) && is_terminating(n)));
        let ports = service_ports(&services, &slices, own);
        // Also if the rules are unchanged: a terminating endpoint leaves the rules at once, but keeps its flows until it stops serving.
        if tokio::time::timeout(CONNTRACK_TIMEOUT, conntrack::delete_entries(conntrack::stale_entries(&self.synced_ports, &ports)))
            .await
            .is_err()
        {
            tracing::warn!("timed out deleting stale UDP conntrack entries; the rest stay until they expire");
        }
        if changed {
            tracing::debug!(services = services.len(), elapsed_ms = started.elapsed().as_millis(), "synced iptables rules");
        }
        self.checks.update(&ports, stop).await;
        self.synced_ports = ports;
        Ok(())
    }
}

fn is_terminating(node: &Node) -> bool {
    let tainted = node.spec.iter().flat_map(|s| s.taints.iter().flatten()).any(|t| t.key == TO_BE_DELETED_TAINT);
    tainted || node.metadata.deletion_timestamp.is_some()
}

/// Keeps the routes to the pods of all other nodes current.
async fn sync_routes(config: &ProxyConfig, informers: &Informers, stop: &CancellationToken) {
    let nodes: Informer<Node> = informers.of();
    let changed = Arc::new(Notify::new());
    let _nodes = notify_on_change(&nodes, &changed, None);
    tokio::select! {
        () = stop.cancelled() => return,
        () = nodes.synced() => {}
    }
    let (mut applied, mut due, mut was_failing) = (None, Instant::now(), false);
    loop {
        let wanted = routes::wanted_routes(&nodes.all(), &config.node_name, &config.cluster_cidr);
        // Node objects change with every heartbeat; routes rarely.
        if applied.as_ref() != Some(&wanted) || Instant::now() >= due {
            let outcome = routes::apply_routes(&wanted).await;
            match (&outcome, std::mem::replace(&mut was_failing, outcome.is_err())) {
                (Err(error), false) => tracing::warn!(%error, "failed to sync routes to other nodes' pods; retrying"),
                (Err(error), true) => tracing::debug!(%error, "failed to sync routes to other nodes' pods; retrying"),
                (Ok(()), true) => tracing::info!("routes to other nodes' pods are in sync again"),
                (Ok(()), false) => {}
            }
            applied = outcome.is_ok().then_some(wanted);
            due = Instant::now() + if applied.is_some() { VERIFY_INTERVAL } else { RETRY_DELAY };
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = changed.notified() => tokio::time::sleep(BATCH_DELAY).await,
            () = tokio::time::sleep_until(due) => {}
        }
    }
}
