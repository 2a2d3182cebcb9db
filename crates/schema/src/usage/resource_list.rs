//! Resource lists, and the total requests and limits of a pod.

use std::collections::BTreeMap;

use serde_json::Value;
use tricorn_meta::Quantity;
use tricorn_meta::json::{int, list};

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
    sum_containers(spec, |container| amounts(container, part))
}

/// The requests or limits of a container, or those in its status.
fn amounts(container: &Value, part: &str) -> ResourceList {
    parse_resource_list(container["resources"].get(part))
}

fn is_sidecar(container: &Value) -> bool {
    container["restartPolicy"] == "Always"
}

fn sum_containers(spec: &Value, of: impl Fn(&Value) -> ResourceList) -> ResourceList {
    let mut total = ResourceList::new();
    list(spec, "containers").iter().for_each(|c| add(&mut total, &of(c)));
    // Init containers run one at a time, alongside the sidecars that started before them.
    let (mut sidecars, mut peak) = (ResourceList::new(), ResourceList::new());
    for container in list(spec, "initContainers") {
        let mut now = of(container);
        if is_sidecar(container) {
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
    with_pod_level(containers_total(&pod["spec"], part), pod, part)
}

/// Like [`pod_total`], but a container that is being resized counts with the largest of its desired, allocated and actual amounts.
pub(super) fn pod_total_with_status(pod: &Value, part: &str) -> ResourceList {
    // A verdict on an earlier spec must not let a later resize go uncharged.
    let is_current =
        |condition: &Value| int(condition, "observedGeneration").is_none_or(|seen| Some(seen) >= int(pod, "metadata.generation"));
    let is_infeasible = list(pod, "status.conditions")
        .iter()
        .any(|condition| condition["type"] == "PodResizePending" && condition["reason"] == "Infeasible" && is_current(condition));
    let held = |container: &Value| {
        let sidecars = if is_sidecar(container) { list(pod, "status.initContainerStatuses") } else { &[] };
        let status = list(pod, "status.containerStatuses").iter().chain(sidecars).find(|status| status["name"] == container["name"]);
        let Some(status) = status.filter(|status| status["resources"].is_object()) else { return amounts(container, part) };
        let mut held = if is_infeasible { ResourceList::new() } else { amounts(container, part) };
        max_into(&mut held, &amounts(status, part));
        if part == "requests" {
            max_into(&mut held, &parse_resource_list(status.get("allocatedResources")));
        }
        held
    };
    with_pod_level(sum_containers(&pod["spec"], held), pod, part)
}

fn with_pod_level(mut total: ResourceList, pod: &Value, part: &str) -> ResourceList {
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
