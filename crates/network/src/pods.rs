//! The pod network: the CNI configuration, and a direct route or a VXLAN tunnel to the pods of each other node.

mod bridge;
mod cni;
mod host;
mod nodes;
mod plan;
mod routes;
mod rules;
mod sync;
mod sysctls;
#[cfg(test)]
mod tests;
mod tunnel;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use rtnetlink::Handle;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tricorn_client::{Change, Informer, Informers, restart_on_panic};
use tricorn_meta::IpFamily;

use self::host::Host;
use self::nodes::{Member, ON_LINK_ANNOTATION};
use self::sync::{Synced, Syncer};
use crate::kernel::netlink;
use crate::{ReadinessReporter, Result};

/// The UDP port of the VXLAN tunnel on every node.
pub const TUNNEL_PORT: u16 = 8472;

/// Changes within this time of each other are applied in one sync.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// How often the kernel is checked for missing routes and rules.
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);
/// How often a failed sync is repeated before the failure is reported.
const QUICK_RETRIES: usize = 3;
const QUICK_RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a starting node may lack a pod CIDR before that counts as a failure. It registers first, and gets the CIDR afterwards.
const POD_CIDR_GRACE: Duration = Duration::from_secs(10);
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of one node's pod network.
#[derive(Clone, Debug)]
pub struct PodNetworkConfig {
    /// This node's name.
    pub node_name: String,
    /// This node's InternalIP addresses, at most one of each family.
    pub node_addresses: Vec<IpAddr>,
    /// The ranges of all pods, at most one of each family, the primary first.
    pub cluster_ranges: Vec<IpNet>,
    /// The address at which the node itself serves cluster DNS, if it does.
    pub dns_address: Option<IpAddr>,
    /// Where the CNI plugins are.
    pub cni_bin_dir: PathBuf,
    /// Where the CNI configuration is written.
    pub cni_conf_dir: PathBuf,
    /// Where the `host-local` plugin records the addresses of pods.
    pub cni_state_dir: PathBuf,
    /// The pods' MTU, if it is not to be derived from the node's links.
    pub mtu: Option<u32>,
}

/// Runs the pod network until `shutdown`. Its routes and rules stay in the kernel afterwards, so that a restart does not disrupt traffic.
/// `node_client` must be allowed to patch this node's Node.
pub fn run(
    config: PodNetworkConfig,
    informers: Informers,
    node_client: Client,
    readiness: ReadinessReporter,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(restart_on_panic("the pod network", shutdown.clone(), move || {
        let (config, nodes, readiness, shutdown) = (config.clone(), informers.of(), readiness.clone(), shutdown.clone());
        let (api, name) = (Api::all(node_client.clone()), config.node_name.clone());
        let publish = move |prefixes| publish_on_link(api.clone(), name.clone(), prefixes);
        async move {
            shutdown.run_until_cancelled(keep_in_sync(config, nodes, publish, readiness)).await;
        }
    }))
}

/// Removes the CNI configuration, routes, tunnels and rules. The bridge stays, since pods may be attached to it.
pub async fn cleanup(cni_conf_dir: &Path) -> Result<()> {
    cni::remove(cni_conf_dir)?;
    netlink::with_route_socket(async |handle: &Handle| {
        let host = Host::read(handle).await?;
        routes::sync(handle, &host, &BTreeMap::new(), &BTreeMap::new()).await?;
        for family in IpFamily::ALL {
            tunnel::remove(handle, &host, family).await?;
        }
        Ok(())
    })
    .await?;
    rules::cleanup().await
}

/// Whether routes may depend on a change. It takes constant time, and a heartbeat does not count.
fn affects_routes(change: &Change<Node>) -> bool {
    change.old().is_none_or(|old| Member::of(old) != Member::of(change.latest()))
}

/// Syncs at every change that matters, and at intervals. `publish` writes the value of this node's on-link annotation.
async fn keep_in_sync<F>(config: PodNetworkConfig, nodes: Informer<Node>, publish: impl Fn(String) -> F, readiness: ReadinessReporter)
where
    F: Future<Output = ()>,
{
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    let _subscription = nodes.subscribe(move |change| {
        if affects_routes(change) {
            notify.notify_one();
        }
    });
    // Routes made from a partial list would cut off running pods.
    nodes.synced().await;
    let (own_name, grace_end) = (config.node_name.clone(), Instant::now() + POD_CIDR_GRACE);
    let (mut syncer, mut next_verify, mut has_reported) = (Syncer::new(config), Instant::now() + VERIFY_INTERVAL, false);
    loop {
        let started = Instant::now();
        if started >= next_verify {
            next_verify = started + VERIFY_INTERVAL;
            syncer.verify().await;
        }
        let members: Vec<Member> = nodes.all().iter().map(|node| Member::of(node)).collect();
        let outcome = sync_with_retries(&mut syncer, &members).await;
        let elapsed = started.elapsed();
        let is_waiting = !has_reported && started < grace_end && outcome.as_ref().is_ok_and(|synced| synced.cidr_problem.is_some());
        has_reported |= !is_waiting;
        match &outcome {
            Ok(_) if is_waiting => {}
            Ok(Synced { cidr_problem: None, .. }) => readiness.ready(),
            Ok(Synced { cidr_problem: Some(problem), .. }) => readiness.failed(problem),
            Err(error) => readiness.failed(error),
        }
        if let Ok(Synced { on_link, .. }) = &outcome
            && members.iter().any(|member| member.name == own_name && member.on_link.as_ref() != Some(on_link))
        {
            let prefixes: Vec<String> = on_link.iter().map(IpNet::to_string).collect();
            publish(prefixes.join(",")).await;
        }
        let due = match outcome {
            Err(_) => Instant::now() + RETRY_DELAY,
            Ok(_) if is_waiting => grace_end,
            Ok(_) => next_verify,
        };
        drop(members);
        if tokio::time::timeout_at(due, changed.notified()).await.is_ok() {
            // While many nodes join, syncs take half of the time at most.
            tokio::time::sleep(elapsed.clamp(BATCH_DELAY, RETRY_DELAY)).await;
        }
    }
}

/// The kernel interrupts a listing of links when a pod comes or goes meanwhile, which must not make the node NotReady.
async fn sync_with_retries(syncer: &mut Syncer, members: &[Member]) -> Result<Synced> {
    for _ in 0..QUICK_RETRIES {
        match syncer.sync(members).await {
            Ok(synced) => return Ok(synced),
            Err(error) => tracing::debug!(%error, "failed to sync the pod network; retrying at once"),
        }
        tokio::time::sleep(QUICK_RETRY_DELAY).await;
    }
    syncer.sync(members).await
}

/// After a failure the annotation is still out of date, so the next sync tries again.
async fn publish_on_link(api: Api<Node>, name: String, prefixes: String) {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {ON_LINK_ANNOTATION: prefixes}}}));
    let error = match tokio::time::timeout(PUBLISH_TIMEOUT, api.patch(&name, &PatchParams::default(), &patch)).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(annotation = ON_LINK_ANNOTATION, error, "failed to annotate this node; retrying");
}
