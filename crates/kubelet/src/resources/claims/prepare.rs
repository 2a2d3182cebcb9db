//! Prepares and unprepares a pod's claims. A claim is prepared for its first pod on the node, and unprepared after its last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use kube::{Api, ResourceExt};
use tricorn_client::EventKind::Warning;
use tricorn_client::resource_claims::{self, ClaimRef};
use tricorn_net::Backoff;

use super::Claims;
use super::records::{Device, Record};
use crate::context::Context;
use crate::pod::spec;

const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
const UNPREPARE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The record that the pod needs of a claim, if it may use the claim.
fn wanted_record(pod: &Pod, reference: ClaimRef<'_>, claim: &ResourceClaim) -> Result<Record, String> {
    let (name, uid) = (claim.name_any(), claim.uid().unwrap_or_default());
    if !reference.admits(claim, pod) {
        return Err(format!("ResourceClaim {name} was not created for Pod {} (Pod is not owner)", spec::display(pod)));
    }
    if !resource_claims::is_reserved_for(claim, pod) {
        return Err(format!("pod {} ({}) is not allowed to use ResourceClaim {name} ({uid})", spec::name(pod), spec::uid(pod)));
    }
    let mut allocation = BTreeMap::<_, BTreeSet<_>>::new();
    for result in resource_claims::allocated_devices(claim) {
        allocation.entry(result.driver.clone()).or_default().insert(format!("{}/{}", result.pool, result.device));
    }
    let (namespace, pods) = (spec::namespace(pod).to_owned(), [spec::uid(pod).to_owned()].into());
    Ok(Record { namespace, name, uid, allocation, pods, devices: None, is_current: false })
}

/// Adds the pod of `wanted` to the claim's record. The control plane frees the claim of a force-deleted pod at once, while that pod may
/// still run here with the old devices.
fn join(known: Option<Record>, wanted: Record) -> Result<Record, String> {
    let Some(mut known) = known else { return Ok(wanted) };
    let Record { name, uid, .. } = &known;
    if *uid != wanted.uid {
        return Err(format!("old ResourceClaim with same name {name} and different UID {uid} still exists (previous pod force-deleted?!)"));
    }
    if known.allocation != wanted.allocation {
        return Err(format!("ResourceClaim {name} is still prepared with the devices of an earlier allocation"));
    }
    known.pods.extend(wanted.pods);
    Ok(known)
}

async fn fetch(context: &Context, pod: &Pod, name: &str) -> Result<ResourceClaim, String> {
    let api = Api::<ResourceClaim>::namespaced(context.client.clone(), spec::namespace(pod));
    match tokio::time::timeout(FETCH_TIMEOUT, api.get(name)).await {
        Ok(Ok(claim)) => Ok(claim),
        Ok(Err(kube::Error::Api(status))) => Err(format!("fetch ResourceClaim {name}: {}", status.message)),
        Ok(Err(error)) => Err(format!("fetch ResourceClaim {name}: {error}")),
        Err(_) => Err(format!("fetch ResourceClaim {name}: timed out")),
    }
}

impl Claims {
    /// Has the drivers prepare all claims of the pod, whether or not a container uses them. It is cancel-safe: a call that has begun ends
    /// before the next one for its claim.
    pub async fn prepare(self: &Arc<Self>, context: &Context, pod: &Pod) -> Result<(), String> {
        // Everything is checked first, so that a pod that cannot start anyway needs no driver to end.
        let mut all = Vec::new();
        for reference in resource_claims::of_pod(pod) {
            if reference == ClaimRef::Pending {
                return Err(format!("pod {}: ResourceClaim not created yet", spec::display(pod)));
            }
            let Some(name) = reference.name() else { continue };
            let wanted = wanted_record(pod, reference, &fetch(context, pod, name).await?)?;
            for driver in wanted.allocation.keys() {
                self.plugins.wait_for(driver).await?;
            }
            all.push(wanted);
        }
        for wanted in all {
            self.locks.run(&wanted.key(), self.clone().prepare_claim(wanted)).await?;
        }
        Ok(())
    }

    async fn prepare_claim(self: Arc<Self>, wanted: Record) -> Result<(), String> {
        let mut record = join(self.records.get(&wanted.key()), wanted)?;
        self.records.save(&record).await?;
        if record.is_current {
            return Ok(());
        }
        let mut devices = Vec::new();
        for driver in record.allocation.keys() {
            let prepared = self.plugins.wait_for(driver).await?.prepare(record.claim()).await?;
            devices.extend(prepared.into_iter().map(|device| Device::new(driver, device)));
        }
        (record.devices, record.is_current) = (Some(devices), true);
        self.records.save(&record).await
    }

    /// Takes the pod from its claims, and has the drivers unprepare those that no other pod uses.
    pub(super) async fn unprepare(self: &Arc<Self>, pod_uid: &str) -> Result<(), String> {
        let mut result = Ok(());
        for key in self.records.held_by(pod_uid).iter().map(Record::key) {
            result = result.and(self.locks.run(&key, self.clone().unprepare_claim(key.clone(), pod_uid.to_owned())).await);
        }
        result
    }

    async fn unprepare_claim(self: Arc<Self>, key: String, pod_uid: String) -> Result<(), String> {
        let Some(mut record) = self.records.get(&key).filter(|record| record.pods.contains(&pod_uid)) else { return Ok(()) };
        if record.pods.len() > 1 {
            record.pods.remove(&pod_uid);
            self.records.save_or_keep(&record).await;
            return Ok(());
        }
        // A pod that comes for the claim after a failed attempt has it prepared again.
        (record.devices, record.is_current) = (None, false);
        self.records.save_or_keep(&record).await;
        for driver in record.allocation.keys() {
            self.plugins.wait_for(driver).await?.unprepare(record.claim()).await?;
        }
        self.records.remove(&record);
        Ok(())
    }

    /// Repeats [`Self::unprepare`] until it succeeds, at once when a driver comes back.
    pub async fn release(self: &Arc<Self>, context: &Context, pod: &Pod) {
        let mut drivers = self.plugins.subscribe();
        for (attempt, delay) in UNPREPARE_BACKOFF.delays().enumerate() {
            let Err(error) = self.unprepare(spec::uid(pod)).await else { return };
            if attempt == 0 {
                tracing::warn!(pod = spec::display(pod), error, "failed to unprepare a pod's ResourceClaims; retrying");
            }
            let message = format!("Failed to unprepare dynamic resources: {error}");
            context.recorder.event_about(spec::reference(pod, None), Warning, "FailedUnprepareDynamicResources", message);
            let _ = tokio::time::timeout(delay, drivers.changed()).await;
        }
    }
}
