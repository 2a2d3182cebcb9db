//! Bipartite matching of requests to devices, by augmenting paths.

use std::collections::HashMap;

/// How many devices a request needs, and those that it could have.
pub(super) type Demand = (usize, Vec<usize>);

/// Whether every demand can get its devices, with no device going to two.
pub(super) fn can_serve_all(demands: &[Demand]) -> bool {
    let mut holders = HashMap::new();
    (0..demands.len())
        .all(|demand| (0..demands[demand].0).all(|_| grant_one(demand, demands, &mut holders, &mut vec![false; demands.len()])))
}

/// Gives a demand one more device: a free one, or one whose holder can get another.
fn grant_one(demand: usize, demands: &[Demand], holders: &mut HashMap<usize, usize>, visited: &mut [bool]) -> bool {
    visited[demand] = true;
    let devices = || demands[demand].1.iter().copied();
    let free = devices().find(|device| !holders.contains_key(device));
    let device = free.or_else(|| {
        devices().find(|device| {
            holders.get(device).copied().is_some_and(|holder| !visited[holder] && grant_one(holder, demands, holders, visited))
        })
    });
    device.map(|device| holders.insert(device, demand)).is_some()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_halls_theorem(sets in proptest::collection::vec((1..3_usize, 0..128_u32), 0..5)) {
            let members = |set: u32| (0..7_usize).filter(|device| set & (1 << device) != 0).collect();
            let demands: Vec<Demand> = sets.iter().map(|&(count, set)| (count, members(set))).collect();
            let expected = (0..1_u32 << sets.len()).all(|subset| {
                let chosen = sets.iter().enumerate().filter(|(index, _)| subset & (1 << index) != 0);
                let (needed, union) = chosen.fold((0, 0_u32), |(needed, union), (_, &(count, set))| (needed + count, union | set));
                needed <= union.count_ones() as usize
            });
            prop_assert_eq!(can_serve_all(&demands), expected);
        }
    }
}
