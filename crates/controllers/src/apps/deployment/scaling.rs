//! Replica arithmetic of a Deployment: `maxSurge`, `maxUnavailable` and proportional scaling.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// Annotation on a ReplicaSet: the Deployment's `spec.replicas` when the ReplicaSet was last scaled.
pub(super) const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// Annotation on a ReplicaSet: the Deployment's `spec.replicas` plus `maxSurge` at that time.
pub(super) const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";

/// The Deployment's `spec.replicas`.
pub(super) fn desired_replicas(deployment: &Deployment) -> i32 {
    deployment.spec.replicas.unwrap_or(1)
}

/// Whether the strategy is `Recreate`: all old pods are deleted before new ones are created.
pub(super) fn is_recreate(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.strategy.as_ref();
    strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate")
}

/// Resolves an absolute number, or a percentage of `total` that is rounded up or down.
pub(crate) fn resolve_int_or_percent(value: Option<&IntOrString>, total: i32, round_up: bool, default: &IntOrString) -> i32 {
    match value.unwrap_or(default) {
        IntOrString::Int(number) => *number,
        IntOrString::String(text) => {
            let percent: i64 = text.trim_end_matches('%').parse().unwrap_or(0);
            let product = percent.saturating_mul(total.into());
            let rounded = if round_up { product.saturating_add(99).div_euclid(100) } else { product.div_euclid(100) };
            i32::try_from(rounded).unwrap_or(i32::MAX)
        }
    }
}

/// Resolves `maxSurge` and `maxUnavailable` to numbers of pods.
pub(super) fn surge_and_unavailable(deployment: &Deployment) -> (i32, i32) {
    if is_recreate(deployment) {
        return (0, 0);
    }
    let desired = desired_replicas(deployment);
    let strategy = deployment.spec.strategy.as_ref();
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let quarter = IntOrString::String("25%".to_owned());
    let surge = resolve_int_or_percent(rolling.and_then(|r| r.max_surge.as_ref()), desired, true, &quarter);
    let unavailable = resolve_int_or_percent(rolling.and_then(|r| r.max_unavailable.as_ref()), desired, false, &quarter);
    // With both at zero the rollout could never progress.
    let unavailable = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
    (surge, unavailable)
}

/// How many pods may be unavailable during a rollout.
pub(super) fn max_unavailable(deployment: &Deployment) -> i32 {
    let desired = desired_replicas(deployment);
    if is_recreate(deployment) || desired == 0 { 0 } else { surge_and_unavailable(deployment).1.min(desired) }
}

/// Replicas in a ReplicaSet's spec.
pub(super) fn size(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

/// Sum of the sizes.
pub(super) fn total<'a>(sets: impl IntoIterator<Item = &'a Arc<ReplicaSet>>) -> i32 {
    sets.into_iter().map(|set| size(set)).sum()
}

/// Available pods in a ReplicaSet's status.
pub(super) fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0)
}

fn annotation(set: &ReplicaSet, name: &str) -> Option<i32> {
    set.metadata.annotations.as_ref()?.get(name)?.parse().ok()
}

/// The value of the [`DESIRED_REPLICAS`] annotation.
pub(super) fn desired_annotation(set: &ReplicaSet) -> Option<i32> {
    annotation(set, DESIRED_REPLICAS)
}

/// How many pods may exist during a rollout: `spec.replicas` plus `maxSurge`.
pub(super) fn max_replicas(deployment: &Deployment) -> i32 {
    desired_replicas(deployment).saturating_add(surge_and_unavailable(deployment).0)
}

/// The size that the new ReplicaSet may be scaled to. `new_size` is its current size, or 0 if it does not exist yet.
/// `all` is the total size of all ReplicaSets.
pub(super) fn new_set_size(deployment: &Deployment, new_size: i32, all: i32) -> i32 {
    let desired = desired_replicas(deployment);
    if is_recreate(deployment) {
        return desired;
    }
    let allowed = max_replicas(deployment);
    if all >= allowed {
        return new_size;
    }
    new_size + (allowed - all).min(desired - new_size)
}

/// Whether the ReplicaSet has all of the Deployment's replicas, and all of them are available.
pub(super) fn is_saturated(deployment: &Deployment, set: Option<&Arc<ReplicaSet>>) -> bool {
    let desired = desired_replicas(deployment);
    set.is_some_and(|set| desired_annotation(set) == Some(desired) && size(set) == desired && available(set) == desired)
}

/// The ReplicaSet's share of `to_add` (negative when scaling down), in proportion to its size.
/// `added` is the part that other ReplicaSets have already been given.
pub(super) fn proportion(deployment: &Deployment, set: &ReplicaSet, to_add: i32, added: i32) -> i32 {
    if size(set) == 0 || to_add == 0 || to_add == added {
        return 0;
    }
    let share = share(deployment, set);
    let left = to_add - added;
    if to_add > 0 { share.min(left) } else { share.max(left) }
}

fn share(deployment: &Deployment, set: &ReplicaSet) -> i32 {
    let desired = desired_replicas(deployment);
    let size = size(set);
    if desired == 0 {
        return -size;
    }
    let maximum = max_replicas(deployment);
    let before = annotation(set, MAX_REPLICAS)
        .filter(|before| *before > 0)
        .or_else(|| deployment.status.as_ref().and_then(|status| status.replicas).filter(|before| *before > 0))
        .unwrap_or(maximum);
    let grown = (f64::from(size) * f64::from(maximum) / f64::from(before)).round();
    // Sizes are far below 2^31.
    #[allow(clippy::cast_possible_truncation)]
    let grown = grown as i32;
    grown - size
}
