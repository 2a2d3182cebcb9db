//! The scheduler: assigns a node to every pod that has none.
//!
//! Informers send changes through a channel to one loop (`run`), which owns the cache and the queue. Each pod passes through a static list of
//! plugins (`plugins`) in upstream's stages (`framework`). Decisions are pure (`scheduler`); API writes run in other tasks (`actions`).
//! This crate reaches the cluster only through the Kubernetes API. It must not depend on the registry, the store or the kubelet.

mod actions;
mod cache;
mod framework;
mod metrics;
mod plugins;
mod queue;
mod run;
mod scheduler;
#[cfg(test)]
mod testing;

pub use metrics::register_metrics;
pub use run::{Context, run};

/// Pods that name this scheduler, or none, are scheduled here.
const SCHEDULER_NAME: &str = "default-scheduler";
