//! The chosen devices, and the `status.allocation` that they make for each claim.

use std::ptr;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceRequestAllocationResult,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use uuid::Uuid;

use super::Choice;
use super::claim::{Alternative, Claim};

/// The most entries that `firstAvailable` can have. The first one scores this, and each later one a point less.
const MAX_ALTERNATIVES: usize = 8;

pub(in super::super) struct Solution<'a> {
    pub(super) claims: Vec<&'a Claim<'a>>,
    /// In the order of the claims and their requests.
    pub(super) chosen: Vec<Choice<'a>>,
}

impl Solution<'_> {
    /// Higher if the requests got earlier entries of their prioritized lists.
    pub(in super::super) fn score(&self) -> i64 {
        let priorities = alternatives(&self.chosen).into_iter().filter_map(|alternative| alternative.priority);
        priorities.map(|priority| MAX_ALTERNATIVES.saturating_sub(priority) as i64).sum()
    }

    /// One for each claim. A share gets a new random ID.
    pub(in super::super) fn results(&self, node: &str) -> Vec<AllocationResult> {
        let result = |(position, claim): (usize, &&Claim<'_>)| {
            let start = |position: usize| self.chosen.partition_point(|choice| choice.claim < position);
            let chosen = &self.chosen[start(position)..start(position + 1)];
            let devices = DeviceAllocationResult {
                config: unless_empty(configuration(claim, &alternatives(chosen))),
                results: unless_empty(chosen.iter().map(device_result).collect()),
            };
            AllocationResult { allocation_timestamp: None, devices: Some(devices), node_selector: node_selector(chosen, node) }
        };
        self.claims.iter().enumerate().map(result).collect()
    }
}

fn unless_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    Some(items).filter(|items| !items.is_empty())
}

/// The alternative that each request got.
fn alternatives<'a>(chosen: &[Choice<'a>]) -> Vec<&'a Alternative<'a>> {
    chosen.chunk_by(|a, b| ptr::eq(a.alternative, b.alternative)).map(|choices| choices[0].alternative).collect()
}

fn device_result(Choice { alternative, candidate, .. }: &Choice<'_>) -> DeviceRequestAllocationResult {
    let (device, is_shared) = (candidate.device, candidate.device.is_shareable());
    let consumed = || candidate.shares.iter().map(|share| (share.name.to_owned(), Quantity(share.amount.to_string()))).collect();
    DeviceRequestAllocationResult {
        request: alternative.name.clone(),
        driver: device.id.driver.clone(),
        pool: device.id.pool.clone(),
        device: device.id.name.clone(),
        admin_access: alternative.admin_access.then_some(true),
        tolerations: alternative.tolerations.cloned(),
        binding_conditions: device.spec().binding_conditions.clone(),
        binding_failure_conditions: device.spec().binding_failure_conditions.clone(),
        share_id: is_shared.then(|| Uuid::new_v4().to_string()),
        consumed_capacity: (is_shared && !candidate.shares.is_empty()).then(consumed),
        skip_node_operations: None,
    }
}

/// The configuration of each class that is used and then that of the claim, which lets a driver give the claim's precedence.
fn configuration(claim: &Claim<'_>, used: &[&Alternative<'_>]) -> Vec<DeviceAllocationConfiguration> {
    let mut all = Vec::new();
    let mut add = |source: &str, opaque: &Option<_>, requests: &[String]| {
        let covered = used.iter().filter(|alternative| alternative.is_among(requests)).count();
        if covered > 0 || requests.is_empty() {
            let requests = (covered < used.len()).then(|| requests.to_vec());
            all.push(DeviceAllocationConfiguration { source: source.to_owned(), opaque: opaque.clone(), requests });
        }
    };
    for (position, alternative) in used.iter().enumerate() {
        let has_class = |other: &&&Alternative<'_>| ptr::eq(other.class, alternative.class);
        if used[..position].iter().filter(has_class).count() == 0 {
            let requests: Vec<String> = used.iter().filter(has_class).map(|other| other.name.clone()).collect();
            for config in alternative.class.spec.iter().flat_map(|spec| spec.config.iter().flatten()) {
                add("FromClass", &config.opaque, &requests);
            }
        }
    }
    claim.config.iter().for_each(|config| add("FromClaim", &config.opaque, config.requests.as_deref().unwrap_or_default()));
    all
}

/// The nodes that can reach all of the devices, or `None` if every node can.
fn node_selector(chosen: &[Choice<'_>], node: &str) -> Option<NodeSelector> {
    let (mut fields, mut expressions) = (Vec::new(), Vec::new());
    for device in chosen.iter().map(|choice| choice.candidate.device) {
        let reach = device.reach();
        let terms = reach.selector.map_or(&[][..], |selector| selector.node_selector_terms.as_slice());
        // Validation allows one term only. More could not be joined with the terms of the other devices.
        if reach.node_name.is_some() || device.spec().binds_to_node == Some(true) || terms.len() > 1 {
            let values = Some(vec![node.to_owned()]);
            fields = vec![NodeSelectorRequirement { key: "metadata.name".to_owned(), operator: "In".to_owned(), values }];
            expressions.clear();
            break;
        }
        for term in terms {
            for (all, more) in [(&mut fields, &term.match_fields), (&mut expressions, &term.match_expressions)] {
                let new: Vec<NodeSelectorRequirement> = more.iter().flatten().filter(|one| !all.contains(*one)).cloned().collect();
                all.extend(new);
            }
        }
    }
    let term = NodeSelectorTerm { match_expressions: unless_empty(expressions), match_fields: unless_empty(fields) };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}
