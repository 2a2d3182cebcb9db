//! A node's part in LoadBalancer Services: it reports the ports that the host listens on, and announces addresses from the pool.
//! The controller decides which addresses a Service has, and the proxy sends their traffic to pods.

mod announcer;
mod election;
mod floating;
mod frames;
mod guard;
mod links;
mod listeners;
mod services;
pub(crate) mod socket;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Service};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tricorn_client::load_balancers::service_ports;
use tricorn_client::{EventKind, Informers, Objects, Recorder, restart_on_panic};
use tricorn_meta::IpFamily;

use self::announcer::{Announcer, Notice, STEP_INTERVAL};
pub use self::floating::{FloatingAddress, FloatingLink};
use self::guard::Guard;
use self::links::Marker;
use self::services::Services;
use crate::Result;

/// The field manager, and the source of events.
const COMPONENT: &str = "load-balancer";
const MARKER: Marker = Marker(7472);
/// How often the host's links are read while there are pool addresses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);
/// A failure is retried within seconds, but logged only this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Settings of a node's part.
#[derive(Clone, Debug)]
pub struct LoadBalancerConfig {
    /// The name of this node.
    pub node_name: String,
    /// Its addresses.
    pub node_addresses: Vec<IpAddr>,
}

/// Runs until `shutdown`. `client` records events, and `node_client` annotates this node's Node.
///
/// Announced addresses stay for a while after shutdown, so that the next process keeps them without a gap.
pub fn run(
    config: LoadBalancerConfig,
    informers: Informers,
    client: kube::Client,
    node_client: kube::Client,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (nodes, objects) = (informers.of::<Node>(), Objects::new(node_client, COMPONENT));
        let services = Services::new(&config.node_name, &informers.of(), &informers.of(), &nodes);
        let (recorder, recording) = Recorder::new(client, COMPONENT, &config.node_name, shutdown.clone());
        let reporting = restart_on_panic("listening ports", shutdown.clone(), || listeners::report(&config, &nodes, &objects));
        let announcing = restart_on_panic("announcer", shutdown.clone(), || announce(&config.node_name, &services, &recorder));
        tokio::join!(recording, shutdown.run_until_cancelled(Box::pin(reporting)), shutdown.run_until_cancelled(Box::pin(announcing)));
    })
}

/// Removes the announced addresses and their rules.
pub async fn cleanup() -> Result<()> {
    Announcer::new(MARKER).refresh(Some(&BTreeSet::new())).await?;
    for family in IpFamily::ALL {
        guard::cleanup(family).await?;
    }
    Ok(())
}

/// Removes the report of listening ports from this node's Node, where it would go stale while the component is disabled.
/// It retries until a server has answered.
pub async fn withdraw_listening_ports(node_name: &str, node_client: kube::Client) {
    listeners::withdraw(node_name, &Objects::new(node_client, COMPONENT)).await;
}

/// Announces the pool addresses that this node is elected for. It never returns.
async fn announce(node_name: &str, services: &Services, recorder: &Recorder) {
    let changed = Arc::new(Notify::new());
    let _subscriptions = services.subscribe(&changed);
    let (mut announcer, mut guards) = (Announcer::new(MARKER), IpFamily::ALL.map(Guard::new));
    let (mut wanted, mut refresh_at, mut verify_at, mut warn_at) = (None, Instant::now(), Instant::now(), Instant::now());
    loop {
        let mut failure = None;
        if Instant::now() >= refresh_at {
            wanted = services.wanted();
            failure = refresh(&mut announcer, &mut guards, wanted.as_ref(), &mut verify_at).await.err();
            refresh_at = Instant::now() + REFRESH_INTERVAL;
        }
        // Until the informers have synced there are only adopted addresses, whose rules are still in the kernel.
        let may_claim = |address| wanted.is_none() || guards.iter().any(|guard| guard.covers(address));
        for (address, notice) in announcer.step(!services.is_node_ready(), may_claim).await {
            let event = |kind, reason, message: String| {
                if let Some(service) = wanted.as_ref().and_then(|wanted| wanted.get(&address)) {
                    recorder.event(service.as_ref(), kind, reason, message);
                }
            };
            match notice {
                Notice::Claimed => {
                    tracing::info!(%address, "announcing a load balancer address");
                    event(EventKind::Normal, "nodeAssigned", format!("announcing {address} from node {node_name}"));
                }
                Notice::Yielded => tracing::info!(%address, "gave up a load balancer address that another machine may have"),
                Notice::Foreign(mac) => {
                    tracing::warn!(%address, %mac, "a machine outside the cluster has a load balancer address");
                    let message = format!("{address} is not announced, because the machine {mac} has it; remove it from the pool");
                    event(EventKind::Warning, "AddressInUse", message);
                }
                Notice::Failed(error) => failure = Some(error),
            }
        }
        if let Some(error) = failure.as_ref().filter(|_| Instant::now() >= warn_at) {
            tracing::warn!(%error, "failed to announce load balancer addresses; retrying");
            warn_at = Instant::now() + WARNING_INTERVAL;
        }
        let pause = match (announcer.addresses().is_empty(), &wanted) {
            (false, _) => STEP_INTERVAL,
            (true, Some(wanted)) if wanted.is_empty() => VERIFY_INTERVAL,
            (true, _) => REFRESH_INTERVAL,
        };
        // Changes are taken in batches, so that a burst of them does not delay the elections.
        tokio::time::sleep(STEP_INTERVAL).await;
        if tokio::time::timeout(pause - STEP_INTERVAL, changed.notified()).await.is_ok() {
            refresh_at = Instant::now();
        }
    }
}

/// Brings the announcer and the guards up to date. An address is released before its rules are removed.
async fn refresh(
    announcer: &mut Announcer,
    guards: &mut [Guard],
    wanted: Option<&BTreeMap<IpAddr, Arc<Service>>>,
    verify_at: &mut Instant,
) -> Result<()> {
    let addresses: Option<BTreeSet<IpAddr>> = wanted.map(|wanted| wanted.keys().copied().collect());
    announcer.refresh(addresses.as_ref()).await?;
    let Some(wanted) = wanted else { return Ok(()) };
    let ports = |address| (address, wanted.get(&address).map(|service| service_ports(service)).unwrap_or_default());
    let guarded: BTreeMap<_, _> = announcer.addresses().into_iter().map(ports).collect();
    let (must_verify, mut result) = (Instant::now() >= *verify_at, Ok(()));
    for guard in guards {
        if must_verify {
            *verify_at = Instant::now() + VERIFY_INTERVAL;
            result = result.and(guard.verify().await);
        }
        result = result.and(guard.sync(&guarded).await);
    }
    result
}
