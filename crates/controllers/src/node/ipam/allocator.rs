//! Tracks which blocks of the cluster CIDR nodes use. Pure.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::ops::Range;

use ipnet::Ipv4Net;

/// The cluster CIDR has at most 2 to this power blocks, as upstream.
const MAX_BLOCK_BITS: u8 = 16;

/// The cluster CIDR, divided into blocks of equal size.
#[derive(Debug)]
pub(super) struct Allocator {
    cluster: Ipv4Net,
    prefix_len: u8,
    /// How many nodes use each block. CIDRs that were set by hand may overlap.
    users: Vec<u32>,
    /// The blocks of each node, by its UID.
    blocks: HashMap<String, Range<usize>>,
}

impl Allocator {
    pub(super) fn new(cluster_cidr: &str, prefix_len: u8) -> Result<Self, String> {
        let cluster: Ipv4Net = cluster_cidr.parse().map_err(|_| format!("the cluster CIDR {cluster_cidr:?} is not an IPv4 network"))?;
        let bits = prefix_len.checked_sub(cluster.prefix_len()).filter(|bits| *bits <= MAX_BLOCK_BITS && prefix_len <= 30);
        let bits =
            bits.ok_or_else(|| format!("the cluster CIDR {cluster_cidr} cannot be divided into node CIDRs of size /{prefix_len}"))?;
        Ok(Self { cluster: cluster.trunc(), prefix_len, users: vec![0; 1 << bits], blocks: HashMap::new() })
    }

    /// Records that a node has `cidr`. It takes every block that it overlaps, whatever its size.
    pub(super) fn occupy(&mut self, uid: &str, cidr: Ipv4Net) {
        self.release(uid);
        let (first, last) = (cidr.network().max(self.cluster.network()), cidr.broadcast().min(self.cluster.broadcast()));
        if first <= last {
            self.take(uid, self.block_of(first)..self.block_of(last) + 1);
        }
    }

    pub(super) fn release(&mut self, uid: &str) {
        for block in self.blocks.remove(uid).unwrap_or_default() {
            self.users[block] -= 1;
        }
    }

    /// Reserves the lowest free block for a node. Asking again gives the same block, since a failed write may have been stored.
    pub(super) fn allocate(&mut self, uid: &str) -> Option<Ipv4Net> {
        if !self.blocks.contains_key(uid) {
            let free = self.users.iter().position(|users| *users == 0)?;
            self.take(uid, free..free + 1);
        }
        let offset = u32::try_from(self.blocks.get(uid)?.start).ok()?.unbounded_shl(self.host_bits());
        Ipv4Net::new(Ipv4Addr::from_bits(self.cluster.network().to_bits() + offset), self.prefix_len).ok()
    }

    fn take(&mut self, uid: &str, blocks: Range<usize>) {
        self.users[blocks.clone()].iter_mut().for_each(|users| *users += 1);
        self.blocks.insert(uid.to_owned(), blocks);
    }

    fn block_of(&self, address: Ipv4Addr) -> usize {
        (address.to_bits() - self.cluster.network().to_bits()).unbounded_shr(self.host_bits()) as usize
    }

    fn host_bits(&self) -> u32 {
        32 - u32::from(self.prefix_len)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn no_block_is_given_out_that_overlaps_the_cidr_of_a_node() {
        let mut allocator = Allocator::new("10.42.0.0/21", 24).unwrap();
        for (uid, cidr) in [("large", "10.42.0.0/22"), ("small", "10.42.4.128/25"), ("same", "10.42.4.0/25"), ("outside", "10.43.0.0/24")] {
            allocator.occupy(uid, cidr.parse().unwrap());
        }
        allocator.release("same");
        let mut allocate = |uid| allocator.allocate(uid).map(|cidr| cidr.to_string()).unwrap_or_default();
        assert_eq!(["a", "b", "a", "c", "d"].map(&mut allocate), ["10.42.5.0/24", "10.42.6.0/24", "10.42.5.0/24", "10.42.7.0/24", ""]);
        allocator.release("large");
        assert_eq!(allocator.allocate("d").unwrap().to_string(), "10.42.0.0/24");
    }

    #[test]
    fn a_cluster_cidr_that_cannot_be_divided_is_refused() {
        for (cidr, prefix_len) in [("10.42.0.0", 24), ("pods/16", 24), ("10.42.0.0/16", 12), ("10.42.0.0/16", 31), ("0.0.0.0/0", 24)] {
            assert!(Allocator::new(cidr, prefix_len).is_err(), "{cidr} {prefix_len}");
        }
    }
}
