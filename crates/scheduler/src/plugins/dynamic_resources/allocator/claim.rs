//! A ResourceClaim as the search needs it: with its classes looked up and its selectors compiled.

use k8s_openapi::api::resource::v1::{
    CapacityRequirements, DeviceClaimConfiguration, DeviceClass, DeviceRequest, DeviceSelector, DeviceToleration, ResourceClaim,
};
use tricorn_client::Key;

use super::Failure;
use crate::cache::{DeviceInfo, Devices};

/// The most results that an allocation can hold.
pub(super) const MAX_DEVICES_PER_CLAIM: usize = 32;

pub(in super::super) struct Claim<'a> {
    /// The alternatives of each request, by priority.
    pub(super) requests: Vec<Vec<Alternative<'a>>>,
    pub(super) constraints: Vec<Constraint<'a>>,
    pub(super) config: &'a [DeviceClaimConfiguration],
}

/// A request's `exactly`, or an entry of its `firstAvailable`.
pub(super) struct Alternative<'a> {
    request: &'a str,
    /// `request` or `request/subrequest`.
    pub(super) name: String,
    /// Its position in `firstAvailable`.
    pub(super) priority: Option<usize>,
    pub(super) class: &'a DeviceClass,
    /// `None` asks for all devices.
    pub(super) count: Option<usize>,
    pub(super) admin_access: bool,
    pub(super) tolerations: Option<&'a Vec<DeviceToleration>>,
    pub(super) capacity: Option<&'a CapacityRequirements>,
    /// The class's and then its own, each with the name that errors give it.
    selectors: Vec<(String, tricorn_cel::DeviceSelector)>,
}

/// The devices of the named requests must all have an attribute: with one value, or with distinct ones.
pub(super) struct Constraint<'a> {
    pub(super) attribute: &'a str,
    pub(super) distinct: bool,
    pub(super) requests: &'a [String],
}

/// The fields that `exactly` and the entries of `firstAvailable` have in common.
struct Fields<'a> {
    class: &'a str,
    mode: Option<&'a str>,
    count: Option<i64>,
    selectors: Option<&'a [DeviceSelector]>,
    tolerations: Option<&'a Vec<DeviceToleration>>,
    capacity: Option<&'a CapacityRequirements>,
}

macro_rules! fields {
    ($request:expr) => {
        Fields {
            class: &$request.device_class_name,
            mode: $request.allocation_mode.as_deref(),
            count: $request.count,
            selectors: $request.selectors.as_deref(),
            tolerations: $request.tolerations.as_ref(),
            capacity: $request.capacity.as_ref(),
        }
    };
}

impl<'a> Claim<'a> {
    /// The error says why the claim cannot be allocated on any node.
    pub(in super::super) fn new(claim: &'a ResourceClaim, devices: &'a Devices) -> Result<Self, String> {
        let Some(spec) = claim.spec.as_ref().and_then(|spec| spec.devices.as_ref()) else {
            return Ok(Self { requests: Vec::new(), constraints: Vec::new(), config: &[] });
        };
        let owner = if claim.metadata.name.is_some() { format!("claim {}", Key::of(claim)) } else { "extended resources".to_owned() };
        let requests =
            spec.requests.iter().flatten().map(|request| alternatives(request, &owner, devices)).collect::<Result<Vec<_>, _>>()?;
        let fewest = requests.iter().filter_map(|request| request.iter().map(|alternative| alternative.count.unwrap_or(1)).min());
        let fewest = fewest.fold(0, usize::saturating_add);
        if fewest > MAX_DEVICES_PER_CLAIM {
            return Err(format!("{owner}: number of requested devices {fewest} exceeds the claim limit of {MAX_DEVICES_PER_CLAIM}"));
        }
        let mut constraints = Vec::new();
        for (index, constraint) in spec.constraints.iter().flatten().enumerate() {
            let attribute = constraint.match_attribute.as_deref().or(constraint.distinct_attribute.as_deref());
            let attribute = attribute.ok_or_else(|| format!("{owner}, constraint #{index}: unsupported constraint type"))?;
            let requests = constraint.requests.as_deref().unwrap_or_default();
            constraints.push(Constraint { attribute, distinct: constraint.match_attribute.is_none(), requests });
        }
        Ok(Self { requests, constraints, config: spec.config.as_deref().unwrap_or_default() })
    }

    pub(in super::super) fn has_alternatives(&self) -> bool {
        self.requests.iter().any(|alternatives| alternatives.len() > 1)
    }
}

fn alternatives<'a>(request: &'a DeviceRequest, owner: &str, devices: &'a Devices) -> Result<Vec<Alternative<'a>>, String> {
    let parse = |name: String, fields: Fields<'a>| Alternative::new(&request.name, name, &fields, owner, devices);
    let mut alternatives = Vec::new();
    if let Some(exact) = &request.exactly {
        alternatives.push(Alternative { admin_access: exact.admin_access == Some(true), ..parse(request.name.clone(), fields!(exact))? });
    }
    for (priority, entry) in request.first_available.iter().flatten().enumerate() {
        alternatives.push(Alternative { priority: Some(priority), ..parse(format!("{}/{}", request.name, entry.name), fields!(entry))? });
    }
    if alternatives.is_empty() { Err(format!("{owner}, request {}: unknown request type", request.name)) } else { Ok(alternatives) }
}

impl<'a> Alternative<'a> {
    fn new(request: &'a str, name: String, fields: &Fields<'a>, owner: &str, devices: &'a Devices) -> Result<Self, String> {
        let class = devices.class(fields.class).ok_or_else(|| format!("request {name}: device class {} does not exist", fields.class))?;
        let count = match fields.mode.unwrap_or("ExactCount") {
            "ExactCount" => Some(usize::try_from(fields.count.unwrap_or(1).max(1)).unwrap_or(usize::MAX)),
            "All" => None,
            mode => return Err(format!("{owner}, request {name}: unsupported count mode {mode}")),
        };
        let of_class = class.spec.as_ref().and_then(|spec| spec.selectors.as_deref());
        let mut selectors = Vec::new();
        for (owner, list) in [(format!("class {}", fields.class), of_class), (owner.to_owned(), fields.selectors)] {
            for (index, selector) in list.unwrap_or_default().iter().enumerate() {
                let label = format!("{owner}: selector #{index}");
                let expression = &selector.cel.as_ref().ok_or_else(|| format!("{label}: unsupported selector type"))?.expression;
                let compiled = devices.selector(expression).map_err(|error| format!("{label}: CEL compile error: {error}"))?;
                selectors.push((label, compiled));
            }
        }
        let (tolerations, capacity) = (fields.tolerations, fields.capacity);
        Ok(Self { request, name, priority: None, class, count, admin_access: false, tolerations, capacity, selectors })
    }

    /// Whether a list of requests, as in a constraint or a configuration, includes it. An empty list includes all.
    pub(super) fn is_among(&self, requests: &[String]) -> bool {
        requests.is_empty() || requests.iter().any(|name| name == self.request || *name == self.name)
    }

    /// Whether all selectors accept the device, and what their evaluation cost.
    pub(super) fn selects(&self, device: &DeviceInfo) -> Result<(bool, u64), Failure> {
        let mut total = 0;
        for (label, selector) in &self.selectors {
            let (matches, cost) = device.for_selectors().and_then(|input| selector.matches(input)).map_err(|error| {
                let is_missing = error.message().starts_with("no such key");
                let hint = if is_missing { ". Test for an optional attribute with has(), or read it with .? and orValue()" } else { "" };
                Failure::Selector(format!("{label} on device {}: CEL runtime error: {error}{hint}", device.id))
            })?;
            total += cost;
            if !matches {
                return Ok((false, total));
            }
        }
        Ok((true, total))
    }
}
