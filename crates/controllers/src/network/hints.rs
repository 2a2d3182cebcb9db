//! Topology hints, which tell each node's proxy which endpoints to prefer. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, ForNode, ForZone};
use kube::ResourceExt;
use tricorn_meta::Quantity;

const ZONE: &str = "topology.kubernetes.io/zone";
/// The annotation that asks for hints in proportion to each zone's CPU, after its deprecated alias.
const TOPOLOGY_MODE: [&str; 2] = ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
/// Nodes with these labels are assumed to send no traffic.
const CONTROL_PLANE: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// The most traffic that an endpoint may be expected to get, relative to an even share.
const MAX_LOAD_PERCENT: u128 = 120;

/// The zone of a node.
pub(super) fn zone(node: &Node) -> Option<&String> {
    node.labels().get(ZONE)
}

/// Whether a Service has the topology mode `Auto`, which takes precedence over `trafficDistribution`.
pub(super) fn is_automatic(service: &Service) -> bool {
    TOPOLOGY_MODE.iter().find_map(|key| service.annotations().get(*key)).is_some_and(|mode| mode == "Auto" || mode == "auto")
}

/// The hints that the Service's `trafficDistribution` gives an endpoint.
pub(super) fn for_distribution(service: &Service, endpoint: &Endpoint) -> Option<EndpointHints> {
    let node = match service.spec.as_ref()?.traffic_distribution.as_deref()? {
        "PreferClose" | "PreferSameZone" => None,
        "PreferSameNode" => endpoint.node_name.clone(),
        _ => return None,
    };
    let for_zones = endpoint.zone.clone().filter(|name| !name.is_empty()).map(|name| vec![ForZone { name }]);
    let for_nodes = node.map(|name| vec![ForNode { name }]);
    (for_zones.is_some() || for_nodes.is_some()).then_some(EndpointHints { for_zones, for_nodes })
}

/// What one node adds to [`Zones`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Capacity {
    /// It is not ready, or belongs to the control plane.
    Ignored,
    /// It has no zone or no allocatable CPU.
    Unknown,
    Known {
        zone: String,
        millicpu: u128,
    },
}

impl Capacity {
    pub(super) fn of(node: &Node) -> Self {
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let is_ready = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
        if !is_ready || CONTROL_PLANE.iter().any(|label| node.labels().contains_key(*label)) {
            return Self::Ignored;
        }
        let cpu = node.status.as_ref().and_then(|status| status.allocatable.as_ref()?.get("cpu")?.0.parse::<Quantity>().ok());
        match (zone(node), cpu.and_then(|cpu| u128::try_from(cpu.milli_value()).ok())) {
            (Some(zone), Some(millicpu @ 1..)) if !zone.is_empty() => Self::Known { zone: zone.clone(), millicpu },
            _ => Self::Unknown,
        }
    }
}

/// The allocatable CPU of each zone, which stands for its share of the traffic.
#[derive(Debug, Default)]
pub(super) struct Zones {
    millicpu: BTreeMap<String, u128>,
    unknown_nodes: usize,
}

/// One zone while endpoints are assigned.
#[derive(Default)]
struct Assignment {
    /// Positions of its endpoints.
    endpoints: Vec<usize>,
    millicpu: u128,
    /// With fewer endpoints, they would be overloaded.
    minimum: usize,
}

impl Zones {
    /// Replaces what a node added before with what it adds now.
    pub(super) fn replace(&mut self, old: Capacity, new: Capacity) {
        match old {
            Capacity::Ignored => {}
            Capacity::Unknown => self.unknown_nodes = self.unknown_nodes.saturating_sub(1),
            Capacity::Known { zone, millicpu } => {
                let left = self.millicpu.remove(&zone).unwrap_or(0).saturating_sub(millicpu);
                self.millicpu.extend((left > 0).then_some((zone, left)));
            }
        }
        match new {
            Capacity::Ignored => {}
            Capacity::Unknown => self.unknown_nodes += 1,
            Capacity::Known { zone, millicpu } => *self.millicpu.entry(zone).or_default() += millicpu,
        }
    }

    /// Hints each ready endpoint for one zone. It is the endpoint's own, unless another zone would otherwise overload its endpoints. If that
    /// cannot be avoided, no hint is set and the error says why.
    pub(super) fn add_hints<'a>(&self, endpoints: impl Iterator<Item = &'a mut Endpoint>) -> Result<(), String> {
        let is_ready = |endpoint: &&mut Endpoint| endpoint.conditions.as_ref().is_some_and(|conditions| conditions.ready == Some(true));
        let mut ready: Vec<&mut Endpoint> = endpoints.filter(is_ready).collect();
        let mut zones = self.empty_assignments(ready.len())?;
        for (position, endpoint) in ready.iter().enumerate() {
            let zone = endpoint.zone.clone().filter(|zone| !zone.is_empty()).ok_or("One or more endpoints do not have a zone specified")?;
            zones.entry(zone).or_default().endpoints.push(position);
        }
        let (names, mut zones): (Vec<String>, Vec<Assignment>) = zones.into_iter().unzip();
        while let Some((from, to)) = next_move(&zones) {
            let moved = zones[from].endpoints.pop();
            zones[to].endpoints.extend(moved);
        }
        for (name, zone) in names.iter().zip(zones) {
            for position in zone.endpoints {
                ready[position].hints = Some(EndpointHints { for_zones: Some(vec![ForZone { name: name.clone() }]), for_nodes: None });
            }
        }
        Ok(())
    }

    fn empty_assignments(&self, endpoints: usize) -> Result<BTreeMap<String, Assignment>, String> {
        let counts = format!("({endpoints} endpoints, {} zones)", self.millicpu.len());
        if self.unknown_nodes > 0 || self.millicpu.is_empty() {
            return Err("Insufficient Node information: allocatable CPU or zone not specified on one or more nodes".to_owned());
        } else if self.millicpu.len() == 1 {
            return Err("Nodes only ready in one zone".to_owned());
        } else if endpoints < self.millicpu.len() {
            return Err(format!("Insufficient number of endpoints {counts}"));
        }
        let total: u128 = self.millicpu.values().sum();
        let minimum = |millicpu: u128| (millicpu * endpoints as u128 * 100).div_ceil(total * MAX_LOAD_PERCENT) as usize;
        if self.millicpu.values().copied().map(minimum).sum::<usize>() > endpoints {
            return Err(format!(
                "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold {counts}"
            ));
        }
        let assignment = |millicpu: u128| Assignment { endpoints: Vec::new(), millicpu, minimum: minimum(millicpu) };
        Ok(self.millicpu.iter().map(|(zone, millicpu)| (zone.clone(), assignment(*millicpu))).collect())
    }
}

/// Which zone gives an endpoint to which, if one has too few or one without CPU has any.
fn next_move(zones: &[Assignment]) -> Option<(usize, usize)> {
    let load = |zone: &Assignment| zone.millicpu.checked_div(zone.endpoints.len() as u128).unwrap_or(u128::MAX);
    let givers = zones.iter().enumerate().filter(|(_, zone)| zone.endpoints.len() > zone.minimum);
    let (from, giver) = givers.min_by_key(|(_, zone)| load(zone))?;
    let receivers =
        zones.iter().enumerate().filter(|(_, zone)| zone.endpoints.len() < zone.minimum || (giver.millicpu == 0 && zone.millicpu > 0));
    Some((from, receivers.max_by_key(|(_, zone)| load(zone))?.0))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::{from_value, json};

    /// The hints of ready endpoints in the zones `located`, with one core for each letter of `cores`. Each letter is a zone.
    fn hinted(cores: &str, located: &str) -> String {
        let mut zones = Zones::default();
        cores.chars().for_each(|zone| zones.replace(Capacity::Ignored, Capacity::Known { zone: zone.into(), millicpu: 1000 }));
        let endpoint =
            |zone: char| from_value(json!({"addresses": [], "zone": zone.to_string().trim(), "conditions": {"ready": true}})).unwrap();
        let mut endpoints: Vec<Endpoint> = located.chars().map(endpoint).collect();
        match zones.add_hints(endpoints.iter_mut()) {
            Ok(()) => endpoints.iter().map(|endpoint| json!(endpoint.hints)["forZones"][0]["name"].as_str().unwrap().to_owned()).collect(),
            Err(reason) => {
                assert!(endpoints.iter().all(|endpoint| endpoint.hints.is_none()));
                reason
            }
        }
    }

    #[test]
    fn endpoints_serve_their_own_zone_unless_another_would_be_overloaded() {
        for (cores, located, expected) in [
            ("abc", "abc", "abc"),
            ("abc", "aaa", "abc"),
            ("aab", "abb", "aba"),
            ("ab", "aaaaaaabbbbb", "aaaaaaabbbbb"),
            ("ab", "aaaaaaaabbbb", "aaaaaaabbbbb"),
            ("ab", "aaaaaabbbbbx", "aaaaaabbbbbb"),
            ("abc", "ab", "Insufficient number of endpoints (2 endpoints, 3 zones)"),
            (
                "abc",
                "abca",
                "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold (4 endpoints, 3 zones)",
            ),
            ("aa", "aa", "Nodes only ready in one zone"),
            ("ab", "a ", "One or more endpoints do not have a zone specified"),
        ] {
            assert_eq!(hinted(cores, located), expected, "{cores} {located}");
        }
    }
}
