//! Dynamic resource allocation on the node: has the drivers prepare a pod's ResourceClaims before its sandbox, gives its containers their
//! devices, and has the drivers undo that before the pod's final status.

mod health;
mod plugins;
mod prepare;
mod records;
mod slices;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use tokio_util::sync::CancellationToken;
use tricorn_client::resource_claims::{self, ClaimRef};
use tricorn_proto::cri;

use self::plugins::Plugins;
pub(crate) use self::plugins::{PLUGIN_TYPE, Plugin};
use self::records::{Device, Records};
use crate::config::KubeletConfig;
use crate::context::Context;
use crate::pod::admission::CDI_RUNTIME;
use crate::pod::spec;
use crate::volumes::Locks;

const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The claims that are prepared on this node, and the drivers that prepare them.
#[derive(Debug)]
pub(crate) struct Claims {
    records: Records,
    plugins: Plugins,
    /// By the claim's namespace and name.
    locks: Locks,
}

/// The part of a claim that a container uses.
struct Usage<'a> {
    /// The name of the ResourceClaim.
    claim: &'a str,
    /// The request in it, or empty for all.
    request: &'a str,
    /// The entry of the pod's `spec.resourceClaims`. An extended resource has none.
    entry: Option<&'a str>,
}

/// Whether the scheduler has given the pod this extended resource from a claim, so that no device plugin is asked for it.
pub(super) fn provides(pod: &Pod, resource: &str) -> bool {
    let claims = pod.status.iter().flat_map(|status| &status.extended_resource_claim_status);
    claims.flat_map(|claim| &claim.request_mappings).any(|mapping| mapping.resource_name == resource)
}

/// Whether the container gets devices from a claim, or will once its claim has been generated.
pub(crate) fn has_devices(pod: &Pod, container: &Container) -> bool {
    let is_pending = |entry| resource_claims::resolve(pod, entry) == ClaimRef::Pending;
    let mut named = container.resources.iter().flat_map(|resources| resources.claims.iter().flatten());
    named.any(|used| resource_claims::entries(pod).iter().filter(|entry| entry.name == used.name).any(is_pending))
        || !usages(pod, container).is_empty()
}

fn usages<'a>(pod: &'a Pod, container: &'a Container) -> Vec<Usage<'a>> {
    let named = container.resources.iter().flat_map(|resources| resources.claims.iter().flatten()).filter_map(|used| {
        let entry = resource_claims::entries(pod).iter().find(|entry| entry.name == used.name)?;
        let claim = resource_claims::resolve(pod, entry).name()?;
        Some(Usage { claim, request: used.request.as_deref().unwrap_or_default(), entry: Some(&entry.name) })
    });
    let extended = pod.status.iter().flat_map(|status| &status.extended_resource_claim_status).flat_map(|status| {
        let own = status.request_mappings.iter().filter(|mapping| mapping.container_name == container.name);
        own.map(|mapping| Usage { claim: &status.resource_claim_name, request: &mapping.request_name, entry: None })
    });
    named.chain(extended).collect()
}

impl Claims {
    /// A manager with the records that an earlier kubelet has left.
    pub(super) fn new(config: &KubeletConfig) -> Arc<Self> {
        Arc::new(Self {
            records: Records::load(config.root_dir.join("resource-claims")),
            plugins: Plugins::default(),
            locks: Locks::default(),
        })
    }

    /// Whether a driver may have prepared something for the pod.
    pub fn is_held_by(&self, pod_uid: &str) -> bool {
        !self.records.held_by(pod_uid).is_empty()
    }

    /// The devices of one usage, or `None` if its claim is not prepared for the pod.
    fn devices(&self, pod: &Pod, usage: &Usage<'_>) -> Option<Vec<Device>> {
        let record = self.records.held_by(spec::uid(pod)).into_iter().find(|record| record.name == usage.claim)?;
        Some(record.devices?.into_iter().filter(|device| device.serves(usage.request)).collect())
    }

    /// Adds the CDI devices of the container's claims.
    pub async fn add_devices(
        self: &Arc<Self>,
        context: &Context,
        pod: &Pod,
        container: &Container,
        config: &mut cri::ContainerConfig,
    ) -> Result<(), String> {
        let usages = usages(pod, container);
        // A sandbox can be older than the records, for example after the node ran another kubelet.
        if usages.iter().any(|usage| self.devices(pod, usage).is_none()) {
            Box::pin(self.prepare(context, pod)).await?;
        }
        for usage in &usages {
            let devices = self.devices(pod, usage).ok_or_else(|| format!("ResourceClaim {} is not prepared", usage.claim))?;
            for name in devices.into_iter().flat_map(|device| device.cdi_ids) {
                if !context.runtime.cdi {
                    return Err(format!("the CDI device {name} of ResourceClaim {} needs {CDI_RUNTIME}", usage.claim));
                }
                if config.cdi_devices.iter().all(|own| own.name != name) {
                    config.cdi_devices.push(cri::CdiDevice { name });
                }
            }
        }
        Ok(())
    }

    /// The health of the devices of each claim that the container names.
    pub(super) fn health(&self, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
        let status = |usage: &Usage<'_>| {
            let slash = if usage.request.is_empty() { "" } else { "/" };
            let name = format!("claim:{}{slash}{}", usage.entry?, usage.request);
            let mut seen = HashSet::new();
            let all = self.devices(pod, usage)?.into_iter().map(|device| self.plugins.health(&device));
            let resources: Vec<ResourceHealth> = all.filter(|health| seen.insert(health.resource_id.clone())).collect();
            (!resources.is_empty()).then_some(ResourceStatus { name, resources: Some(resources) })
        };
        usages(pod, container).iter().filter_map(status).collect()
    }

    /// Unprepares the claims of the pods that have no worker.
    async fn sweep(self: &Arc<Self>, context: &Context, stop: &CancellationToken) -> Result<(), String> {
        // Listed before the workers are, because a pod has its worker first.
        let mut orphans = self.records.pods(|_| true);
        orphans.retain(|uid| !context.pods.lock().contains_key(uid));
        // A kubelet that stops drops its workers, and their pods keep running.
        if stop.is_cancelled() {
            return Ok(());
        }
        futures::future::join_all(orphans.iter().map(|uid| self.unprepare(uid))).await.into_iter().collect()
    }
}

/// Cleans up after drivers and pods that are gone.
pub(super) async fn run(context: &Context, stop: &CancellationToken) {
    let claims = &context.resources.claims;
    let sweep = async {
        context.sources.synced().await;
        let mut warned = false;
        loop {
            // The wait comes first, so that the pod manager has given a worker to each pod that it finds in the runtime.
            tokio::time::sleep(SWEEP_INTERVAL).await;
            match claims.sweep(context, stop).await {
                Ok(()) => warned = false,
                Err(_) if std::mem::replace(&mut warned, true) => {}
                Err(error) => tracing::warn!(error, "failed to unprepare the ResourceClaims of an orphaned pod; retrying"),
            }
        }
    };
    tokio::join!(sweep, slices::delete_abandoned(context, &claims.plugins));
}
