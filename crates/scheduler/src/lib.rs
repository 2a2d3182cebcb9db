//! The scheduler: assigns a node to every pod that has none.
//!
//! Informers send changes through a channel to one loop (`run`), which owns the cache and the queue. Each pod passes through the plugins
//! (`plugins`) of its profile (`config`) in upstream's stages (`framework`). Decisions are pure (`scheduler`); API writes (`actions`) and calls
//! to extenders (`extender`) run in other tasks.
//! This crate reaches the cluster only through the Kubernetes API. It must not depend on the registry, the store or the kubelet.

mod actions;
mod cache;
mod config;
mod extender;
mod framework;
mod metrics;
mod plugins;
mod queue;
mod run;
mod scheduler;
#[cfg(test)]
mod testing;

pub use config::{Config, ConfigError};
pub use metrics::register_metrics;
pub use run::{Context, run};

/// The name of the default profile, and the field manager of all writes.
const SCHEDULER_NAME: &str = "default-scheduler";
