//! Decides which pods of a StatefulSet to create or delete next, and computes the status. Pure.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::claims;
use crate::apps::deployment::resolve_int_or_percent;
use crate::apps::history::REVISION_HASH_LABEL;
use crate::framework::owners::controller_reference;
use crate::framework::pods;
use crate::framework::templates;

/// Label: the pod's own name.
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// Label: the pod's ordinal.
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// Maximum number of pods that one sync creates.
const MAX_PODS_PER_SYNC: usize = 500;

/// The pods to create and delete in one sync.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Ordinals to create, each with whether it gets the update revision.
    pub(super) create: Vec<(i32, bool)>,
    pub(super) delete: Vec<Arc<Pod>>,
}

/// The names of the current revision and the update revision.
#[derive(Clone, Debug)]
pub(super) struct Revisions {
    pub(super) current: String,
    pub(super) update: String,
}

/// Splits a name such as `db-2` into its prefix and ordinal.
pub(super) fn split_ordinal(name: &str) -> Option<(&str, i32)> {
    let (prefix, digits) = name.rsplit_once('-')?;
    digits.parse().ok().filter(|ordinal: &i32| ordinal.to_string() == digits).map(|ordinal| (prefix, ordinal))
}

/// The ordinal of a pod, if its name is one of the set's.
pub(super) fn ordinal(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    split_ordinal(pods::name(pod)).filter(|(prefix, _)| Some(*prefix) == set.metadata.name.as_deref()).map(|(_, ordinal)| ordinal)
}

/// The ordinals that should have a pod.
pub(super) fn ordinals(set: &StatefulSet) -> Range<i32> {
    let first = set.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    first..first.saturating_add(set.spec.replicas.unwrap_or(1))
}

fn revision(pod: &Pod) -> Option<&str> {
    pod.metadata.labels.as_ref()?.get(REVISION_HASH_LABEL).map(String::as_str)
}

/// The settings of a StatefulSet's spec that planning needs, with defaults applied.
struct Settings {
    first: i32,
    end: i32,
    parallel: bool,
    on_delete: bool,
    /// Ordinals below this one keep the current revision.
    partition: i32,
    /// How many pods a rolling update may leave unavailable; at least one.
    max_unavailable: usize,
    min_ready_seconds: i32,
}

impl Settings {
    fn of(set: &StatefulSet) -> Self {
        let spec = set.spec.clone();
        let Range { start: first, end } = ordinals(set);
        let strategy = spec.update_strategy.unwrap_or_default();
        let rolling = strategy.rolling_update.unwrap_or_default();
        let max_unavailable = resolve_int_or_percent(rolling.max_unavailable.as_ref(), end - first, false, &IntOrString::Int(1));
        Self {
            first,
            end,
            parallel: spec.pod_management_policy.as_deref() == Some("Parallel"),
            on_delete: strategy.type_.as_deref() == Some("OnDelete"),
            partition: first.saturating_add(rolling.partition.unwrap_or(0)),
            max_unavailable: usize::try_from(max_unavailable).unwrap_or(0).max(1),
            min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
        }
    }

    fn is_in_range(&self, ordinal: i32) -> bool {
        (self.first..self.end).contains(&ordinal)
    }
}

/// Plans one sync. With `OrderedReady` it creates or scales down at most one pod, and none while a pod with a lower ordinal is unavailable.
pub(super) fn plan(set: &StatefulSet, owned: &[Arc<Pod>], revisions: &Revisions, now: Timestamp) -> Plan {
    let settings = Settings::of(set);
    let by_ordinal: BTreeMap<i32, &Arc<Pod>> = owned.iter().filter_map(|pod| Some((ordinal(set, pod)?, pod))).collect();
    let healthy =
        |pod: &Pod| !pods::is_deleting(pod) && pods::phase(pod) == "Running" && pods::is_available(pod, settings.min_ready_seconds, now);
    let mut plan = Plan::default();
    for index in settings.first..settings.end {
        match by_ordinal.get(&index) {
            None => plan.create.push((index, settings.on_delete || index >= settings.partition)),
            Some(pod) if pods::is_terminal(pod) && !pods::is_deleting(pod) => plan.delete.push((*pod).clone()),
            Some(pod) if healthy(pod) => continue,
            Some(_) if settings.parallel => continue,
            Some(_) => return plan,
        }
        if !settings.parallel || plan.create.len() == MAX_PODS_PER_SYNC {
            return plan;
        }
    }
    let mut condemned = by_ordinal.iter().filter(|(index, _)| !settings.is_in_range(**index)).map(|(_, pod)| *pod);
    if settings.parallel {
        plan.delete.extend(condemned.rev().filter(|pod| !pods::is_deleting(pod)).cloned());
    } else if let Some(highest) = condemned.next_back() {
        // An unhealthy pod is deleted only if all lower ordinals are healthy, because the application may need it to recover.
        if !pods::is_deleting(highest) && (healthy(highest) || condemned.all(|pod| healthy(pod))) {
            plan.delete.push(highest.clone());
        }
        return plan;
    }
    if settings.on_delete || !plan.create.is_empty() || !plan.delete.is_empty() {
        return plan;
    }
    // With `OrderedReady`, all pods are healthy here. With `Parallel`, replacing an outdated pod that is unavailable anyway costs nothing.
    let members = || by_ordinal.iter().rev().filter(|(index, _)| settings.is_in_range(**index));
    let budget = settings.max_unavailable.saturating_sub(members().filter(|(_, pod)| !healthy(pod)).count());
    let outdated = members().filter(|(index, pod)| **index >= settings.partition && revision(pod) != Some(&revisions.update));
    let (available, unavailable): (Vec<_>, Vec<_>) =
        outdated.map(|(_, pod)| Arc::clone(pod)).filter(|pod| !pods::is_deleting(pod)).partition(|pod| healthy(pod));
    plan.delete.extend(unavailable.into_iter().chain(available.into_iter().take(budget)));
    plan
}

/// Computes the status. The update revision becomes the current one once all pods are updated and ready.
pub(super) fn status(set: &StatefulSet, owned: &[Arc<Pod>], revisions: &Revisions, now: Timestamp) -> StatefulSetStatus {
    let settings = Settings::of(set);
    let old = set.status.clone().unwrap_or_default();
    let ours: Vec<&Arc<Pod>> = owned.iter().filter(|pod| ordinal(set, pod).is_some()).collect();
    let count = |filter: &dyn Fn(&Pod) -> bool| i32::try_from(ours.iter().filter(|pod| filter(pod)).count()).unwrap_or(i32::MAX);
    let running = |pod: &Pod| pods::phase(pod) == "Running" && pods::is_ready(pod);
    let (replicas, ready) = (count(&|_| true), count(&running));
    let available = count(&|pod| running(pod) && pods::is_available(pod, settings.min_ready_seconds, now));
    let of = |name: &str| count(&|pod| !pods::is_deleting(pod) && revision(pod) == Some(name));
    let (mut current, updated) = (of(&revisions.current), of(&revisions.update));
    let mut current_revision = revisions.current.clone();
    let desired = settings.end - settings.first;
    if updated == desired && replicas == desired && ready == desired {
        current_revision.clone_from(&revisions.update);
        current = updated;
    }
    let nonzero = |count: i32| Some(count).filter(|count| *count != 0);
    StatefulSetStatus {
        replicas,
        ready_replicas: nonzero(ready),
        available_replicas: Some(available),
        current_replicas: nonzero(current),
        updated_replicas: nonzero(updated),
        current_revision: Some(current_revision),
        update_revision: Some(revisions.update.clone()),
        observed_generation: set.metadata.generation,
        collision_count: old.collision_count,
        conditions: old.conditions,
    }
}

/// The labels that identify one pod of the StatefulSet, for Services and for the pod itself.
pub(super) fn identity_labels(set: &StatefulSet, ordinal: i32) -> BTreeMap<String, String> {
    [(POD_NAME.to_owned(), format!("{}-{ordinal}", set.name_any())), (POD_INDEX.to_owned(), ordinal.to_string())].into()
}

/// Pod `ordinal`, with its stable name, host name and claims.
pub(super) fn new_pod(set: &StatefulSet, template: &PodTemplateSpec, revision: &str, ordinal: i32) -> Pod {
    let mut pod = templates::pod_from(template, &set.namespace().unwrap_or_default(), controller_reference(set));
    pod.metadata.generate_name = None;
    pod.metadata.name = Some(format!("{}-{ordinal}", set.name_any()));
    pod.labels_mut().extend(identity_labels(set, ordinal));
    pod.labels_mut().insert(REVISION_HASH_LABEL.to_owned(), revision.to_owned());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname.clone_from(&pod.metadata.name);
    spec.subdomain = set.spec.service_name.clone().filter(|name| !name.is_empty());
    let claim_volume = |template| {
        let source = PersistentVolumeClaimVolumeSource { claim_name: claims::name(set, template, ordinal), read_only: None };
        Volume { name: template.name_any(), persistent_volume_claim: Some(source), ..Volume::default() }
    };
    let mut volumes: Vec<Volume> = claims::templates(set).iter().map(claim_volume).collect();
    let is_replaced = |volume: &Volume| claims::templates(set).iter().any(|template| template.name_any() == volume.name);
    volumes.extend(spec.volumes.take().into_iter().flatten().filter(|volume| !is_replaced(volume)));
    spec.volumes = Some(volumes).filter(|volumes| !volumes.is_empty());
    pod
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use crate::framework::pods::build::{deleting, labelled, pod, ready};
    use serde_json::{Value, json};

    fn set(spec: Value) -> StatefulSet {
        let mut spec = spec;
        spec["template"] = json!({"spec": {"containers": []}});
        spec["selector"] = json!({});
        serde_json::from_value(json!({"metadata": {"name": "db", "namespace": "default"}, "spec": spec})).unwrap()
    }

    fn ready_pod(name: &str, revision: &str) -> Arc<Pod> {
        Arc::new(labelled(ready(pod(name, "Running"), 1), REVISION_HASH_LABEL, revision))
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn describe(set: &StatefulSet, owned: &[Arc<Pod>], update: &str) -> Vec<String> {
        let plan = plan(set, owned, &Revisions { current: "r1".into(), update: update.into() }, at(9));
        let created = plan.create.iter().map(|(at, new)| format!("+{at}{}", if *new { "" } else { " old" }));
        created.chain(plan.delete.iter().map(|pod| format!("-{}", pods::name(pod)))).collect()
    }

    #[test]
    fn ordered_pods_are_created_one_at_a_time() {
        let set = set(json!({"replicas": 3}));
        let starting = Arc::new(pod("db-1", "Pending"));
        let terminating = Arc::new(deleting(ready(pod("db-1", "Running"), 1)));
        let failed = Arc::new(pod("db-0", "Failed"));
        assert_eq!(describe(&set, &[], "r1"), ["+0"]);
        assert_eq!(describe(&set, &[ready_pod("db-0", "r1")], "r1"), ["+1"]);
        assert!(describe(&set, &[ready_pod("db-0", "r1"), starting], "r1").is_empty());
        assert!(describe(&set, &[ready_pod("db-0", "r1"), terminating], "r1").is_empty());
        assert_eq!(describe(&set, &[failed, ready_pod("db-1", "r1")], "r1"), ["-db-0"]);
    }

    #[test]
    fn parallel_pods_are_created_at_once() {
        let set = set(json!({"replicas": 3, "podManagementPolicy": "Parallel", "ordinals": {"start": 5}}));
        assert_eq!(describe(&set, &[], "r1"), ["+5", "+6", "+7"]);
    }

    #[test]
    fn one_sync_creates_a_limited_number_of_pods() {
        let set = set(json!({"replicas": i32::MAX, "podManagementPolicy": "Parallel", "ordinals": {"start": 5}}));
        assert_eq!(describe(&set, &[], "r1").len(), MAX_PODS_PER_SYNC);
    }

    #[test]
    fn scaling_down_deletes_the_highest_ordinal_first() {
        let set = set(json!({"replicas": 1}));
        let all = [ready_pod("db-0", "r1"), ready_pod("db-1", "r1"), ready_pod("db-2", "r1")];
        assert_eq!(describe(&set, &all, "r1"), ["-db-2"]);
    }

    #[test]
    fn ordered_pods_are_not_scaled_down_while_others_are_unhealthy() {
        let (none, one) = (set(json!({"replicas": 0})), set(json!({"replicas": 1})));
        let unready = |name| Arc::new(pod(name, "Running"));
        let all_unready = ["db-0", "db-1", "db-2"].map(unready);
        assert!(describe(&none, &all_unready, "r1").is_empty());
        assert!(describe(&one, &[unready("db-0"), ready_pod("db-1", "r1")], "r1").is_empty());
        assert_eq!(describe(&none, &[ready_pod("db-0", "r1"), unready("db-1")], "r1"), ["-db-1"], "the only unhealthy pod may go");
        let parallel = set(json!({"replicas": 0, "podManagementPolicy": "Parallel"}));
        assert_eq!(describe(&parallel, &all_unready, "r1"), ["-db-2", "-db-1", "-db-0"]);
    }

    #[test]
    fn a_rolling_update_stops_at_its_partition() {
        let all = [ready_pod("db-0", "r1"), ready_pod("db-1", "r1"), ready_pod("db-2", "r1")];
        let rolling =
            |partition: i32| json!({"replicas": 3, "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": partition}}});
        assert_eq!(describe(&set(rolling(0)), &all, "r2"), ["-db-2"]);
        let mut next = all.to_vec();
        next[2] = ready_pod("db-2", "r2");
        assert_eq!(describe(&set(rolling(0)), &next, "r2"), ["-db-1"]);
        assert!(describe(&set(rolling(2)), &next, "r2").is_empty());
        next[2] = Arc::new(labelled(pod("db-2", "Pending"), REVISION_HASH_LABEL, "r2"));
        assert!(describe(&set(rolling(0)), &next, "r2").is_empty(), "it waits for the pod that was just replaced");
        assert_eq!(describe(&set(rolling(2)), &[], "r2"), ["+0 old"]);
        assert!(describe(&set(json!({"replicas": 3, "updateStrategy": {"type": "OnDelete"}})), &all, "r2").is_empty());
    }

    #[test]
    fn a_rolling_update_keeps_within_max_unavailable() {
        // From ordinal 0: `o` is old and `n` is new. A capital letter is not ready, and `x` is old and terminating.
        let pods = |states: &str| {
            let one = |(index, state): (usize, char)| {
                let (pod, revision) = (pod(&format!("db-{index}"), "Running"), if state.eq_ignore_ascii_case(&'n') { "r2" } else { "r1" });
                let pod = if state.is_lowercase() { ready(pod, 1) } else { pod };
                Arc::new(labelled(if state == 'x' { deleting(pod) } else { pod }, REVISION_HASH_LABEL, revision))
            };
            Vec::from_iter(states.chars().enumerate().map(one))
        };
        for (policy, most, partition, states, expected) in [
            ("OrderedReady", json!(2), 0, "ooooo", "-db-4 -db-3"),
            ("OrderedReady", json!(2), 0, "ooonN", ""),
            ("OrderedReady", json!("79%"), 0, "ooooo", "-db-4 -db-3 -db-2"),
            ("OrderedReady", json!("10%"), 0, "ooooo", "-db-4"),
            ("OrderedReady", json!(3), 3, "ooooo", "-db-4 -db-3"),
            ("Parallel", json!(2), 0, "ooonN", "-db-2"),
            ("Parallel", json!(2), 0, "oooxN", ""),
            ("Parallel", json!(2), 0, "Ooooo", "-db-0 -db-4"),
            ("Parallel", json!(1), 0, "OOooo", "-db-1 -db-0"),
            ("Parallel", json!(1), 1, "Ooooo", ""),
        ] {
            let strategy = json!({"rollingUpdate": {"maxUnavailable": most, "partition": partition}});
            let set = set(json!({"replicas": 5, "podManagementPolicy": policy, "updateStrategy": strategy}));
            assert_eq!(describe(&set, &pods(states), "r2").join(" "), expected, "{policy} {most} {states}");
        }
    }

    #[test]
    fn the_update_revision_becomes_current_when_the_rollout_completes() {
        let set = set(json!({"replicas": 2}));
        let revisions = Revisions { current: "r1".into(), update: "r2".into() };
        let half = status(&set, &[ready_pod("db-0", "r1"), ready_pod("db-1", "r2")], &revisions, at(9));
        assert_eq!((half.current_revision.as_deref(), half.current_replicas, half.updated_replicas), (Some("r1"), Some(1), Some(1)));
        let all = status(&set, &[ready_pod("db-0", "r2"), ready_pod("db-1", "r2")], &revisions, at(9));
        assert_eq!((all.current_revision.as_deref(), all.current_replicas), (Some("r2"), Some(2)));
    }

    #[test]
    fn a_pod_keeps_its_name_and_its_claims() {
        let set = set(json!({"replicas": 1, "serviceName": "db", "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}]}));
        let pod = new_pod(&set, &set.spec.template, "r1", 4);
        assert_eq!(pod.metadata.name.as_deref(), Some("db-4"));
        let spec = pod.spec.unwrap();
        assert_eq!((spec.hostname.as_deref(), spec.subdomain.as_deref()), (Some("db-4"), Some("db")));
        assert_eq!(spec.volumes.unwrap()[0].persistent_volume_claim.as_ref().unwrap().claim_name, "data-db-4");
    }
}
