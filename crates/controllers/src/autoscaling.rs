//! The HorizontalPodAutoscaler: `metrics` turns each metric into a replica count with `calculator`, and `behavior` limits the change.

mod api;
mod behavior;
mod calculator;
mod controller;
mod metrics;
#[cfg(test)]
mod tests;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("horizontal-pod-autoscaler", controller::run);
}
