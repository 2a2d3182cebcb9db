//! The annotation that says when the change happened that led to a write of Endpoints or an EndpointSlice. Proxies measure their latency
//! from it.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use tricorn_client::Key;

use crate::framework::pods;

pub(super) const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// For each Service, when the readiness of each of its pods last changed, as of its last reconcile.
#[derive(Default)]
pub(super) struct TriggerTimes(Mutex<HashMap<Key, HashMap<String, Timestamp>>>);

impl TriggerTimes {
    /// The earliest change of readiness since the last call, or the creation of a Service that is new. Other changes have no known time.
    pub(super) fn observe<'a>(&self, service: &Service, selected: impl Iterator<Item = &'a Pod>) -> Option<Timestamp> {
        let changed_at = |pod: &Pod| Some((pods::name(pod).to_owned(), pods::condition(pod, "Ready")?.last_transition_time.as_ref()?.0));
        let current: HashMap<String, Timestamp> = selected.filter_map(changed_at).collect();
        let (key, mut all) = (Key::of(service), self.0.lock());
        let trigger = match all.get(&key) {
            Some(known) => current.iter().filter(|(name, time)| known.get(*name) < Some(*time)).map(|(_, time)| *time).min(),
            None => service.metadata.creation_timestamp.as_ref().map(|time| time.0),
        };
        all.insert(key, current);
        trigger
    }

    /// Drops what is known of a Service.
    pub(super) fn forget(&self, service: &Key) {
        self.0.lock().remove(service);
    }
}

/// Sets the annotation on an object that is about to be written. Without a time it is removed, so that no change is measured twice.
pub(super) fn annotate(meta: &mut ObjectMeta, trigger: Option<Timestamp>) {
    let mut annotations = meta.annotations.take().unwrap_or_default();
    annotations.remove(TRIGGER_TIME);
    annotations.extend(trigger.map(|time| (TRIGGER_TIME.to_owned(), time.to_string())));
    meta.annotations = (!annotations.is_empty()).then_some(annotations);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn the_trigger_is_the_earliest_change_that_is_new() {
        let at = |second: u8| format!("2026-01-01T00:00:{second:02}Z");
        let service: Service = from_value(json!({"metadata": {"name": "web", "creationTimestamp": at(1)}})).unwrap();
        let times = TriggerTimes::default();
        let observe = |seconds: &[u8]| {
            let pod = |(number, second): (usize, &u8)| -> Pod {
                let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": at(*second)});
                from_value(json!({"metadata": {"name": number.to_string()}, "status": {"conditions": [ready]}})).unwrap()
            };
            let selected: Vec<Pod> = seconds.iter().enumerate().map(pod).collect();
            times.observe(&service, selected.iter()).map(|time| time.to_string())
        };
        assert_eq!([observe(&[2]), observe(&[2, 9, 7]), observe(&[2, 9, 7]), observe(&[8])], [Some(at(1)), Some(at(7)), None, Some(at(8))]);
    }
}
