//! The ledger: the resources and host ports that each admitted pod holds, and the resizes that wait for more.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};
use tricorn_client::pod_resources::{HostPort, host_ports};

use super::{Amounts, fit};
use crate::pod::observed::Waiting;
use crate::pod::resources::{BURSTABLE, GUARANTEED, containers, priority, qos_class};
use crate::pod::spec;

/// What one pod holds.
#[derive(Debug)]
pub(super) struct Entry {
    /// Only the fields of the pod that the ledger reads. This is also its checkpoint.
    pub(super) pod: Pod,
    pub(super) requests: Amounts,
    pub(super) ports: Vec<HostPort>,
    /// Whether the pod is being stopped to free resources for a critical one.
    pub(super) is_preempted: bool,
}

impl Entry {
    pub(super) fn of(pod: &Pod) -> Self {
        let trim = |container: &Container| Container {
            name: container.name.clone(),
            resources: container.resources.clone(),
            ports: container.ports.clone(),
            restart_policy: container.restart_policy.clone(),
            ..Default::default()
        };
        let spec = pod.spec.as_ref().map(|spec| PodSpec {
            containers: spec.containers.iter().map(trim).collect(),
            init_containers: spec.init_containers.as_ref().map(|init| init.iter().map(trim).collect()),
            resources: spec.resources.clone(),
            overhead: spec.overhead.clone(),
            priority: spec.priority,
            ..Default::default()
        });
        let claimed = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.clone());
        let status = claimed.map(|claimed| PodStatus { extended_resource_claim_status: Some(claimed), ..Default::default() });
        Self { pod: Pod { spec, status, ..Default::default() }, requests: fit::requests(pod), ports: host_ports(pod), is_preempted: false }
    }

    /// What a pod holds that has no checkpoint, as after a reboot. While a resize is pending, its status says so and its spec does not.
    pub(super) fn recovered(pod: &Pod) -> Self {
        let mut held = Self::of(pod).pod;
        if let Some((spec, status)) = held.spec.as_mut().zip(pod.status.as_ref())
            && status.conditions.iter().flatten().any(|condition| condition.type_ == "PodResizePending")
        {
            for container in containers_mut(spec) {
                let mut statuses = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
                let reported = statuses.find(|status| status.name == container.name).and_then(|status| status.resources.clone());
                container.resources = reported.or(container.resources.take());
            }
            spec.resources = spec.resources.take().map(|wanted| status.resources.clone().unwrap_or(wanted));
        }
        Self::of(&held)
    }

    /// Whether `pod` has the requests and limits of this entry.
    pub(super) fn matches(&self, pod: &Pod) -> bool {
        self.pod.spec.as_ref().map(|spec| &spec.resources) == pod.spec.as_ref().map(|spec| &spec.resources)
            && containers(&self.pod).map(|container| &container.resources).eq(containers(pod).map(|container| &container.resources))
    }

    /// A copy of `pod` with the requests and limits of this entry.
    pub(super) fn apply_to(&self, pod: &Pod) -> Pod {
        let mut pod = pod.clone();
        if let Some((spec, held)) = pod.spec.as_mut().zip(self.pod.spec.as_ref()) {
            spec.resources.clone_from(&held.resources);
            containers_mut(spec).zip(containers(&self.pod)).for_each(|(container, held)| container.resources.clone_from(&held.resources));
        }
        pod
    }
}

fn containers_mut(spec: &mut PodSpec) -> impl Iterator<Item = &mut Container> {
    spec.init_containers.iter_mut().flatten().chain(&mut spec.containers)
}

#[derive(Debug)]
struct Resize {
    wanted: Entry,
    since: Instant,
}

/// The admitted pods by UID.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) entries: HashMap<String, Entry>,
    resizes: HashMap<String, Resize>,
}

impl Ledger {
    /// Returns whether the pod held anything.
    pub(super) fn remove(&mut self, uid: &str) -> bool {
        self.resizes.remove(uid);
        self.entries.remove(uid).is_some()
    }

    /// Notes what a pod's spec asks for. Returns whether that differs from what it holds.
    pub(super) fn request_resize(&mut self, pod: &Pod, now: Instant) -> bool {
        let uid = spec::uid(pod);
        // An orphan has no spec.
        if pod.spec.is_none() || self.entries.get(uid).is_none_or(|entry| entry.matches(pod)) {
            self.resizes.remove(uid);
            return false;
        }
        let since = self.resizes.get(uid).map_or(now, |resize| resize.since);
        self.resizes.insert(uid.to_owned(), Resize { wanted: Entry::of(pod), since });
        true
    }

    /// Allocates the resizes that fit, and returns their pods. Those that need no more go first, then by priority, class and age.
    pub(super) fn allocate_resizes(&mut self, allocatable: &Amounts) -> Vec<String> {
        let mut allocated = Vec::new();
        // Each one can let others fit, by giving up one resource as it takes another.
        loop {
            let fitting = self.resizes.iter().filter(|(uid, _)| self.pending(uid, allocatable).is_none());
            let first = fitting.min_by_key(|(uid, resize)| {
                let pod = &resize.wanted.pod;
                (!self.increases(uid, resize).is_empty(), Reverse(priority(pod)), qos_class(pod) != GUARANTEED, resize.since)
            });
            let Some(uid) = first.map(|(uid, _)| uid.clone()) else { return allocated };
            if let Some((resize, entry)) = self.resizes.remove(&uid).zip(self.entries.get_mut(&uid)) {
                *entry = Entry { is_preempted: entry.is_preempted, ..resize.wanted };
            }
            allocated.push(uid);
        }
    }

    /// Why a pod's resize cannot be allocated.
    pub(super) fn pending(&self, uid: &str, allocatable: &Amounts) -> Option<Waiting> {
        let others = self.entries.iter().filter(|(other, _)| *other != uid).map(|(_, entry)| &entry.requests);
        let shortages = fit::shortages(&self.increases(uid, self.resizes.get(uid)?), others, allocatable);
        Some(match shortages.iter().find(|shortage| shortage.requested > shortage.capacity) {
            Some(fit::Shortage { resource, requested, capacity, .. }) => Waiting {
                reason: "Infeasible".into(),
                message: format!("Node didn't have enough capacity: {resource}, requested: {requested}, capacity: {capacity}"),
            },
            None => Waiting { reason: "Deferred".into(), message: shortages.first()?.message() },
        })
    }

    /// The requests that a resize raises. The others need no check, so a pod can shrink on an overcommitted node.
    fn increases(&self, uid: &str, resize: &Resize) -> Amounts {
        let held = |resource: &str| self.entries.get(uid).map_or(0, |entry| fit::amount(&entry.requests, resource));
        let mut requests = resize.wanted.requests.clone();
        requests.retain(|resource, wanted| *wanted > held(resource));
        requests
    }

    /// The CPU requests of the Burstable pods.
    pub(super) fn burstable_milli_cpu(&self) -> i64 {
        let burstable = self.entries.values().filter(|entry| qos_class(&entry.pod) == BURSTABLE);
        burstable.map(|entry| fit::amount(&entry.requests, "cpu")).fold(0, i64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::resources::tests::pod;

    fn node() -> Amounts {
        [("cpu".into(), 4000), ("memory".into(), 100)].into()
    }

    fn sized(uid: &str, cpu: u32, memory: u32, priority: i32) -> Pod {
        pod(uid, &json!({"cpu": cpu.to_string(), "memory": memory.to_string()}), &json!({"priority": priority}))
    }

    fn ledger(pods: &[Pod]) -> Ledger {
        Ledger { entries: pods.iter().map(|pod| (spec::uid(pod).to_owned(), Entry::of(pod))).collect(), ..Default::default() }
    }

    #[test]
    fn a_resize_is_deferred_or_infeasible_until_it_is_withdrawn() {
        let mut ledger = ledger(&[sized("a", 1, 1, 0), sized("b", 2, 1, 0)]);
        for (cpu, reason) in [(3, Some("Deferred")), (5, Some("Infeasible")), (1, None)] {
            assert_eq!(ledger.request_resize(&sized("a", cpu, 1, 0), Instant::now()), reason.is_some());
            assert!(ledger.allocate_resizes(&node()).is_empty());
            assert_eq!(ledger.pending("a", &node()).map(|waiting| waiting.reason).as_deref(), reason);
        }
    }

    #[test]
    fn deferred_resizes_go_by_priority_and_then_by_age() {
        let pods = [("old", 0), ("new", 0), ("important", 1)];
        let mut ledger = ledger(&pods.map(|(uid, priority)| sized(uid, 1, 1, priority)));
        for (age, (uid, priority)) in (0..).zip(pods) {
            ledger.request_resize(&sized(uid, 2, 1, priority), Instant::now() + Duration::from_secs(age));
        }
        assert_eq!(ledger.allocate_resizes(&node()), ["important"]);
        ledger.entries.get_mut("important").unwrap().requests.insert("cpu".into(), 1000);
        assert_eq!(ledger.allocate_resizes(&node()), ["old"]);
    }

    #[test]
    fn one_resize_makes_room_for_the_next() {
        let mut ledger = ledger(&[sized("a", 1, 60, 0), sized("b", 1, 30, 1), sized("c", 2, 1, 0)]);
        ledger.request_resize(&sized("a", 2, 10, 0), Instant::now());
        ledger.request_resize(&sized("b", 1, 80, 1), Instant::now());
        assert!(ledger.allocate_resizes(&node()).is_empty());
        ledger.remove("c");
        assert_eq!(ledger.allocate_resizes(&node()), ["a", "b"]);
        assert_eq!(ledger.burstable_milli_cpu(), 3000);
    }

    #[test]
    fn a_pod_shrinks_on_an_overcommitted_node() {
        let mut ledger = ledger(&[sized("a", 3, 1, 0), sized("b", 4, 1, 0)]);
        ledger.request_resize(&sized("a", 2, 1, 0), Instant::now());
        assert_eq!(ledger.allocate_resizes(&node()), ["a"]);
    }

    #[test]
    fn a_reboot_does_not_grant_a_pending_resize() {
        let mut pod = sized("a", 100, 1, 0);
        let statuses = json!([{"name": "main", "resources": {"requests": {"cpu": "1"}}}]);
        pod.status = serde_json::from_value(json!({"conditions": [{"type": "PodResizePending"}], "containerStatuses": statuses})).unwrap();
        assert_eq!(Entry::recovered(&pod).requests["cpu"], 1000);
    }
}
