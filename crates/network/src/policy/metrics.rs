//! The metrics of NetworkPolicy enforcement.

use std::collections::BTreeMap;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tricorn_meta::IpFamily;

use super::rules::DROP_CHAINS;
use super::spec::Direction;
use crate::kernel::iptables::packet_counts;

pub struct Metrics {
    pub sync_duration: Histogram,
    pub sync_failures: Counter,
    dropped: Family<[(&'static str, &'static str); 2], Counter>,
    /// The kernel's counter of each chain at the last reading.
    readings: BTreeMap<(IpFamily, &'static str), u64>,
}

impl Metrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            sync_duration: Histogram::new(exponential_buckets(0.000_25, 2.0, 16)),
            sync_failures: Counter::default(),
            dropped: Family::default(),
            readings: BTreeMap::new(),
        };
        let registry = registry.sub_registry_with_prefix("tricorn_network_policy");
        registry.register("dropped_packets", "Packets that NetworkPolicy enforcement dropped", metrics.dropped.clone());
        registry.register("sync_duration_seconds", "Time to compile changes and write them to the kernel", metrics.sync_duration.clone());
        registry.register("sync_failures", "Writes to the kernel that failed", metrics.sync_failures.clone());
        metrics
    }

    /// Adds the packets that the kernel has dropped since the last reading.
    pub async fn read_drops(&mut self, families: Vec<IpFamily>) {
        for family in families {
            for (table, chain, direction) in DROP_CHAINS {
                match packet_counts(family, table, chain).await {
                    Ok(rules) => self.record(family, chain, direction, rules.iter().map(|(_, packets)| packets).sum()),
                    Err(error) => tracing::debug!(%error, chain, "failed to read the count of dropped packets"),
                }
            }
        }
    }

    fn record(&mut self, family: IpFamily, chain: &'static str, direction: Direction, packets: u64) {
        let before = self.readings.insert((family, chain), packets).unwrap_or_default();
        let direction = if direction == Direction::Ingress { "ingress" } else { "egress" };
        // A lower count means that the chain was written again, and has counted from zero.
        let new = packets.checked_sub(before).unwrap_or(packets);
        self.dropped.get_or_create(&[("direction", direction), ("family", family.as_str())]).inc_by(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_of_drops_survives_a_reset_of_the_kernels_counter() {
        let mut metrics = Metrics::register(&mut Registry::default());
        for packets in [5, 7, 0, 3] {
            metrics.record(IpFamily::V6, "chain", Direction::Egress, packets);
        }
        assert_eq!(metrics.dropped.get_or_create(&[("direction", "egress"), ("family", "IPv6")]).get(), 10);
    }
}
