//! When a device's taint evicts its pods, and what a rule's status says. Pure.

use std::sync::Arc;

use k8s_openapi::api::resource::v1::{Device, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tricorn_client::device_taints::{rule_selects, tolerates};

pub(super) const NO_EXECUTE: &str = "NoExecute";
const CONDITION: &str = "EvictionInProgress";

fn evicting_taints(device: &Device) -> impl Iterator<Item = &DeviceTaint> {
    device.taints.iter().flatten().filter(|taint| taint.effect == NO_EXECUTE)
}

pub(super) fn has_evicting_taint(slice: &ResourceSlice) -> bool {
    slice.spec.devices.iter().flatten().any(|device| evicting_taints(device).next().is_some())
}

/// The devices of a pool's newest generation, each with its slice.
fn current_devices(pool: &[Arc<ResourceSlice>]) -> impl Iterator<Item = (&ResourceSlice, &Device)> {
    let newest = pool.iter().map(|slice| slice.spec.pool.generation).max();
    let current = pool.iter().filter(move |slice| Some(slice.spec.pool.generation) == newest);
    current.flat_map(|slice| slice.spec.devices.iter().flatten().map(move |device| (&**slice, device)))
}

/// When the taint, with the effect NoExecute, evicts the users of an allocated device. `None` if never.
pub(super) fn deadline(taint: &DeviceTaint, device: &DeviceRequestAllocationResult) -> Option<Timestamp> {
    let taint = DeviceTaint { effect: NO_EXECUTE.to_owned(), ..taint.clone() };
    let matching = device.tolerations.iter().flatten().filter(|toleration| tolerates(toleration, &taint));
    let limits: Vec<i64> = matching.map(|toleration| toleration.toleration_seconds).collect::<Option<_>>()?;
    // Without a toleration the time does not matter, even if it is in the future by a driver's clock.
    let Some((seconds, added)) = limits.into_iter().min().zip(taint.time_added) else { return Some(Timestamp::UNIX_EPOCH) };
    added.0.checked_add(SignedDuration::from_secs(seconds.max(0))).ok()
}

/// The earliest [`deadline`] of the taints that the driver has published for the device in the slices of its pool.
pub(super) fn deadline_by_slices(pool: &[Arc<ResourceSlice>], device: &DeviceRequestAllocationResult) -> Option<Timestamp> {
    let published = current_devices(pool).filter(|(_, published)| published.name == device.device);
    published.flat_map(|(_, published)| evicting_taints(published)).filter_map(|taint| deadline(taint, device)).min()
}

/// How many devices of a pool the rule selects.
pub(super) fn count_selected(pool: &[Arc<ResourceSlice>], rule: &DeviceTaintRule) -> usize {
    current_devices(pool).filter(|(slice, device)| rule_selects(rule, &slice.spec.driver, &slice.spec.pool.name, &device.name)).count()
}

/// The numbers in a rule's status.
pub(super) struct Progress {
    pub(super) published_devices: usize,
    pub(super) allocated_devices: usize,
    pub(super) pending_pods: usize,
    pub(super) pending_namespaces: usize,
    pub(super) evicted_pods: usize,
}

fn counted(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

/// The rule's condition, in upstream's words. `None` if its status needs no change.
pub(super) fn new_condition(rule: &DeviceTaintRule, progress: &Progress, now: Timestamp) -> Option<Condition> {
    let old = rule.status.iter().flat_map(|status| status.conditions.iter().flatten()).find(|condition| condition.type_ == CONDITION);
    let current = old.filter(|old| old.observed_generation == rule.metadata.generation);
    let namespaces = counted(progress.pending_namespaces, "namespace", "different namespaces");
    let (reason, mut message) = match rule.spec.taint.effect.as_str() {
        NO_EXECUTE if progress.pending_pods > 0 => {
            let pods = counted(progress.pending_pods, "pod needs", "pods need");
            ("PodsPendingEviction", format!("{pods} to be evicted in {namespaces}."))
        }
        NO_EXECUTE if progress.evicted_pods > 0 => ("Completed", String::new()),
        // A new leader has not counted the evictions of the last one.
        NO_EXECUTE if current.is_some_and(|current| current.reason == "Completed") => return None,
        NO_EXECUTE => ("NotStarted", String::new()),
        "None" if current.is_some() => return None,
        "None" => {
            let published = counted(progress.published_devices, "published device", "published devices");
            let allocated = counted(progress.allocated_devices, "allocated device", "allocated devices");
            let pods = counted(progress.pending_pods, "pod", "pods");
            let message = format!(
                "{published} selected. {allocated} selected. {pods} would be evicted in {namespaces} if the effect was NoExecute. \
                 This information will not be updated again. Recreate the DeviceTaintRule to trigger an update."
            );
            ("NoEffect", message)
        }
        _ => ("OtherEffect", "Eviction only happens for the NoExecute effect.".to_owned()),
    };
    if progress.evicted_pods > 0 {
        let pods = counted(progress.evicted_pods, "pod", "pods");
        message = format!("{message} {pods} evicted since starting the controller.").trim_start().to_owned();
    }
    current.is_none_or(|current| current.reason != reason || current.message != message).then(|| Condition {
        type_: CONDITION.to_owned(),
        status: if reason == "PodsPendingEviction" { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message,
        observed_generation: rule.metadata.generation,
        last_transition_time: Time(now),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_toleration_without_a_limit_wins_and_otherwise_the_shortest() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let taint = DeviceTaint { key: "k".into(), effect: NO_EXECUTE.into(), time_added: Some(Time(at(100))), value: None };
        let lasting = |seconds: Option<i64>| json!({"operator": "Exists", "tolerationSeconds": seconds});
        for (tolerations, expected) in [
            (json!([]), Some(0)),
            (json!([{"operator": "Exists", "effect": "NoSchedule"}]), Some(0)),
            (json!([lasting(Some(30)), lasting(Some(20))]), Some(120)),
            (json!([lasting(Some(30)), lasting(None)]), None),
            (json!([lasting(Some(i64::MAX))]), None),
        ] {
            let device = from_value(json!({"tolerations": tolerations})).unwrap();
            assert_eq!(deadline(&taint, &device), expected.map(at), "{tolerations}");
        }
    }
}
