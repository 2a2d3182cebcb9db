//! The kubelet's side: no container starts before its pod's rules are in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use tokio::time::{Instant, sleep_until, timeout};
use tricorn_meta::IpFamily;

use super::bridge_port;
use super::pod::{PodInfo, version_number};
use super::runner::Shared;
use crate::kernel::conntrack::{self, Flow};
use crate::{Error, Result};

/// How long one call waits for the node to have a namespace's current policies. The kubelet reports the failure, and calls again.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// When to list again: after a failure, or because a listed policy may have been deleted since.
const RELIST_INTERVAL: Duration = Duration::from_millis(500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(6);

/// Puts the policies of this node's pods in force.
#[derive(Clone)]
pub struct Enforcer {
    pub(super) shared: Arc<Shared>,
}

/// Why the node's policies are not known to be current.
enum Stale {
    NotListed(String),
    Behind,
}

impl Enforcer {
    /// Returns when the pod's rules are in the kernel, including those of policies that were created just before it. Call it once a sandbox
    /// exists and before any of its containers starts, and again for each running sandbox after the agent has restarted.
    ///
    /// `netns` is the sandbox's network namespace. Without it, other pods of the node can send from the pod's addresses.
    pub async fn attach(&self, pod: &Pod, addresses: &[IpAddr], netns: Option<&Path>) -> Result<()> {
        let info = Arc::new(PodInfo::from(pod));
        if info.host_network {
            return Ok(());
        }
        let has_run = containers(pod).any(|container| container.container_id.as_ref().is_some_and(|id| !id.is_empty()));
        // Then an earlier run of the agent has attached this sandbox.
        let is_running = containers(pod).any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
            && addresses.iter().all(|address| info.addresses.contains(address));
        let bridge_port = match netns {
            Some(netns) => Some(bridge_port::find(netns).await?),
            None => None,
        };
        if !is_running {
            self.wait_for_policies(&info.namespace, has_run).await?;
        }
        self.shared.update(|state| state.attach(info, addresses, bridge_port));
        self.wait_for_kernel().await?;
        // Established connections pass unchecked, so the pod must not inherit those of its address's previous pod.
        let has_policies = !self.shared.state.lock().policies().is_empty();
        if has_policies && !is_running {
            delete_connections(addresses.iter().copied().collect()).await?;
        }
        Ok(())
    }

    /// Closes the addresses of a pod whose sandbox has stopped.
    pub fn detach(&self, pod_uid: &str) {
        self.shared.update(|state| state.detach(pod_uid));
    }

    /// Waits until the state has the namespace's policies as the server has them now: their watch may lag behind the kubelet's.
    async fn wait_for_policies(&self, namespace: &str, may_use_cache: bool) -> Result<()> {
        let deadline = Instant::now() + BARRIER_TIMEOUT;
        loop {
            let retry_at = Instant::now() + RELIST_INTERVAL;
            let cause = match self.catch_up(namespace).await {
                Ok(()) => return Ok(()),
                Err(Stale::NotListed(_)) if may_use_cache => return Ok(()),
                Err(Stale::NotListed(cause)) => cause,
                Err(Stale::Behind) => "this node's watch has not delivered them yet".to_owned(),
            };
            if Instant::now() >= deadline {
                return Err(timed_out(format!("read the NetworkPolicies of namespace {namespace}"), cause));
            }
            sleep_until(retry_at).await;
        }
    }

    async fn catch_up(&self, namespace: &str) -> Result<(), Stale> {
        let api = Api::<NetworkPolicy>::namespaced(self.shared.client.clone(), namespace);
        let list = timeout(LIST_TIMEOUT, api.list_metadata(&ListParams::default()))
            .await
            .map_err(|_| Stale::NotListed("no server answered".to_owned()))?
            .map_err(|error| Stale::NotListed(error.to_string()))?;
        let list_version = version_number(list.metadata.resource_version.as_deref());
        let listed: BTreeMap<String, u64> =
            list.items.iter().map(|policy| (policy.name_any(), version_number(policy.metadata.resource_version.as_deref()))).collect();
        let mut changes = self.shared.policy_changes.subscribe();
        let is_current = || self.shared.state.lock().policies().are_as_new_as(namespace, &listed, list_version);
        let caught_up = async { while !is_current() && changes.changed().await.is_ok() {} };
        timeout(RELIST_INTERVAL, caught_up).await.map_err(|_| Stale::Behind)
    }

    async fn wait_for_kernel(&self) -> Result<()> {
        let (generation, mut progress) = (self.shared.generation(), self.shared.progress.subscribe());
        if matches!(timeout(WRITE_TIMEOUT, progress.wait_for(|progress| progress.generation >= generation)).await, Ok(Ok(_))) {
            return Ok(());
        }
        let cause = self.shared.progress.borrow().failure.clone();
        let cause = cause.unwrap_or_else(|| "this node is still listing policies and pods, or writing their rules".to_owned());
        Err(timed_out("write the pod's rules".to_owned(), cause))
    }
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists = pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten()
}

fn timed_out(operation: String, cause: String) -> Error {
    Error::Io { operation, source: io::Error::new(io::ErrorKind::TimedOut, cause) }
}

/// Deletes the conntrack entries of connections from and to these pod addresses.
pub async fn delete_connections(addresses: BTreeSet<IpAddr>) -> Result<()> {
    for family in IpFamily::ALL {
        let addresses: BTreeSet<IpAddr> = addresses.iter().copied().filter(|address| IpFamily::of(*address) == family).collect();
        if !addresses.is_empty() {
            let is_stale = move |flow: &Flow| [flow.original.source, flow.reply.source].iter().any(|end| addresses.contains(&end.ip()));
            conntrack::delete_where(family, None, is_stale).await?;
        }
    }
    Ok(())
}
