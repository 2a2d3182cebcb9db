//! Resource lists, and the total requests and limits of a pod.

use std::collections::BTreeMap;

use serde_json::Value;
use tricorn_meta::Quantity;
use tricorn_meta::json::list;

/// Quantities by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Parses a resource list from a manifest. Invalid quantities are skipped.
pub fn parse_resource_list(list: Option<&Value>) -> ResourceList {
    let entries = list.and_then(Value::as_object).into_iter().flatten();
    entries.filter_map(|(name, amount)| Some((name.clone(), Quantity::from_json(amount)?))).collect()
}

/// Adds the quantities of `more` to `into`.
pub fn add(into: &mut ResourceList, more: &ResourceList) {
    for (name, amount) in more {
        let sum = into.get(name).map_or(*amount, |have| *have + *amount);
        into.insert(name.clone(), sum);
    }
}

fn max_into(into: &mut ResourceList, to: &ResourceList) {
    for (name, amount) in to {
        if into.get(name).is_none_or(|have| have < amount) {
            into.insert(name.clone(), *amount);
        }
    }
}

/// Rounds storage up to whole bytes, because quotas only take integers.
pub(super) fn whole_bytes(amount: Quantity) -> Quantity {
    let whole = Quantity::from_integer(amount.value());
    if whole == amount { amount } else { whole }
}

/// The sum over a pod's containers, or the peak during its init containers if that is higher. `part` is `requests` or `limits`.
pub fn containers_total(spec: &Value, part: &str) -> ResourceList {
    let of = |container: &Value| parse_resource_list(container.pointer(&format!("/resources/{part}")));
    let mut total = ResourceList::new();
    list(spec, "containers").iter().for_each(|c| add(&mut total, &of(c)));
    // Init containers run one at a time, alongside the sidecars that started before them.
    let (mut sidecars, mut peak) = (ResourceList::new(), ResourceList::new());
    for container in list(spec, "initContainers") {
        let mut now = of(container);
        if container.get("restartPolicy").and_then(Value::as_str) == Some("Always") {
            add(&mut total, &now);
            add(&mut sidecars, &now);
        } else {
            // Resources that only the sidecars use are already in the total.
            now.iter_mut().for_each(|(name, amount)| *amount = sidecars.get(name).map_or(*amount, |sidecar| *amount + *sidecar));
            max_into(&mut peak, &now);
        }
    }
    max_into(&mut total, &peak);
    total
}

/// A pod's effective resources: its pod-level resources or else its containers' total, plus overhead. `part` is `requests` or `limits`.
pub fn pod_total(pod: &Value, part: &str) -> ResourceList {
    let mut total = containers_total(&pod["spec"], part);
    for (name, amount) in parse_resource_list(pod.pointer(&format!("/spec/resources/{part}"))) {
        total.insert(name, amount);
    }
    // Overhead is always added to requests, but only to limits that are set.
    let mut overhead = parse_resource_list(pod.pointer("/spec/overhead"));
    if part == "limits" {
        overhead.retain(|name, _| total.contains_key(name));
    }
    add(&mut total, &overhead);
    total
}
