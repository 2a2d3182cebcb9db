//! Tracks which blocks of the cluster CIDR nodes use. Pure.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use ipnet::IpNet;
use tricorn_meta::IpFamily;

use crate::config::pod_range_prefixes;

/// The cluster CIDR of one family, divided into blocks of equal size.
#[derive(Debug)]
pub(super) struct Allocator {
    cluster: IpNet,
    prefix_len: u8,
    /// How many nodes use each block. CIDRs that were set by hand may overlap.
    users: Vec<u32>,
    /// The blocks of each node, by its UID.
    blocks: HashMap<String, Range<usize>>,
}

fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

impl Allocator {
    pub(super) fn new(cluster: IpNet) -> Result<Self, String> {
        let allowed = pod_range_prefixes(IpFamily::of(cluster.addr()));
        let prefix_len = *allowed.end();
        if !allowed.contains(&cluster.prefix_len()) {
            return Err(format!("the cluster CIDR {cluster} cannot be divided into node CIDRs of size /{prefix_len}"));
        }
        Ok(Self { cluster: cluster.trunc(), prefix_len, users: vec![0; 1 << (prefix_len - cluster.prefix_len())], blocks: HashMap::new() })
    }

    /// Records that a node has `cidrs`. One that overlaps the cluster CIDR takes every block that it touches, whatever its size.
    pub(super) fn occupy(&mut self, uid: &str, cidrs: &[IpNet]) {
        self.release(uid);
        if let Some(cidr) = cidrs.iter().find(|cidr| self.cluster.contains(*cidr) || cidr.contains(&self.cluster)) {
            let (first, last) = (cidr.network().max(self.cluster.network()), cidr.broadcast().min(self.cluster.broadcast()));
            self.take(uid, self.block_of(first)..self.block_of(last) + 1);
        }
    }

    pub(super) fn release(&mut self, uid: &str) {
        for block in self.blocks.remove(uid).unwrap_or_default() {
            self.users[block] -= 1;
        }
    }

    /// Reserves the lowest free block for a node. Asking again gives the same block, since a failed write may have been stored.
    pub(super) fn allocate(&mut self, uid: &str) -> Option<IpNet> {
        if !self.blocks.contains_key(uid) {
            let free = self.users.iter().position(|users| *users == 0)?;
            self.take(uid, free..free + 1);
        }
        let network = to_number(self.cluster.network()) + ((self.blocks.get(uid)?.start as u128) << self.host_bits());
        let network: IpAddr = match self.cluster {
            IpNet::V4(_) => Ipv4Addr::from_bits(network.try_into().ok()?).into(),
            IpNet::V6(_) => Ipv6Addr::from_bits(network).into(),
        };
        IpNet::new(network, self.prefix_len).ok()
    }

    fn take(&mut self, uid: &str, blocks: Range<usize>) {
        self.users[blocks.clone()].iter_mut().for_each(|users| *users += 1);
        self.blocks.insert(uid.to_owned(), blocks);
    }

    fn block_of(&self, address: IpAddr) -> usize {
        ((to_number(address) - to_number(self.cluster.network())) >> self.host_bits()) as usize
    }

    fn host_bits(&self) -> u8 {
        self.cluster.max_prefix_len() - self.prefix_len
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn no_block_is_given_out_that_overlaps_the_cidr_of_a_node() {
        let mut allocator = Allocator::new("10.42.0.0/21".parse().unwrap()).unwrap();
        for (uid, cidr) in [("large", "10.42.0.0/22"), ("small", "10.42.4.128/25"), ("same", "10.42.4.0/25"), ("outside", "10.43.0.0/24")] {
            allocator.occupy(uid, &[cidr.parse().unwrap()]);
        }
        allocator.release("same");
        let mut allocate = |uid| allocator.allocate(uid).map(|cidr| cidr.to_string()).unwrap_or_default();
        assert_eq!(["a", "b", "a", "c", "d"].map(&mut allocate), ["10.42.5.0/24", "10.42.6.0/24", "10.42.5.0/24", "10.42.7.0/24", ""]);
        allocator.release("large");
        assert_eq!(allocator.allocate("d").unwrap().to_string(), "10.42.0.0/24");
    }

    #[test]
    fn an_ipv6_node_gets_a_free_64() {
        let mut allocator = Allocator::new("fd00:42::/62".parse().unwrap()).unwrap();
        allocator.occupy("dual", &["10.42.0.0/24", "fd00:42::/63"].map(|cidr| cidr.parse().unwrap()));
        let allocate = |uid| allocator.allocate(uid).map(|cidr| cidr.to_string()).unwrap_or_default();
        assert_eq!(["a", "b", "c"].map(allocate), ["fd00:42:0:2::/64", "fd00:42:0:3::/64", ""]);
    }

    #[test]
    fn a_cluster_cidr_that_cannot_be_divided_is_refused() {
        for cidr in ["10.42.0.0/25", "0.0.0.0/0", "fd00::/65", "fd00::/47"] {
            assert!(Allocator::new(cidr.parse().unwrap()).is_err(), "{cidr}");
        }
    }
}
