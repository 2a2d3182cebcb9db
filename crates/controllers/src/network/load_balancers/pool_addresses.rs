//! Gives Services addresses from the pool.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use ipnet::IpNet;
use tricorn_client::Key;
use tricorn_client::load_balancers::Assignment;
use tricorn_meta::IpFamily;

use super::plan::{Outcome, Problem};
use super::pool::Pool;
use super::request::Request;
use super::{POOL_NAME, POOL_NAMESPACE};

/// Addresses that are not free, even if the pool lists them.
#[derive(Debug, Default)]
pub(super) struct Taken {
    /// The pod and Service ranges.
    pub(super) ranges: Vec<IpNet>,
    /// The addresses of nodes and servers.
    pub(super) hosts: HashSet<IpAddr>,
    /// The addresses in the status or `externalIPs` of any Service.
    pub(super) services: HashMap<IpAddr, Key>,
}

/// Allocates during one plan.
pub(super) struct Allocator<'a> {
    taken: &'a Taken,
    /// Which Service has each address.
    owners: HashMap<IpAddr, Key>,
    /// Addresses that some Service asks for, and that are therefore not handed out to others.
    requested: HashSet<IpAddr>,
}

impl<'a> Allocator<'a> {
    pub(super) fn new(taken: &'a Taken, requests: &[Request]) -> Self {
        let mut owners = taken.services.clone();
        // The oldest comes last, so that it keeps an address that two have, as after a restore from a backup.
        for request in requests.iter().rev() {
            if let Some(Assignment::Pool(addresses)) = &request.current {
                owners.extend(addresses.iter().map(|address| (*address, request.key.clone())));
            }
        }
        let requested = requests.iter().flat_map(|request| &request.options).flat_map(|options| &options.addresses).copied().collect();
        Self { taken, owners, requested }
    }

    /// A Service with two families is served in one if the other has no address.
    pub(super) fn assign(&mut self, request: &Request, pool: &Pool) -> Outcome {
        let (mut addresses, mut problem) = (Vec::new(), None);
        let is_optional = |family| request.prefers_dual_stack && !pool.has_family(family) && request.requested(family).is_empty();
        let has_any_family = request.families.iter().any(|family| pool.has_family(*family));
        for &family in request.families.iter().filter(|family| !(has_any_family && is_optional(**family))) {
            match self.choose(request, pool, family) {
                Ok(address) => {
                    self.owners.insert(address, request.key.clone());
                    addresses.push(address);
                }
                Err(new) => problem = problem.or(Some(new)),
            }
        }
        match problem {
            Some(problem) if addresses.is_empty() => Outcome::pending(problem),
            problem => Outcome { assignment: Assignment::Pool(addresses), problem },
        }
    }

    fn choose(&self, request: &Request, pool: &Pool, family: IpFamily) -> Result<IpAddr, Problem> {
        let unavailable = |message| Problem { reason: "AddressUnavailable", message };
        match request.requested(family)[..] {
            [] => {}
            [address] => {
                let obstacle = self.obstacle(request, pool, address);
                return obstacle.map_or(Ok(address), |obstacle| Err(unavailable(format!("the requested address {address} {obstacle}"))));
            }
            _ => return Err(unavailable(format!("the Service asks for several {family} addresses, but can have only one from the pool"))),
        }
        let mut current = request.current.iter().flat_map(Assignment::addresses).copied();
        let kept = current.find(|address| IpFamily::of(*address) == family && self.obstacle(request, pool, *address).is_none());
        kept.or_else(|| pool.first_free(family, |address| self.taken_until(address))).ok_or_else(|| Problem {
            reason: "PoolExhausted",
            message: format!("the pool has no free {family} address; add some to the ConfigMap {POOL_NAMESPACE}/{POOL_NAME}"),
        })
    }

    /// Why the Service cannot have `address`.
    fn obstacle(&self, request: &Request, pool: &Pool, address: IpAddr) -> Option<String> {
        if !pool.contains(address) {
            Some("is not in the pool".to_owned())
        } else if self.taken.hosts.contains(&address) {
            Some("belongs to a node or a server".to_owned())
        } else if let Some(range) = self.range_of(address) {
            Some(format!("is in the pod or Service range {range}"))
        } else {
            self.owners.get(&address).filter(|owner| **owner != request.key).map(|owner| format!("belongs to the Service {owner}"))
        }
    }

    fn taken_until(&self, address: IpAddr) -> Option<IpAddr> {
        let is_taken = self.owners.contains_key(&address) || self.requested.contains(&address) || self.taken.hosts.contains(&address);
        self.range_of(address).map(IpNet::broadcast).or(is_taken.then_some(address))
    }

    fn range_of(&self, address: IpAddr) -> Option<&IpNet> {
        self.taken.ranges.iter().find(|range| range.contains(&address))
    }
}
