//! Finds devices on one node for a set of claims. It is pure and deterministic.
//!
//! A depth-first search takes the requests in order, the alternatives of each by priority, and the devices in the order of their pools. Each
//! device is checked against the list of those chosen before it, so backtracking only shortens that list.

mod candidates;
mod capacity;
mod claim;
mod matching;
#[cfg(test)]
mod model;
mod solution;

use std::borrow::Cow;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tricorn_meta::Quantity;

use self::candidates::{Candidate, Candidates};
pub(super) use self::claim::Claim;
use self::claim::{Alternative, MAX_DEVICES_PER_CLAIM};
pub(super) use self::solution::Solution;
use crate::cache::Devices;

/// It bounds the depth of the recursion.
const MAX_DEVICES_PER_POD: usize = 512;
/// What the search may take on every node, so that nodes where it is hard do not use up the budget of those where it is easy.
const FREE_STEPS_PER_NODE: u64 = 5_000;
/// How many further steps, for all nodes together, each millisecond of `filterTimeout` allows. They take far less than that millisecond,
/// since no other pod is scheduled meanwhile.
const STEPS_PER_TIMEOUT_MILLISECOND: u64 = 200;
/// A search that is still running after this many steps checks whether there are enough devices at all.
const STEPS_BEFORE_MATCHING: u64 = 1_000;
const NO_DEVICES: &str = "cannot allocate all claims";

/// Why there is no allocation.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// Another node may do.
    Node(Cow<'static, str>),
    /// A selector failed on a device. The pod is not scheduled anywhere, since that would hide the mistake.
    Selector(String),
}

/// The steps that are left for the nodes of one pod. A step tries one device.
pub(super) struct Budget(Cell<u64>);

impl Budget {
    /// A timeout of zero means no limit.
    pub(super) fn new(timeout: Duration) -> Self {
        let milliseconds = u64::try_from(timeout.as_millis()).ok().filter(|_| !timeout.is_zero()).unwrap_or(u64::MAX);
        Self(Cell::new(milliseconds.saturating_mul(STEPS_PER_TIMEOUT_MILLISECOND)))
    }
}

/// Counts the steps on one node.
struct Meter<'a> {
    budget: &'a Budget,
    steps: u64,
}

impl Meter<'_> {
    fn spend(&mut self, steps: u64) -> Result<(), Failure> {
        self.steps = self.steps.saturating_add(steps);
        let left = self.budget.0.get().checked_sub(steps.min(self.steps.saturating_sub(FREE_STEPS_PER_NODE)));
        self.budget.0.set(left.unwrap_or(0));
        left.map(drop).ok_or(Failure::Node(Cow::Borrowed("timed out trying to allocate devices")))
    }
}

/// One device for one request.
struct Choice<'a> {
    /// The position of the claim.
    claim: usize,
    alternative: &'a Alternative<'a>,
    candidate: Rc<Candidate<'a>>,
    /// Whether it counts against its pool's counters. Only the first share of a device does.
    consumes_counters: bool,
}

pub(super) fn allocate<'a>(
    claims: &[&'a Claim<'a>],
    node: &Node,
    devices: &'a Devices,
    budget: &'a Budget,
) -> Result<Solution<'a>, Failure> {
    let mut requests: Vec<(usize, &'a [Alternative<'a>])> = Vec::new();
    for (position, &claim) in claims.iter().enumerate() {
        requests.extend(claim.requests.iter().map(|alternatives| (position, alternatives.as_slice())));
    }
    if requests.is_empty() {
        return Ok(Solution { claims: claims.to_vec(), chosen: Vec::new() });
    }
    let candidates = Candidates::new(node, devices, Meter { budget, steps: 0 });
    let mut search = Search { claims, requests, candidates, chosen: Vec::new(), was_matched: false, hit_limit: false };
    search.hit_limit = search.requests.len() > MAX_DEVICES_PER_POD;
    if !search.hit_limit && search.fill_request(0)? {
        return Ok(Solution { claims: claims.to_vec(), chosen: search.chosen });
    }
    let limit = || format!("a claim can have at most {MAX_DEVICES_PER_CLAIM} devices, and a pod {MAX_DEVICES_PER_POD}");
    Err(Failure::Node(match search.hit_limit.then(limit).or_else(|| search.candidates.invalid_pool()) {
        Some(reason) => format!("{NO_DEVICES}: {reason}").into(),
        None => NO_DEVICES.into(),
    }))
}

struct Search<'a, 's> {
    claims: &'s [&'a Claim<'a>],
    /// The alternatives of every request, with the position of its claim.
    requests: Vec<(usize, &'a [Alternative<'a>])>,
    candidates: Candidates<'a>,
    chosen: Vec<Choice<'a>>,
    was_matched: bool,
    /// Whether an alternative was passed over because it has too many devices.
    hit_limit: bool,
}

impl<'a> Search<'a, '_> {
    /// Chooses devices for this request and all later ones. If it returns false, `chosen` is as before.
    fn fill_request(&mut self, request: usize) -> Result<bool, Failure> {
        let Some(&(claim, alternatives)) = self.requests.get(request) else { return Ok(true) };
        let in_claim = self.chosen.iter().rev().take_while(|choice| choice.claim == claim).count();
        let max_count = (MAX_DEVICES_PER_CLAIM - in_claim).min(MAX_DEVICES_PER_POD - self.chosen.len());
        for alternative in alternatives {
            let count = match alternative.count {
                Some(count) => count,
                None => self.candidates.count_all(self.claims[claim], alternative)?,
            };
            self.hit_limit |= count > max_count;
            if (1..=max_count).contains(&count) && self.fill_devices(request, alternative, 0, count)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Chooses `missing` more devices among the candidates from `start` on, and then goes on to the next request.
    fn fill_devices(&mut self, request: usize, alternative: &'a Alternative<'a>, start: usize, missing: usize) -> Result<bool, Failure> {
        if missing == 0 {
            return self.fill_request(request + 1);
        }
        let claim = self.requests[request].0;
        for position in start.. {
            let Some(candidate) = self.candidates.get(self.claims[claim], alternative, position, missing)? else { break };
            self.step()?;
            let Some(choice) = self.choose(claim, alternative, candidate) else { continue };
            self.chosen.push(choice);
            if self.fill_devices(request, alternative, position + 1, missing - 1)? {
                return Ok(true);
            }
            self.chosen.pop();
        }
        Ok(false)
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.candidates.meter.spend(1)?;
        if !self.was_matched && self.candidates.meter.steps >= STEPS_BEFORE_MATCHING {
            self.was_matched = true;
            if self.has_too_few_devices()? {
                return Err(Failure::Node(NO_DEVICES.into()));
            }
        }
        Ok(())
    }

    /// Whether the requests that have no choice but exclusive devices need more of them than there are. The search alone would try every
    /// order of 16 devices before it gave up on 17 claims.
    fn has_too_few_devices(&mut self) -> Result<bool, Failure> {
        let mut demands = Vec::new();
        for &(claim, alternatives) in &self.requests {
            let [alternative] = alternatives else { continue };
            let Some(count) = alternative.count.filter(|_| !alternative.admin_access) else { continue };
            let found = self.candidates.all(self.claims[claim], alternative)?;
            if !found.iter().any(|candidate| candidate.device.is_shareable()) {
                demands.push((count, found.iter().map(|candidate| candidate.position).collect()));
            }
        }
        Ok(!matching::can_serve_all(&demands))
    }

    /// `None` if the device does not go with those that are chosen already.
    fn choose(&self, claim: usize, alternative: &'a Alternative<'a>, candidate: Rc<Candidate<'a>>) -> Option<Choice<'a>> {
        let same_device = || self.chosen.iter().filter(|other| other.candidate.position == candidate.position);
        // Admin access ignores other claims, and takes nothing from them.
        let rivals = || same_device().filter(|other| !other.alternative.admin_access && !alternative.admin_access);
        let is_free = if candidate.device.is_shareable() {
            alternative.admin_access
                || candidate.shares.iter().enumerate().all(|(index, share)| {
                    rivals().map(|other| other.candidate.shares[index].amount).sum::<Quantity>() + share.amount <= share.free
                })
        } else {
            rivals().next().is_none() && same_device().all(|other| other.claim != claim)
        };
        let consumes_counters = candidate.free_counters.is_some() && rivals().next().is_none();
        let fits = is_free && self.meets_constraints(claim, &candidate) && (!consumes_counters || self.has_counters_for(&candidate));
        fits.then_some(Choice { claim, alternative, candidate, consumes_counters })
    }

    fn meets_constraints(&self, claim: usize, candidate: &Candidate<'a>) -> bool {
        self.claims[claim].constraints.iter().zip(&candidate.attributes).enumerate().all(|(index, (constraint, value))| {
            let others = self.chosen.iter().rev().take_while(|other| other.claim == claim);
            value.is_none_or(|value| {
                others.filter_map(|other| other.candidate.attributes[index]).all(|other| (other == value) != constraint.distinct)
            })
        })
    }

    fn has_counters_for(&self, candidate: &Candidate<'a>) -> bool {
        let Some(free) = &candidate.free_counters else { return true };
        candidate.device.counters.iter().all(|&(counter, amount)| {
            let others = self.chosen.iter().filter(|other| other.consumes_counters && other.candidate.pool == candidate.pool);
            let taken = others.flat_map(|other| &other.candidate.device.counters).filter(|(other, _)| *other == counter);
            taken.map(|(_, amount)| *amount).sum::<Quantity>() + amount <= free[counter]
        })
    }
}
