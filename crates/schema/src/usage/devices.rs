//! The quota usage of ResourceClaims: the most devices that each could be given.

use std::collections::BTreeMap;

use serde_json::Value;
use tricorn_meta::Quantity;
use tricorn_meta::json::{flag, int, list, text};

use super::{ResourceList, is_extended, usage};

/// Follows the name of a device class in a quota name.
pub(super) const CLASS_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";
/// With the name of a device class, the extended resource that every class has.
pub(super) const CLASS_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Is `true` on the claim that the scheduler generates for a pod's extended resources.
pub const EXTENDED_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// The most devices of one allocation, which a request for all devices is charged.
const ALL_DEVICES: i64 = 32;

/// Whether a quota name limits an extended resource, which claims count toward besides pods.
pub fn is_extended_quota_name(name: &str) -> bool {
    name.strip_prefix("requests.").is_some_and(is_extended)
}

/// The number of devices by class. Of a request's alternatives, the largest of each class counts.
fn devices_by_class(claim: &Value) -> BTreeMap<&str, i64> {
    let mut total = BTreeMap::new();
    for request in list(claim, "spec.devices.requests") {
        let mut largest = BTreeMap::new();
        for choice in request.get("exactly").into_iter().chain(list(request, "firstAvailable")).filter(|choice| choice.is_object()) {
            let count = if text(choice, "allocationMode") == "All" { ALL_DEVICES } else { int(choice, "count").unwrap_or(1) };
            let most: &mut i64 = largest.entry(text(choice, "deviceClassName")).or_default();
            *most = count.max(*most);
        }
        for (class, count) in largest {
            let sum: &mut i64 = total.entry(class).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    total
}

pub(super) fn class_usage(claim: &Value) -> impl Iterator<Item = (String, Quantity)> {
    devices_by_class(claim).into_iter().map(|(class, count)| (format!("{class}{CLASS_SUFFIX}"), Quantity::from_integer(count)))
}

/// What a claim adds to the extended resources of its device classes, by quota name. `claims` and `pods` are those of its namespace, and
/// matter only for a claim with the [`EXTENDED_CLAIM_ANNOTATION`]: its pod has been charged already.
pub fn extended_resource_usage<'a>(
    claim: &Value,
    classes: impl IntoIterator<Item = &'a Value>,
    claims: impl IntoIterator<Item = &'a Value>,
    pods: impl IntoIterator<Item = &'a Value>,
) -> ResourceList {
    let counts = devices_by_class(claim);
    let mut amounts: BTreeMap<String, i64> =
        counts.iter().map(|(class, count)| (format!("requests.{CLASS_PREFIX}{class}"), *count)).collect();
    for class in classes {
        let resource = text(class, "spec.extendedResourceName");
        if let Some(count) = counts.get(text(class, "metadata.name")).filter(|_| !resource.is_empty()) {
            let sum = amounts.entry(format!("requests.{resource}")).or_default();
            *sum = sum.saturating_add(*count);
        }
    }
    let charged = charged_pod(claim, claims, pods).map(|pod| usage("", "pods", pod, None)).unwrap_or_default();
    let left = amounts.into_iter().map(|(name, count)| {
        let left = Quantity::from_integer(count) - charged.get(&name).copied().unwrap_or(Quantity::ZERO);
        (name, left)
    });
    left.filter(|(_, left)| *left > Quantity::ZERO).collect()
}

/// The UID of the pod for whose extended resources the claim says it is.
fn pod_uid(claim: &Value) -> Option<&str> {
    let owner = list(claim, "metadata.ownerReferences").iter().find(|owner| flag(owner, "controller"))?;
    (claim["metadata"]["annotations"][EXTENDED_CLAIM_ANNOTATION] == "true").then(|| text(owner, "uid"))
}

/// The pod whose charge covers this claim. Anyone can set the annotation, so a pod covers one claim only: the one in its status, or else
/// the oldest.
fn charged_pod<'a>(
    claim: &Value,
    claims: impl IntoIterator<Item = &'a Value>,
    pods: impl IntoIterator<Item = &'a Value>,
) -> Option<&'a Value> {
    fn age(claim: &Value) -> (&str, &str) {
        (text(claim, "metadata.creationTimestamp"), text(claim, "metadata.name"))
    }
    // A claim that is being created has no version yet, and is younger than every stored one.
    let is_new = text(claim, "metadata.resourceVersion").is_empty();
    let uid = pod_uid(claim)?;
    let pod = pods.into_iter().find(|pod| text(pod, "metadata.uid") == uid)?;
    let is_covered = match text(pod, "status.extendedResourceClaimStatus.resourceClaimName") {
        "" => !claims.into_iter().any(|other| pod_uid(other) == Some(uid) && (is_new || age(other) < age(claim))),
        name => name == text(claim, "metadata.name"),
    };
    is_covered.then_some(pod)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(usage: impl IntoIterator<Item = (String, Quantity)>) -> Vec<String> {
        usage.into_iter().map(|(name, amount)| format!("{name}={amount}")).collect()
    }

    #[test]
    fn a_claim_is_charged_the_most_that_it_could_get() {
        let of = |class: &str, count: i64| json!({"deviceClassName": class, "count": count});
        let all = json!({"deviceClassName": "b", "allocationMode": "All"});
        let requests = json!([{"exactly": of("a", 1)}, {"firstAvailable": [of("a", 2), of("a", 4), all]}]);
        let claim = json!({"spec": {"devices": {"requests": requests}}});
        assert_eq!(texts(class_usage(&claim)), [format!("a{CLASS_SUFFIX}=5"), format!("b{CLASS_SUFFIX}=32")]);
    }

    #[test]
    fn a_pod_covers_only_one_claim_for_its_extended_resources() {
        let classes = [json!({"metadata": {"name": "a"}, "spec": {"extendedResourceName": "x.io/gpu"}})];
        let pods = [json!({"metadata": {"uid": "u"}, "spec": {"containers": [{"resources": {"requests": {"x.io/gpu": "2"}}}]}})];
        let claims = ["first", "second"].map(|name| {
            let (owners, annotations) = (json!([{"uid": "u", "controller": true}]), json!({EXTENDED_CLAIM_ANNOTATION: "true"}));
            json!({
                "metadata": {"name": name, "resourceVersion": "1", "ownerReferences": owners, "annotations": annotations},
                "spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "a", "count": 2}}]}},
            })
        });
        let implicit = format!("requests.{CLASS_PREFIX}a=2");
        assert_eq!(texts(extended_resource_usage(&claims[0], &classes, &claims, &pods)), [implicit.as_str()]);
        assert_eq!(texts(extended_resource_usage(&claims[1], &classes, &claims, &pods)), [implicit.as_str(), "requests.x.io/gpu=2"]);
    }
}
