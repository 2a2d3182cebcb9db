//! Limits a recommendation by the stabilization windows, the scaling policies and the replica bounds.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec};
use tokio::time::Instant;
use tricorn_client::pod_resources::scaled;

const DEFAULT_SCALE_DOWN_WINDOW: Duration = Duration::from_mins(5);
const DEFAULT_TOLERANCE: f64 = 0.1;
/// The longest `periodSeconds` that validation allows.
const MAX_POLICY_PERIOD: Duration = Duration::from_mins(30);
/// Without a `behavior`, one step may double the replicas or reach this number.
const MIN_SCALE_UP_LIMIT: i32 = 4;

/// The reason and the message of a condition.
pub(super) type Explanation = (&'static str, &'static str);

const READY: Explanation = ("ReadyForNewScale", "recommended size matches current size");
const UP_STABILIZED: Explanation =
    ("ScaleUpStabilized", "recent recommendations were lower than current one, applying the lowest recent recommendation");
const DOWN_STABILIZED: Explanation =
    ("ScaleDownStabilized", "recent recommendations were higher than current one, applying the highest recent recommendation");
const TOO_MANY: Explanation = ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW: Explanation = ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const UP_LIMIT: Explanation = ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const DOWN_LIMIT: Explanation = ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");
pub(super) const WITHIN_RANGE: Explanation = ("DesiredWithinRange", "the desired count is within the acceptable range");

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) replicas: i32,
    /// For the condition AbleToScale.
    pub(super) stabilization: Explanation,
    /// For the condition ScalingLimited, if a limit applied.
    pub(super) limit: Option<Explanation>,
}

/// The rules for scaling down and up.
fn rules(spec: &HorizontalPodAutoscalerSpec) -> (Option<&HPAScalingRules>, Option<&HPAScalingRules>) {
    spec.behavior.as_ref().map(|behavior| (behavior.scale_down.as_ref(), behavior.scale_up.as_ref())).unwrap_or_default()
}

/// The tolerances for scaling down and up.
pub(super) fn tolerance(spec: &HorizontalPodAutoscalerSpec) -> (f64, f64) {
    let of = |rules: Option<&HPAScalingRules>| {
        let configured = rules.and_then(|rules| rules.tolerance.as_ref());
        configured.map_or(DEFAULT_TOLERANCE, |tolerance| scaled(tolerance, 1_000_000) as f64 / 1e6)
    };
    let (down, up) = rules(spec);
    (of(down), of(up))
}

fn seconds(count: i32) -> Duration {
    Duration::from_secs(count.unsigned_abs().into())
}

/// What one autoscaler has recently recommended and done.
#[derive(Clone, Debug)]
pub(super) struct History {
    recommendations: Vec<(Instant, i32)>,
    /// Replicas that were added, or removed if negative.
    changes: Vec<(Instant, i32)>,
    /// When an earlier leader last scaled the target, by an unknown amount.
    inherited_change: Option<Instant>,
}

impl History {
    /// The history of an autoscaler that this leader sees for the first time. It assumes that the current replicas were just recommended,
    /// and that the last change used up what the policies allow. So a change of leader delays scaling, and never hastens it.
    pub(super) fn new(replicas: i32, last_scaled: Option<Instant>, now: Instant) -> Self {
        Self { recommendations: vec![(now, replicas)], changes: Vec::new(), inherited_change: last_scaled }
    }

    pub(super) fn record_change(&mut self, change: i32, now: Instant) {
        self.changes.retain(|(at, _)| now - *at < MAX_POLICY_PERIOD);
        self.changes.push((now, change));
    }

    /// Records that the metrics call for `recommended` replicas, and decides how many there will be. `current` is within the spec's bounds.
    pub(super) fn decide(&mut self, spec: &HorizontalPodAutoscalerSpec, current: i32, recommended: i32, now: Instant) -> Decision {
        let (down, up) = rules(spec);
        let window = |rules: Option<&HPAScalingRules>| rules?.stabilization_window_seconds.map(seconds);
        let (down_window, up_window) = (window(down).unwrap_or(DEFAULT_SCALE_DOWN_WINDOW), window(up).unwrap_or_default());
        self.recommendations.retain(|(at, _)| now - *at < down_window.max(up_window));
        let recent =
            |window: Duration| self.recommendations.iter().filter(move |(at, _)| now - *at < window).map(|(_, replicas)| *replicas);
        let (lowest, highest) = (recent(up_window).fold(recommended, i32::min), recent(down_window).fold(recommended, i32::max));
        self.recommendations.push((now, recommended));
        let stable = if spec.behavior.is_some() { current.clamp(lowest, highest) } else { highest };
        let stabilization = match stable.cmp(&recommended) {
            std::cmp::Ordering::Equal => READY,
            std::cmp::Ordering::Less => UP_STABILIZED,
            std::cmp::Ordering::Greater => DOWN_STABILIZED,
        };
        let (min, max) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
        let ceiling = self.reach(up, 1, current, now).unwrap_or_else(|| current.saturating_mul(2).max(MIN_SCALE_UP_LIMIT));
        let floor = self.reach(down, -1, current, now).unwrap_or(0);
        let (replicas, limit) = match stable {
            _ if stable > ceiling && ceiling < max => (ceiling, Some(UP_LIMIT)),
            _ if stable > max => (max, Some(TOO_MANY)),
            _ if stable < floor && floor > min => (floor, Some(DOWN_LIMIT)),
            _ if stable < min => (min, Some(TOO_FEW)),
            _ => (stable, None),
        };
        Decision { replicas, stabilization, limit }
    }

    /// The replicas that the policies allow now, upwards if `sign` is 1 and downwards if it is -1. `None` if there are no policies.
    fn reach(&self, rules: Option<&HPAScalingRules>, sign: i64, current: i32, now: Instant) -> Option<i32> {
        let current = i64::from(current);
        let step = |policy: &HPAScalingPolicy| {
            let is_recent = |at: Instant| now - at < seconds(policy.period_seconds);
            if self.inherited_change.is_some_and(is_recent) {
                return 0;
            }
            let start = current - self.changes.iter().filter(|(at, _)| is_recent(*at)).map(|(_, change)| i64::from(*change)).sum::<i64>();
            let value = i64::from(policy.value);
            let allowed = if policy.type_ == "Percent" { start.saturating_mul(value).saturating_add(99) / 100 } else { value };
            (allowed - sign * (current - start)).max(0)
        };
        let steps = rules?.policies.iter().flatten().map(step);
        let step = match rules?.select_policy.as_deref() {
            Some("Disabled") => 0,
            Some("Min") => steps.min()?,
            _ => steps.max()?,
        };
        Some(i32::try_from((current + sign * step).max(0)).unwrap_or(i32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn spec(behavior: &Value) -> HorizontalPodAutoscalerSpec {
        from_value(json!({"scaleTargetRef": {}, "minReplicas": 2, "maxReplicas": 40, "behavior": behavior})).unwrap()
    }

    /// The replicas after each recommendation. They are a minute apart, and start from 10 replicas.
    fn replay(behavior: &Value, was_just_scaled: bool, recommendations: &[i32]) -> Vec<i32> {
        let (spec, mut now, mut current) = (spec(behavior), Instant::now(), 10);
        let mut history = History::new(current, was_just_scaled.then_some(now), now);
        let step = |recommended: &i32| {
            now += Duration::from_mins(1);
            let replicas = history.decide(&spec, current, *recommended, now).replicas;
            history.record_change(replicas - current, now);
            current = replicas;
            replicas
        };
        recommendations.iter().map(step).collect()
    }

    #[test]
    fn windows_policies_and_bounds_limit_the_replicas() {
        let rules = |window: i32, select: &str, period: i32| {
            let policies =
                [("Pods", 2), ("Percent", 45)].map(|(kind, value)| json!({"type": kind, "value": value, "periodSeconds": period}));
            json!({"stabilizationWindowSeconds": window, "selectPolicy": select, "policies": policies})
        };
        for (behavior, was_just_scaled, recommendations, expected) in [
            (json!(null), false, &[99, 99, 99][..], &[20, 40, 40][..]),
            (json!(null), false, &[5, 1, 1, 1, 1, 1], &[10, 10, 10, 10, 5, 2]),
            (json!({"scaleUp": rules(0, "Max", 60)}), false, &[99, 99], &[15, 22]),
            (json!({"scaleUp": rules(0, "Min", 120)}), false, &[99, 99, 99], &[12, 12, 14]),
            (json!({"scaleUp": rules(0, "Min", 120)}), true, &[99, 99, 99], &[10, 12, 12]),
            (json!({"scaleUp": rules(150, "Max", 60)}), false, &[12, 14, 13, 14], &[10, 10, 12, 13]),
            (json!({"scaleDown": rules(0, "Max", 60)}), false, &[0, 0, 0], &[5, 2, 2]),
            (json!({"scaleDown": rules(0, "Min", 120)}), false, &[0, 0, 0], &[8, 8, 6]),
            (json!({"scaleDown": rules(0, "Disabled", 60)}), false, &[0], &[10]),
        ] {
            assert_eq!(replay(&behavior, was_just_scaled, recommendations), expected, "{behavior}");
        }
    }

    #[test]
    fn a_decision_names_what_held_it_back() {
        let now = Instant::now();
        for (current, recommended, stabilization, limit) in
            [(10, 12, READY, None), (10, 3, DOWN_STABILIZED, None), (10, 30, READY, Some(UP_LIMIT)), (30, 50, READY, Some(TOO_MANY))]
        {
            let decision = History::new(current, None, now).decide(&spec(&Value::Null), current, recommended, now);
            assert_eq!((decision.stabilization, decision.limit), (stabilization, limit));
        }
    }

    #[test]
    fn each_direction_has_its_own_tolerance() {
        assert_eq!(tolerance(&spec(&json!({"scaleUp": {"tolerance": "0.02"}}))), (0.1, 0.02));
    }
}
