//! The devices of a node that could each serve a request, whatever else is chosen.
//!
//! They are examined only as far as the search gets, so a large pool costs little, and a selector does not fail on a device that nobody needs.

use std::collections::HashMap;
use std::rc::Rc;

use k8s_openapi::api::core::v1::Node;
use tricorn_cel::DeviceAttribute;
use tricorn_client::device_taints::{rule_selects, tolerates};
use tricorn_meta::Quantity;

use super::capacity::{Share, shares};
use super::claim::{Alternative, Claim};
use super::{Failure, Meter};
use crate::cache::{DeviceInfo, Devices, Pool, PoolState};

/// The cost of CEL that counts as one step. An ordinary selector costs less.
const CEL_COST_PER_STEP: u64 = 100;
/// Examining this many devices counts as one step, so that a large pool alone does not use up the budget.
const DEVICES_PER_STEP: usize = 16;

pub(super) struct Candidate<'a> {
    pub(super) device: &'a DeviceInfo,
    /// Its position among the node's devices.
    pub(super) position: usize,
    /// The position of its pool.
    pub(super) pool: usize,
    /// For each constraint of the claim that applies to the request, the device's value.
    pub(super) attributes: Vec<Option<DeviceAttribute<'a>>>,
    /// One for each capacity of the device.
    pub(super) shares: Vec<Share<'a>>,
    /// What other claims leave of its pool's counters, if choosing it would consume some.
    pub(super) free_counters: Option<Rc<[Quantity]>>,
}

/// The candidates of one alternative, as far as they are known.
#[derive(Default)]
struct Scan<'a> {
    found: Vec<Rc<Candidate<'a>>>,
    examined: usize,
    /// Whether the selectors accepted a device that the request cannot have.
    missed_one: bool,
}

pub(super) struct Candidates<'a> {
    pub(super) meter: Meter<'a>,
    cache: &'a Devices,
    pools: Vec<&'a Pool>,
    /// The devices of the usable pools, with the position of their pool.
    devices: Vec<(usize, &'a DeviceInfo)>,
    free_counters: HashMap<usize, Rc<[Quantity]>>,
    /// By the address of the alternative.
    scans: HashMap<usize, Scan<'a>>,
}

impl<'a> Candidates<'a> {
    pub(super) fn new(node: &Node, cache: &'a Devices, meter: Meter<'a>) -> Self {
        let pools = cache.pools.on_node(node);
        let mut devices = Vec::new();
        for (position, &pool) in pools.iter().enumerate().filter(|(_, pool)| pool.state == PoolState::Usable) {
            devices.extend(pool.devices_on(node).map(|device| (position, device)));
        }
        Self { meter, cache, pools, devices, free_counters: HashMap::new(), scans: HashMap::new() }
    }

    /// Describes a pool of the node that its driver published wrongly.
    pub(super) fn invalid_pool(&self) -> Option<String> {
        self.pools.iter().find_map(|pool| match &pool.state {
            PoolState::Invalid(reason) => Some(format!("resource pool {} is invalid: {reason}", pool.name)),
            PoolState::Usable | PoolState::Incomplete => None,
        })
    }

    /// The candidate at `position`, unless there are fewer than `needed` from there on.
    pub(super) fn get(
        &mut self,
        claim: &Claim<'a>,
        alternative: &Alternative<'a>,
        position: usize,
        needed: usize,
    ) -> Result<Option<Rc<Candidate<'a>>>, Failure> {
        let found = &self.scan(claim, alternative, position + needed)?.found;
        Ok(found.get(position).filter(|_| found.len() >= position + needed).cloned())
    }

    pub(super) fn all(&mut self, claim: &Claim<'a>, alternative: &Alternative<'a>) -> Result<&[Rc<Candidate<'a>>], Failure> {
        Ok(&self.scan(claim, alternative, usize::MAX)?.found)
    }

    /// The number of devices for an alternative that asks for all, or 0 if it cannot have them all.
    pub(super) fn count_all(&mut self, claim: &Claim<'a>, alternative: &Alternative<'a>) -> Result<usize, Failure> {
        if let Some(pool) = self.pools.iter().find(|pool| pool.state != PoolState::Usable) {
            let state = if pool.state == PoolState::Incomplete { "being updated" } else { "invalid" };
            let reason =
                format!("request {}: asks for all devices, but resource pool {} is currently {state}", alternative.name, pool.name);
            return Err(Failure::Node(reason.into()));
        }
        let scan = self.scan(claim, alternative, usize::MAX)?;
        Ok(if scan.missed_one { 0 } else { scan.found.len() })
    }

    /// Examines devices until `count` candidates are known, or none is left.
    fn scan(&mut self, claim: &Claim<'a>, alternative: &Alternative<'a>, count: usize) -> Result<&Scan<'a>, Failure> {
        let key = std::ptr::from_ref(alternative).addr();
        let mut scan = self.scans.remove(&key).unwrap_or_default();
        while scan.found.len() < count && scan.examined < self.devices.len() {
            self.examine(claim, alternative, &mut scan)?;
        }
        Ok(self.scans.entry(key).or_insert(scan))
    }

    fn examine(&mut self, claim: &Claim<'a>, alternative: &Alternative<'a>, scan: &mut Scan<'a>) -> Result<(), Failure> {
        let position = scan.examined;
        scan.examined += 1;
        self.meter.spend(u64::from(scan.examined.is_multiple_of(DEVICES_PER_STEP)))?;
        let (pool, device) = self.devices[position];
        let usage = self.cache.claims.usage(&device.id).filter(|_| !alternative.admin_access);
        let is_taken = usage.is_some_and(|usage| usage.is_exclusive() || !device.is_shareable());
        if is_taken && alternative.count.is_some() {
            return Ok(());
        }
        let (is_selected, cost) = alternative.selects(device)?;
        self.meter.spend(cost / CEL_COST_PER_STEP)?;
        let consumed = |name: &str| usage.map_or(Quantity::ZERO, |usage| usage.consumed(name));
        let Some(shares) = is_selected.then(|| shares(device.spec(), alternative.capacity, consumed)).flatten() else { return Ok(()) };
        let attributes = claim.constraints.iter().map(|constraint| {
            if alternative.is_among(constraint.requests) { device.attribute(constraint.attribute).map(Some) } else { Some(None) }
        });
        let is_usable = !is_taken && shares.iter().all(|share| share.amount <= share.free) && self.tolerates_taints(alternative, device);
        let Some(attributes) = attributes.collect::<Option<Vec<_>>>().filter(|_| is_usable) else {
            scan.missed_one = true;
            return Ok(());
        };
        let consumes_counters = !device.counters.is_empty() && usage.is_none() && !alternative.admin_access;
        let free_counters = consumes_counters.then(|| self.free_counters(pool));
        scan.found.push(Rc::new(Candidate { device, position, pool, attributes, shares, free_counters }));
        Ok(())
    }

    fn tolerates_taints(&self, alternative: &Alternative<'_>, device: &DeviceInfo) -> bool {
        let id = &device.id;
        let rules = self.cache.taint_rules.all().filter(|rule| rule_selects(rule, &id.driver, &id.pool, &id.name));
        let taints = device.spec().taints.iter().flatten().chain(rules.map(|rule| &rule.spec.taint));
        taints
            .filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
            .all(|taint| alternative.tolerations.into_iter().flatten().any(|toleration| tolerates(toleration, taint)))
    }

    /// Devices on other nodes count too, since they share the pool's counters.
    fn free_counters(&mut self, position: usize) -> Rc<[Quantity]> {
        let (pool, claims) = (self.pools[position], &self.cache.claims);
        let compute = || {
            let mut free = pool.counters.clone();
            for device in pool.devices().filter(|device| !device.counters.is_empty() && claims.usage(&device.id).is_some()) {
                device.counters.iter().for_each(|&(counter, amount)| free[counter] = free[counter] - amount);
            }
            free.into()
        };
        self.free_counters.entry(position).or_insert_with(compute).clone()
    }
}
