//! Follows the thresholds of one pressure condition through time. This is pure: observations and the time come in as arguments.

use std::time::Duration;

use tokio::time::Instant;

use super::config::{EvictionConfig, Threshold};
use super::signal::{Condition, Observation};

/// The bounds of the time between two measurements. Within them, it is the least time in which a pod could reach a threshold.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two measurements of a threshold that is met.
const MET_INTERVAL: Duration = Duration::from_secs(1);

/// A threshold that calls for an eviction.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Shortage {
    pub threshold: Threshold,
    pub observation: Observation,
}

impl Shortage {
    pub fn is_hard(&self) -> bool {
        self.threshold.grace_period.is_none()
    }

    /// How much has to be freed to end it.
    pub fn missing(&self) -> u64 {
        let Observation { available, capacity, .. } = self.observation;
        let reclaim = self.threshold.minimum_reclaim.map_or(0, |amount| amount.of(capacity));
        self.threshold.amount.of(capacity).saturating_add(reclaim).saturating_sub(available)
    }
}

/// What follows from one measurement.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Assessment {
    /// The value of the Node's condition.
    pub is_under_pressure: bool,
    /// The most urgent threshold that has been met for its grace period.
    pub shortage: Option<Shortage>,
    /// When to measure again.
    pub interval: Duration,
}

#[derive(Debug)]
struct Tracked {
    threshold: Threshold,
    met_since: Option<Instant>,
    /// Whether its grace period has passed. From then on the minimum reclaim applies.
    is_reclaiming: bool,
}

#[derive(Debug)]
pub(super) struct Tracker {
    thresholds: Vec<Tracked>,
    transition_period: Duration,
    last_met: Option<Instant>,
}

impl Tracker {
    /// `None` if the condition has no thresholds.
    pub fn new(config: &EvictionConfig, condition: Condition) -> Option<Self> {
        let own = config.enforced().filter(|threshold| threshold.signal.condition() == condition);
        let mut thresholds: Vec<_> = own.map(|threshold| Tracked { threshold, met_since: None, is_reclaiming: false }).collect();
        thresholds.sort_by_key(|tracked| tracked.threshold.grace_period.is_some());
        (!thresholds.is_empty()).then_some(Self { thresholds, transition_period: config.pressure_transition_period, last_met: None })
    }

    pub fn assess(&mut self, observations: &[Observation], now: Instant) -> Assessment {
        let (mut shortage, mut interval) = (None, MAX_INTERVAL);
        for tracked in &mut self.thresholds {
            let threshold = tracked.threshold;
            let Some(&observation) = observations.iter().find(|observation| observation.signal == threshold.signal) else { continue };
            let reclaim = threshold.minimum_reclaim.filter(|_| tracked.is_reclaiming).map_or(0, |amount| amount.of(observation.capacity));
            if let Some(headroom) = observation.available.checked_sub(threshold.amount.of(observation.capacity).saturating_add(reclaim)) {
                (tracked.met_since, tracked.is_reclaiming) = (None, false);
                interval = interval.min(Duration::from_secs_f64(headroom as f64 / threshold.signal.fastest_use_per_second() as f64));
                continue;
            }
            tracked.is_reclaiming = now - *tracked.met_since.get_or_insert(now) >= threshold.grace_period.unwrap_or_default();
            shortage = shortage.or(tracked.is_reclaiming.then_some(Shortage { threshold, observation }));
            (self.last_met, interval) = (Some(now), interval.min(MET_INTERVAL));
        }
        let is_under_pressure = self.last_met.is_some_and(|met| now - met <= self.transition_period);
        Assessment { is_under_pressure, shortage, interval: interval.max(MIN_INTERVAL) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::{EvictionFlags, Signal};

    #[test]
    fn grace_period_minimum_reclaim_and_transition_period_apply_in_turn() {
        let flags = EvictionFlags {
            hard: Some("pid.available<10"),
            soft: Some("pid.available<10%"),
            soft_grace_period: Some("pid.available=30s"),
            minimum_reclaim: Some("pid.available=50"),
            pressure_transition_period: Some(Duration::from_secs(60)),
            ..Default::default()
        };
        let (mut tracker, start) = (Tracker::new(&EvictionConfig::parse(flags).unwrap(), Condition::Pid).unwrap(), Instant::now());
        for (second, available, is_under_pressure, is_hard) in [
            (0, 100, false, None),
            (1, 99, true, None),
            (20, 120, true, None),
            (21, 99, true, None),
            (50, 99, true, None),
            (51, 99, true, Some(false)),
            (52, 9, true, Some(true)),
            (53, 59, true, Some(true)),
            (54, 149, true, Some(false)),
            (55, 150, true, None),
            (113, 120, true, None),
            (115, 120, false, None),
        ] {
            let found =
                tracker.assess(&[Observation { signal: Signal::Pids, available, capacity: 1000 }], start + Duration::from_secs(second));
            assert_eq!((found.is_under_pressure, found.shortage.map(|it| it.is_hard())), (is_under_pressure, is_hard), "second {second}");
        }
    }

    #[test]
    fn measurements_quicken_near_a_threshold() {
        let mut tracker = Tracker::new(&EvictionConfig::default(), Condition::Memory).unwrap();
        let intervals = [60_000, 2148, 356, 101, 99].map(|mebibytes: u64| {
            let observation = Observation { signal: Signal::AllocatableMemory, available: mebibytes << 20, capacity: 64 << 30 };
            tracker.assess(&[observation], Instant::now()).interval.as_millis()
        });
        assert_eq!(intervals, [10_000, 2000, 250, 50, 1000]);
        assert!(Tracker::new(&EvictionConfig::default(), Condition::Pid).is_none());
    }
}
