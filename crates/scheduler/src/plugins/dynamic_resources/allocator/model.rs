//! Compares the allocator with a model that tries every assignment of devices to requests.

use std::sync::LazyLock;

use k8s_openapi::api::resource::v1::ResourceClaim;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proptest::{bool, option};
use serde_json::{Value, json};

use super::{Budget, Claim, Duration, allocate};
use crate::cache::Devices;
use crate::testing::{delta, node};

#[derive(Clone, Debug)]
struct Device {
    kind: u8,
    numa: Option<u8>,
    capacity: u8,
    counter: u8,
    shareable: bool,
    tainted: bool,
    elsewhere: bool,
    /// Another claim has the device, or one unit of it.
    used: bool,
}

#[derive(Clone, Debug)]
struct Want {
    kind: Option<u8>,
    /// `None` is all.
    count: Option<usize>,
    amount: u8,
    tolerant: bool,
}

#[derive(Clone, Debug)]
struct Request {
    claim: usize,
    alternatives: Vec<Want>,
    admin: bool,
    constrained: bool,
}

#[derive(Clone, Debug)]
struct World {
    devices: Vec<Device>,
    counter: u8,
    requests: Vec<Request>,
    /// Whether each claim's constraint asks for distinct values.
    distinct: [bool; 2],
}

/// For each request, the position of its alternative and its devices.
type Assignment = Vec<(usize, Vec<usize>)>;

fn worlds() -> impl Strategy<Value = World> {
    let flags = (bool::weighted(0.4), bool::weighted(0.15), bool::weighted(0.1), bool::weighted(0.2));
    let device = (0..2_u8, option::weighted(0.9, 0..2_u8), 1..5_u8, 0..3_u8, flags).prop_map(
        |(kind, numa, capacity, counter, (shareable, tainted, elsewhere, used))| Device {
            kind,
            numa,
            capacity,
            counter,
            shareable,
            tainted,
            elsewhere,
            used,
        },
    );
    let want = (option::of(0..2_u8), option::weighted(0.85, 1..3_usize), 1..3_u8, bool::ANY);
    let want = want.prop_map(|(kind, count, amount, tolerant)| Want { kind, count, amount, tolerant });
    let request = (0..2_usize, vec(want, 1..3), bool::weighted(0.2), bool::weighted(0.4));
    let request = request.prop_map(|(claim, alternatives, admin, constrained)| Request {
        claim,
        admin: admin && alternatives.len() == 1,
        alternatives,
        constrained,
    });
    (vec(device, 3..7), 2..9_u8, vec(request, 1..4), any::<[bool; 2]>()).prop_map(|(devices, counter, mut requests, distinct)| {
        requests.sort_by_key(|request| request.claim);
        World { devices, counter, requests, distinct }
    })
}

impl World {
    fn allows(&self, assignment: &Assignment) -> bool {
        let mut uses = Vec::new();
        for (request, (alternative, devices)) in self.requests.iter().zip(assignment) {
            let want = &request.alternatives[*alternative];
            let suits = |at: &usize| {
                let device = &self.devices[*at];
                !device.elsewhere && want.kind.is_none_or(|kind| kind == device.kind) && want.amount <= device.capacity
            };
            let count = want.count.unwrap_or_else(|| (0..self.devices.len()).filter(suits).count().max(1));
            if devices.len() != count || !devices.iter().all(|at| suits(at) && (want.tolerant || !self.devices[*at].tainted)) {
                return false;
            }
            uses.extend(devices.iter().map(|at| (request, want, *at)));
        }
        let (mut counted, mut takes_counters) = (0, false);
        for (at, device) in self.devices.iter().enumerate() {
            let users = || uses.iter().filter(|(.., used)| *used == at);
            let amounts: Vec<u8> = users().filter(|(request, ..)| !request.admin).map(|(_, want, _)| want.amount).collect();
            let fits = if device.shareable {
                amounts.iter().sum::<u8>() + u8::from(device.used) <= device.capacity
            } else {
                amounts.len() + usize::from(device.used) <= 1
                    && (0..2).all(|claim| users().filter(|user| user.0.claim == claim).count() <= 1)
            };
            if !fits {
                return false;
            }
            counted += if device.used || !amounts.is_empty() { device.counter } else { 0 };
            takes_counters |= !device.used && !amounts.is_empty() && device.counter > 0;
        }
        let meets_constraint = |claim: usize| {
            let constrained = uses.iter().filter(|(request, ..)| request.claim == claim && request.constrained);
            let values: Vec<Option<u8>> = constrained.map(|(.., at)| self.devices[*at].numa).collect();
            values
                .iter()
                .enumerate()
                .all(|(at, value)| value.is_some() && values[..at].iter().all(|other| (other == value) != self.distinct[claim]))
        };
        (!takes_counters || counted <= self.counter) && meets_constraint(0) && meets_constraint(1)
    }

    /// Whether the assignment, which may lack the last requests, can be completed. An invalid start stays invalid.
    fn can_complete(&self, assignment: &mut Assignment) -> bool {
        let Some(request) = self.requests.get(assignment.len()) else { return true };
        (0..request.alternatives.len()).any(|alternative| self.can_complete_with(assignment, alternative))
    }

    fn can_complete_with(&self, assignment: &mut Assignment, alternative: usize) -> bool {
        (1..1_u32 << self.devices.len()).any(|set| {
            assignment.push((alternative, (0..self.devices.len()).filter(|at| set & (1 << at) != 0).collect()));
            let is_complete = self.allows(assignment) && self.can_complete(assignment);
            assignment.pop();
            is_complete
        })
    }

    fn cache(&self) -> Devices {
        // The clones share their compiled selectors.
        static EMPTY: LazyLock<Devices> = LazyLock::new(Devices::default);
        let mut cache = EMPTY.clone();
        cache.apply_class(&delta(json!({"metadata": {"name": "any"}})));
        let (mut devices, mut results) = (Vec::new(), Vec::new());
        for (at, device) in self.devices.iter().enumerate() {
            let counters = json!([{"counterSet": "s", "counters": {"c": {"value": device.counter.to_string()}}}]);
            devices.push(json!({
                "name": at.to_string(),
                "nodeName": if device.elsewhere { "w2" } else { "w1" },
                "attributes": {"kind": {"int": device.kind}, "numa": {"int": device.numa}},
                "capacity": {"units": {"value": device.capacity.to_string()}},
                "allowMultipleAllocations": device.shareable,
                "taints": device.tainted.then(|| json!([{"key": "k", "effect": "NoSchedule"}])),
                "consumesCounters": (device.counter > 0).then_some(counters),
            }));
            let (share, consumed) = device.shareable.then(|| ("id", json!({"units": "1"}))).unzip();
            let result = json!({"driver": "d", "pool": "p", "device": at.to_string(), "shareID": share, "consumedCapacity": consumed});
            results.extend(device.used.then_some(result));
        }
        let counters = json!([{"name": "s", "counters": {"c": {"value": self.counter.to_string()}}}]);
        for (field, value) in [("devices", json!(devices)), ("sharedCounters", counters)] {
            let spec = json!({"driver": "d", "pool": {"name": "p", "resourceSliceCount": 2}, "perDeviceNodeSelection": true, field: value});
            cache.pools.apply(&delta(json!({"metadata": {"name": field}, "spec": spec})));
        }
        cache.claims.apply(&delta(json!({"metadata": {"name": "other"}, "status": {"allocation": {"devices": {"results": results}}}})));
        cache
    }

    fn claim(&self, claim: usize) -> ResourceClaim {
        let (mut requests, mut constrained) = (Vec::new(), vec!["none".to_owned()]);
        for (at, request) in self.requests.iter().enumerate().filter(|(_, request)| request.claim == claim) {
            let entry = |(position, want): (usize, &Want)| {
                json!({
                    "name": position.to_string(),
                    "deviceClassName": "any",
                    "allocationMode": if want.count.is_some() { "ExactCount" } else { "All" },
                    "count": want.count,
                    "adminAccess": request.admin,
                    "capacity": {"requests": {"units": want.amount.to_string()}},
                    "tolerations": want.tolerant.then(|| json!([{"operator": "Exists"}])),
                    "selectors": want.kind.map(|kind| json!([{"cel": {"expression": format!("device.attributes['d'].kind == {kind}")}}])),
                })
            };
            let entries: Vec<Value> = request.alternatives.iter().enumerate().map(entry).collect();
            let (field, value) =
                if let [only] = entries.as_slice() { ("exactly", only.clone()) } else { ("firstAvailable", json!(entries)) };
            requests.push(json!({"name": at.to_string(), field: value}));
            constrained.extend(request.constrained.then(|| at.to_string()));
        }
        let field = if self.distinct[claim] { "distinctAttribute" } else { "matchAttribute" };
        let devices = json!({"requests": requests, "constraints": [{"requests": constrained, field: "d/numa"}]});
        serde_json::from_value(json!({"metadata": {"name": "c"}, "spec": {"devices": devices}})).unwrap()
    }

    fn allocate(&self) -> Option<Assignment> {
        let (cache, objects, budget) = (self.cache(), [self.claim(0), self.claim(1)], Budget::new(Duration::ZERO));
        let claims = objects.each_ref().map(|claim| Claim::new(claim, &cache).unwrap());
        let results = allocate(&claims.each_ref(), &delta(node("w1")).object, &cache, &budget).ok()?.results("w1");
        let mut assignment: Assignment = vec![(0, Vec::new()); self.requests.len()];
        for result in results.into_iter().flat_map(|allocation| allocation.devices.unwrap().results.unwrap_or_default()) {
            let (request, alternative) = result.request.split_once('/').unwrap_or((&result.request, "0"));
            let entry = &mut assignment[request.parse::<usize>().unwrap()];
            entry.0 = alternative.parse().unwrap();
            entry.1.push(result.device.parse().unwrap());
        }
        Some(assignment)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, rng_seed: RngSeed::Fixed(82), ..ProptestConfig::default() })]

    #[test]
    fn finds_a_valid_allocation_whenever_one_exists(world in worlds()) {
        let best = (0..world.requests[0].alternatives.len()).find(|first| world.can_complete_with(&mut Vec::new(), *first));
        let found = world.allocate();
        prop_assert_eq!(found.as_ref().map(|found| found[0].0), best, "the alternative of the first request");
        prop_assert!(found.as_ref().is_none_or(|found| world.allows(found)), "{:?} is invalid", found);
    }
}
