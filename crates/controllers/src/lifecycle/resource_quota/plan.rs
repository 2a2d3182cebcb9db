//! Computes the status of a ResourceQuota. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use serde_json::Value;
use tricorn_meta::{Quantity, Timestamp};
use tricorn_schema::usage::{
    ResourceList, add, extended_resource_usage, grace_period_end, is_extended_quota_name, matches_scopes, resource_for_quota_name, usage,
};

pub(super) const RESOURCE_CLAIMS: (&str, &str) = ("resource.k8s.io", "resourceclaims");
pub(super) const DEVICE_CLASSES: (&str, &str) = ("resource.k8s.io", "deviceclasses");

/// The objects of one resource in the quota's namespace.
pub(super) enum Inventory {
    /// The objects themselves, where usage depends on their content.
    Objects(Vec<Value>),
    /// Their number, where only that is limited.
    Number(usize),
    /// The cluster's DeviceClasses. They are not counted, but say which extended resources a ResourceClaim uses.
    DeviceClasses(Vec<Value>),
    /// The resource is not served, or could not be listed yet.
    Unknown,
}

/// A new status, and when to recount.
pub(super) struct Recount {
    pub(super) status: ResourceQuotaStatus,
    /// When a terminating pod stops counting, which no watch reports.
    pub(super) next: Option<Timestamp>,
    /// Whether the usage of some resource is unknown.
    pub(super) incomplete: bool,
}

/// The resources (group and plural) that the quota limits.
pub(super) fn resources(quota: &ResourceQuota) -> Vec<(&str, &str)> {
    let hard = quota.spec.iter().flat_map(|spec| spec.hard.iter().flatten());
    let mut all: Vec<_> = hard.filter_map(|(name, _)| resource_for_quota_name(name)).collect();
    all.extend(limits_extended_resources(quota).then_some(RESOURCE_CLAIMS));
    all.sort_unstable();
    all.dedup();
    all
}

pub(super) fn limits_extended_resources(quota: &ResourceQuota) -> bool {
    quota.spec.iter().flat_map(|spec| spec.hard.iter().flatten()).any(|(name, _)| is_extended_quota_name(name))
}

/// Computes the usage. An unknown resource keeps its previous amount, and one that is no longer limited is dropped.
pub(super) fn recount(quota: &ResourceQuota, inventory: &BTreeMap<(&str, &str), Inventory>, now: Timestamp) -> Recount {
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone()).unwrap_or_default();
    let known = quota.status.as_ref().and_then(|status| status.used.clone()).unwrap_or_default();
    let as_json = serde_json::to_value(quota).unwrap_or_default();
    let mut sums = ResourceList::new();
    let mut next = None;
    let objects_of = |resource: (&'static str, &'static str)| match inventory.get(&resource) {
        Some(Inventory::Objects(objects)) => objects.as_slice(),
        _ => &[],
    };
    for ((group, plural), inventory) in inventory {
        match inventory {
            Inventory::Objects(objects) => {
                for object in objects.iter().filter(|object| matches_scopes(&as_json, group, plural, object)) {
                    add(&mut sums, &usage(group, plural, object, Some(now)));
                    let ends = grace_period_end(object).filter(|at| (*group, *plural) == ("", "pods") && *at >= now);
                    next = [next, ends].into_iter().flatten().min();
                }
            }
            Inventory::DeviceClasses(classes) => {
                let (claims, pods) = (objects_of(RESOURCE_CLAIMS), objects_of(("", "pods")));
                for claim in claims.iter().filter(|claim| matches_scopes(&as_json, RESOURCE_CLAIMS.0, RESOURCE_CLAIMS.1, claim)) {
                    add(&mut sums, &extended_resource_usage(claim, classes, claims, pods));
                }
            }
            // A scoped quota matches only resources whose objects are read in full.
            Inventory::Number(number) if matches_scopes(&as_json, group, plural, &Value::Null) => {
                for name in usage(group, plural, &Value::Object(Default::default()), None).into_keys() {
                    sums.insert(name, Quantity::from_integer(i64::try_from(*number).unwrap_or(i64::MAX)));
                }
            }
            Inventory::Number(_) | Inventory::Unknown => {}
        }
    }
    let is_known = |name: &str| {
        resource_for_quota_name(name)
            .and_then(|resource| inventory.get(&resource))
            .is_some_and(|inventory| matches!(inventory, Inventory::Objects(_) | Inventory::Number(_)))
    };
    let mut used = BTreeMap::new();
    for name in hard.keys() {
        if is_known(name) {
            let sum = sums.get(name).copied().unwrap_or(Quantity::ZERO);
            used.insert(name.clone(), ApiQuantity(sum.to_string()));
        } else if let Some(before) = known.get(name) {
            used.insert(name.clone(), before.clone());
        }
    }
    let incomplete = inventory.values().any(|inventory| matches!(inventory, Inventory::Unknown));
    Recount { status: ResourceQuotaStatus { hard: Some(hard), used: Some(used) }, next, incomplete }
}

/// Whether two statuses are equal, comparing quantities by value.
pub(super) fn same(old: Option<&ResourceQuotaStatus>, new: &ResourceQuotaStatus) -> bool {
    let read = |list: Option<&BTreeMap<String, ApiQuantity>>| -> Option<BTreeMap<String, Option<Quantity>>> {
        list.map(|list| list.iter().map(|(name, amount)| (name.clone(), amount.0.parse().ok())).collect())
    };
    old.is_some_and(|old| read(old.hard.as_ref()) == read(new.hard.as_ref()) && read(old.used.as_ref()) == read(new.used.as_ref()))
}

/// Whether `new` reports less than the quota's status does, or reports a resource for the first time.
pub(super) fn lowers(quota: &ResourceQuota, new: &ResourceQuotaStatus) -> bool {
    let known = quota.status.as_ref().and_then(|status| status.used.as_ref());
    let amount = |amount: &ApiQuantity| amount.0.parse::<Quantity>().ok();
    let is_less =
        |(name, now): (&String, &ApiQuantity)| known.and_then(|known| known.get(name)).is_none_or(|before| amount(now) < amount(before));
    new.used.iter().flatten().any(is_less)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn quota(spec: Value, used: Value) -> ResourceQuota {
        serde_json::from_value(json!({"metadata": {"name": "q"}, "spec": spec, "status": {"used": used}})).unwrap()
    }

    fn pod(cpu: &str) -> Value {
        json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}})
    }

    fn used(recount: &Recount) -> Value {
        serde_json::to_value(&recount.status.used).unwrap()
    }

    fn now() -> Timestamp {
        Timestamp::parse("2026-01-01T00:00:00Z").unwrap()
    }

    #[test]
    fn exactly_the_limited_resources_are_reported() {
        let quota = quota(
            json!({"hard": {"pods": "5", "requests.cpu": "2", "configmaps": "3", "count/widgets.example.com": "1", "nonsense": "1"}}),
            json!({"count/widgets.example.com": "1", "secrets": "9"}),
        );
        assert_eq!(resources(&quota), [("", "configmaps"), ("", "pods"), ("example.com", "widgets")]);
        let inventory = [
            (("", "configmaps"), Inventory::Number(2)),
            (("", "pods"), Inventory::Objects(vec![pod("300m"), pod("1")])),
            (("example.com", "widgets"), Inventory::Unknown),
        ];
        let recount = recount(&quota, &inventory.into(), now());
        assert_eq!(used(&recount), json!({"pods": "2", "requests.cpu": "1300m", "configmaps": "2", "count/widgets.example.com": "1"}));
        assert_eq!(recount.status.hard, quota.spec.unwrap().hard);
        assert!(recount.incomplete && recount.next.is_none());
    }

    #[test]
    fn a_scope_excludes_other_objects() {
        let quota = quota(json!({"hard": {"pods": "5", "configmaps": "1"}, "scopes": ["BestEffort"]}), json!({}));
        let idle = json!({"spec": {"containers": [{"name": "c"}]}});
        let inventory = [(("", "pods"), Inventory::Objects(vec![pod("1"), idle])), (("", "configmaps"), Inventory::Number(7))];
        assert_eq!(used(&recount(&quota, &inventory.into(), now())), json!({"pods": "1", "configmaps": "0"}));
    }

    #[test]
    fn a_stuck_terminating_pod_stops_counting_after_its_grace_period() {
        let quota = quota(json!({"hard": {"pods": "5"}}), json!({}));
        let mut terminating = pod("1");
        terminating["metadata"] = json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30});
        let inventory = || [(("", "pods"), Inventory::Objects(vec![terminating.clone()]))].into();
        let first = recount(&quota, &inventory(), now());
        assert_eq!((used(&first), first.next), (json!({"pods": "1"}), Some(now().plus_seconds(30))));
        let later = recount(&quota, &inventory(), now().plus_seconds(31));
        assert_eq!((used(&later), later.next), (json!({"pods": "0"}), None));
    }

    #[test]
    fn lower_and_new_amounts_are_detected() {
        let quota = quota(json!({"hard": {"pods": "5", "cpu": "2"}}), json!({"pods": "2", "cpu": "1"}));
        let lowers = |used: Value| lowers(&quota, &serde_json::from_value(json!({"used": used})).unwrap());
        assert!(!lowers(json!({"pods": "2", "cpu": "1000m"})) && !lowers(json!({"pods": "3"})));
        assert!(lowers(json!({"pods": "2", "cpu": "999m"})) && lowers(json!({"pods": "2", "secrets": "1"})));
    }

    #[test]
    fn quantities_are_compared_by_value() {
        let status = |cpu: &str| ResourceQuotaStatus {
            hard: Some([("cpu".to_owned(), ApiQuantity(cpu.to_owned()))].into()),
            used: Some(BTreeMap::new()),
        };
        assert!(same(Some(&status("1")), &status("1000m")));
        assert!(!same(Some(&status("1")), &status("2")));
        assert!(!same(None, &status("1")));
    }
}
