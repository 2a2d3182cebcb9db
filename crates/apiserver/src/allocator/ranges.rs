//! The ranges that cluster IPs come from: the CIDRs of all ready ServiceCIDRs.

use super::{ServiceAllocator, random_order};
use crate::object_meta;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;
use tricorn_meta::{ServiceAddresses, Status};
use tricorn_registry::{ExtraOps, Freshness, Object, StoredResource};

/// The name of the default ServiceCIDR.
pub(super) const DEFAULT: &str = "kubernetes";
/// A sixteenth of each range, within these bounds, is meant for explicit requests. A range no larger than the minimum reserves nothing.
const MIN_STATIC_ADDRESSES: u128 = 16;
const MAX_STATIC_ADDRESSES: u128 = 256;

/// All addresses of a range, in the order in which they are assigned at random. The iterator is lazy, so a range can have any size.
pub(super) fn candidates(block: &ServiceAddresses) -> impl Iterator<Item = IpAddr> {
    let count = block.count();
    let reserved = if count <= MIN_STATIC_ADDRESSES { 0 } else { count.div_ceil(16).clamp(MIN_STATIC_ADDRESSES, MAX_STATIC_ADDRESSES) };
    random_order(0..count, reserved).filter_map(|index| block.get(index))
}

/// A CIDR that addresses may be allocated from, with the cached ServiceCIDR that lists it.
pub(super) struct ReadyRange {
    pub block: ServiceAddresses,
    name: String,
    revision: i64,
}

impl ReadyRange {
    /// The precondition that the ServiceCIDR is unchanged, so that nothing is allocated from one that is being deleted.
    pub(super) fn condition(&self, ranges: &StoredResource) -> ExtraOps {
        let mut conditions = ExtraOps::default();
        conditions.require_unchanged(ranges, "", &self.name, self.revision);
        conditions
    }
}

impl ServiceAllocator {
    fn ready_ranges(&self, ranges: &[Arc<Object>]) -> Vec<ReadyRange> {
        let ready = ranges.iter().filter(|range| is_ready(range.value())).flat_map(|range| {
            let blocks = range.value()["spec"]["cidrs"].as_array().into_iter().flatten();
            let blocks = blocks.filter_map(|cidr| ServiceAddresses::parse(cidr.as_str()?));
            blocks.map(move |block| ReadyRange { block, name: range.name().to_owned(), revision: range.revision() })
        });
        let mut ready: Vec<ReadyRange> = ready.collect();
        // The first Services may be created before the default ServiceCIDR is.
        if !ranges.iter().any(|range| range.name() == DEFAULT) {
            ready.extend(self.blocks.iter().map(|block| ReadyRange { block: block.clone(), name: DEFAULT.to_owned(), revision: 0 }));
        }
        ready
    }

    /// Returns the first result of `find` over the ready ranges. A miss is retried with a consistent read, so a stale cache never fails a
    /// request.
    pub(super) async fn find_in_ready_ranges<T>(&self, find: impl Fn(&ReadyRange) -> Option<T>) -> Result<Option<T>, Status> {
        for version in [Freshness::Any, Freshness::Latest] {
            if version == Freshness::Latest {
                // Bring the cache up to date, so that released addresses look free.
                self.storage.list_all(&self.addresses, version).await?;
            }
            let ranges = self.storage.list_all(&self.ranges, version).await?;
            if let Some(found) = self.ready_ranges(&ranges).iter().find_map(&find) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}

/// Whether addresses may be allocated from a ServiceCIDR. The default one counts as ready even without the condition.
fn is_ready(range: &Value) -> bool {
    let mut conditions = range["status"]["conditions"].as_array().into_iter().flatten();
    let ready = conditions.find(|condition| condition["type"] == "Ready").map(|condition| condition["status"] == "True");
    !object_meta::is_terminating(range) && ready.unwrap_or_else(|| object_meta::text(range, "name") == DEFAULT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_cover_the_range_with_static_addresses_last() {
        // The CIDR, its number of addresses, and how many of them come last.
        for (cidr, count, reserved) in [
            ("10.1.0.0/16", 65534, 256),
            ("10.1.0.0/22", 1022, 64),
            ("10.1.2.0/24", 254, 16),
            ("10.1.2.0/27", 30, 16),
            ("10.1.2.0/28", 14, 0),
            ("10.1.2.4/30", 2, 0),
            ("10.1.2.4/31", 0, 0),
            ("10.1.2.4/32", 0, 0),
            ("255.255.255.255/32", 0, 0),
            ("fd00::/112", 65535, 256),
            ("fd00::/123", 31, 16),
            ("fd00::/124", 15, 0),
        ] {
            let block = ServiceAddresses::parse(cidr).unwrap();
            let mut given: Vec<IpAddr> = candidates(&block).collect();
            assert_eq!(given.len(), count, "{cidr}");
            let (early, late) = given.split_at(count - reserved);
            assert!(late.iter().max() <= early.iter().min(), "{cidr}");
            given.sort_unstable();
            assert_eq!(given, (0..block.count()).filter_map(|index| block.get(index)).collect::<Vec<_>>(), "{cidr}");
        }
    }
}
