//! What a pod takes of a node: resources as integers (millicores, bytes and counts) and host ports.
//! The scheduler and the kubelet must count these in the same way.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// The CPU that scoring assumes for a container without a request, in millicores.
const DEFAULT_MILLI_CPU: i64 = 100;
/// The memory that scoring assumes for a container without a request, in bytes.
const DEFAULT_MEMORY_BYTES: i64 = 200 * 1024 * 1024;

type ResourceList = BTreeMap<String, Quantity>;

/// Amounts of each resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// CPU in millicores.
    pub milli_cpu: i64,
    /// Memory in bytes.
    pub memory: i64,
    /// Ephemeral storage in bytes.
    pub ephemeral: i64,
    /// Huge pages and extended resources, by name.
    pub others: BTreeMap<String, i64>,
}

impl Resources {
    /// From a list of quantities; "pods" is left out.
    pub fn of(list: Option<&ResourceList>) -> Self {
        let mut all = Self::default();
        for (name, quantity) in list.into_iter().flatten() {
            match name.as_str() {
                "cpu" => all.milli_cpu = scaled(quantity, 1000),
                "memory" => all.memory = scaled(quantity, 1),
                "ephemeral-storage" => all.ephemeral = scaled(quantity, 1),
                "pods" => {}
                other => {
                    all.others.insert(other.to_owned(), scaled(quantity, 1));
                }
            }
        }
        all
    }

    fn combine(&mut self, other: &Self, with: impl Fn(i64, i64) -> i64) {
        self.milli_cpu = with(self.milli_cpu, other.milli_cpu);
        self.memory = with(self.memory, other.memory);
        self.ephemeral = with(self.ephemeral, other.ephemeral);
        for (name, amount) in &other.others {
            let own = self.others.entry(name.clone()).or_insert(0);
            *own = with(*own, *amount);
        }
    }

    /// Adds each of the other's amounts.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, i64::saturating_add);
    }

    /// Subtracts one term of a sum. A sum that has saturated is computed again from the `remaining` terms.
    pub fn subtract<'a>(&mut self, term: &Self, remaining: impl Iterator<Item = &'a Self>) {
        if [self.milli_cpu, self.memory, self.ephemeral].iter().chain(self.others.values()).any(|amount| *amount == i64::MAX) {
            *self = Self::default();
            remaining.for_each(|term| self.add(term));
        } else {
            self.combine(term, i64::saturating_sub);
            self.others.retain(|_, amount| *amount != 0);
        }
    }

    /// Raises each amount to at least the other's.
    pub fn raise(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }
}

/// The quantity times `scale`, rounded up. An unparsable quantity counts as 0, since validation rejects it.
pub fn scaled(quantity: &Quantity, scale: i64) -> i64 {
    parse(&quantity.0, scale).unwrap_or(0)
}

fn parse(text: &str, scale: i64) -> Option<i64> {
    let text = text.trim();
    let end = text.find(|c: char| !(c.is_ascii_digit() || matches!(c, '.' | '+' | '-'))).unwrap_or(text.len());
    let (number, suffix) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let negative = whole.starts_with('-');
    let digits = format!("{}{fraction}", whole.trim_start_matches(['+', '-']));
    let mantissa: i128 = if digits.is_empty() { return None } else { digits.parse().ok()? };
    let mut numerator = mantissa.checked_mul(i128::from(scale))?;
    let mut denominator = 10_i128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let power = |base: i128, exponent: u32| base.checked_pow(exponent);
    match suffix {
        "" => {}
        "n" => denominator = denominator.checked_mul(1_000_000_000)?,
        "u" => denominator = denominator.checked_mul(1_000_000)?,
        "m" => denominator = denominator.checked_mul(1_000)?,
        "k" => numerator = numerator.checked_mul(1_000)?,
        "M" => numerator = numerator.checked_mul(power(10, 6)?)?,
        "G" => numerator = numerator.checked_mul(power(10, 9)?)?,
        "T" => numerator = numerator.checked_mul(power(10, 12)?)?,
        "P" => numerator = numerator.checked_mul(power(10, 15)?)?,
        "E" => numerator = numerator.checked_mul(power(10, 18)?)?,
        "Ki" => numerator = numerator.checked_mul(power(1024, 1)?)?,
        "Mi" => numerator = numerator.checked_mul(power(1024, 2)?)?,
        "Gi" => numerator = numerator.checked_mul(power(1024, 3)?)?,
        "Ti" => numerator = numerator.checked_mul(power(1024, 4)?)?,
        "Pi" => numerator = numerator.checked_mul(power(1024, 5)?)?,
        "Ei" => numerator = numerator.checked_mul(power(1024, 6)?)?,
        exponent => {
            let exponent: i32 = exponent.strip_prefix(['e', 'E'])?.parse().ok()?;
            let size = power(10, exponent.unsigned_abs())?;
            if exponent < 0 { denominator = denominator.checked_mul(size)? } else { numerator = numerator.checked_mul(size)? }
        }
    }
    let rounded = (numerator + denominator - 1).div_euclid(denominator);
    let value = i64::try_from(rounded).unwrap_or(i64::MAX);
    Some(if negative { -value } else { value })
}

fn requests(resources: Option<&ResourceRequirements>) -> Option<&ResourceList> {
    resources?.requests.as_ref()
}

/// Whether a resource is one that Kubernetes does not define, such as `example.com/gpu`.
pub fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.")
}

/// Whether an init container keeps running beside the pod's containers.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// The requests in the pod's spec, with init containers, pod-level requests and overhead.
pub fn pod_requests(pod: &Pod) -> Resources {
    total(pod, None, &Resources::default())
}

/// The requests that the pod holds on its node. During a resize, these are the larger of the spec's and the status's.
pub fn pod_requests_with_status(pod: &Pod) -> Resources {
    total(pod, pod.status.as_ref(), &Resources::default())
}

/// The requests for scoring, where a container without a request counts with a small default.
pub fn pod_non_zero_requests(pod: &Pod) -> Resources {
    total(pod, pod.status.as_ref(), &Resources { milli_cpu: DEFAULT_MILLI_CPU, memory: DEFAULT_MEMORY_BYTES, ..Resources::default() })
}

/// The largest amounts in `lists`. CPU and memory that none of them names are taken from `defaults`.
fn largest(lists: &[Option<&ResourceList>], defaults: &Resources) -> Resources {
    let mut amounts = Resources::default();
    lists.iter().for_each(|list| amounts.raise(&Resources::of(*list)));
    let is_named = |name: &str| lists.iter().flatten().any(|list| list.contains_key(name));
    if !is_named("cpu") {
        amounts.milli_cpu = defaults.milli_cpu;
    }
    if !is_named("memory") {
        amounts.memory = defaults.memory;
    }
    amounts
}

fn total(pod: &Pod, status: Option<&PodStatus>, defaults: &Resources) -> Resources {
    let mut conditions = status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_infeasible =
        conditions.any(|condition| condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible"));
    let held =
        |desired: Option<&ResourceRequirements>, actual: Option<&ResourceRequirements>, allocated: Option<&ResourceList>| match actual {
            // The node will never grant an infeasible resize, so it holds nothing for it.
            Some(_) if is_infeasible => largest(&[requests(actual), allocated], defaults),
            Some(_) => largest(&[requests(desired), requests(actual), allocated], defaults),
            None => largest(&[requests(desired)], defaults),
        };
    let Some(spec) = &pod.spec else { return Resources::default() };
    let mut sum = containers_total(pod, |container| {
        let mut statuses = status.iter().flat_map(|status| {
            let sidecars = status.init_container_statuses.iter().filter(|_| is_sidecar(container));
            status.container_statuses.iter().chain(sidecars).flatten()
        });
        let own = statuses.find(|own| own.name == container.name);
        let (actual, allocated) = own.map(|own| (own.resources.as_ref(), own.allocated_resources.as_ref())).unwrap_or_default();
        held(container.resources.as_ref(), actual, allocated)
    });
    if let Some(whole) = requests(spec.resources.as_ref()) {
        let (actual, allocated) = status.map(|status| (status.resources.as_ref(), status.allocated_resources.as_ref())).unwrap_or_default();
        let amounts = held(spec.resources.as_ref(), actual, allocated);
        if whole.contains_key("cpu") {
            sum.milli_cpu = amounts.milli_cpu;
        }
        if whole.contains_key("memory") {
            sum.memory = amounts.memory;
        }
        sum.others.extend(amounts.others.into_iter().filter(|(name, _)| whole.contains_key(name)));
    }
    sum.add(&Resources::of(spec.overhead.as_ref()));
    sum
}

/// The sum of `of_container` over containers and sidecars, or the peak during the init containers if that is higher.
pub fn containers_total(pod: &Pod, of_container: impl Fn(&Container) -> Resources) -> Resources {
    let Some(spec) = &pod.spec else { return Resources::default() };
    let mut sum = Resources::default();
    spec.containers.iter().for_each(|container| sum.add(&of_container(container)));
    // Init containers run one at a time, each alongside the sidecars that started before it.
    let mut sidecars = Resources::default();
    let mut peak = Resources::default();
    for container in spec.init_containers.iter().flatten() {
        if is_sidecar(container) {
            sidecars.add(&of_container(container));
        } else {
            let own = of_container(container);
            // Extended resources that only the sidecars request are already covered by the sum.
            let others = own.others.keys().filter_map(|name| Some((name.clone(), *sidecars.others.get(name)?))).collect();
            let mut at_once = Resources { others, ..sidecars };
            at_once.add(&own);
            peak.raise(&at_once);
        }
    }
    sum.add(&sidecars);
    sum.raise(&peak);
    sum
}

/// A host port that a pod uses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    /// The host's address, or [`Self::ANY_ADDRESS`].
    pub address: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port number.
    pub port: i32,
}

impl HostPort {
    /// The address of a port that is open on all of the host's addresses.
    pub const ANY_ADDRESS: &str = "0.0.0.0";

    /// Whether two pods on one node cannot have these two ports.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let overlaps = self.address == other.address || self.address == Self::ANY_ADDRESS || other.address == Self::ANY_ADDRESS;
        self.port == other.port && self.protocol == other.protocol && overlaps
    }
}

/// The host ports of a pod's containers and sidecars.
pub fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let sidecars = spec.init_containers.iter().flatten().filter(|container| is_sidecar(container));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    let taken = ports.filter_map(|port| {
        Some(HostPort {
            address: port.host_ip.clone().filter(|address| !address.is_empty()).unwrap_or_else(|| HostPort::ANY_ADDRESS.to_owned()),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            port: port.host_port.filter(|port| *port > 0)?,
        })
    });
    taken.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn quantities_are_scaled_and_rounded_up() {
        for (text, scale, expected) in [
            ("1", 1000, 1000),
            ("100m", 1000, 100),
            ("0.5", 1000, 500),
            ("1.5Gi", 1, 1_610_612_736),
            ("1e3", 1, 1000),
            ("12E", 1, i64::MAX),
            ("1m", 1, 1),
            ("100u", 1000, 1),
            ("nonsense", 1, 0),
            ("5k", 1, 5000),
        ] {
            assert_eq!(scaled(&Quantity(text.into()), scale), expected, "{text}");
        }
    }

    #[test]
    fn init_containers_count_by_their_peak_and_sidecars_stay() {
        let container = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = container("side", "200m");
        sidecar["restartPolicy"] = json!("Always");
        for (init, expected) in [
            (json!([container("i", "1500m")]), 1500 + 50),
            (json!([container("i", "100m")]), 1000 + 50),
            (json!([sidecar, container("i", "900m")]), 1200 + 50),
            (json!([sidecar, container("i", "1100m")]), 1300 + 50),
        ] {
            let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {
                "containers": [container("a", "600m"), container("b", "400m")],
                "initContainers": init, "overhead": {"cpu": "50m"},
            }}))
            .unwrap();
            assert_eq!(pod_requests(&pod).milli_cpu, expected, "{init}");
        }
    }

    #[test]
    fn a_resized_pod_holds_the_largest_of_desired_allocated_and_actual_unless_that_is_infeasible() {
        for (desired, allocated, actual, reason, expected) in
            [("1", "1", "2", "", 2000), ("1", "3", "2", "", 3000), ("4", "2", "2", "Deferred", 4000), ("4", "2", "2", "Infeasible", 2000)]
        {
            let pod: Pod = serde_json::from_value(json!({"metadata": {},
                "spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": desired}}}]},
                "status": {"conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}], "containerStatuses": [
                    {"name": "a", "allocatedResources": {"cpu": allocated}, "resources": {"requests": {"cpu": actual}}},
                ]},
            }))
            .unwrap();
            assert_eq!(pod_requests_with_status(&pod).milli_cpu, expected, "{desired} {allocated} {actual} {reason}");
            assert_eq!(pod_requests(&pod).milli_cpu, scaled(&Quantity(desired.into()), 1000));
        }
    }

    #[test]
    fn scoring_counts_a_pod_without_requests() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {"containers": [{"name": "a"}]}})).unwrap();
        assert_eq!(pod_requests(&pod), Resources::default());
        assert_eq!(pod_non_zero_requests(&pod).milli_cpu, DEFAULT_MILLI_CPU);
    }
}
