//! What all controllers share: the builder that wires one, the manager that runs them, and helpers for pods and owners.

mod backoff;
mod builder;
#[cfg(test)]
pub(crate) mod harness;
#[cfg(test)]
pub(crate) mod log_capture;
mod manager;
#[cfg(test)]
mod tests;

pub(crate) mod conditions;
pub(crate) mod discovery;
pub(crate) mod expectations;
pub(crate) mod labels;
pub(crate) mod own_writes;
pub(crate) mod owners;
pub(crate) mod pacer;
pub(crate) mod parallelize;
pub(crate) mod pod_control;
pub(crate) mod pods;
pub(crate) mod templates;

pub(crate) use builder::Builder;
pub(crate) use manager::{Context, ControllerError, Manager};
pub use manager::{Environment, manager_user};
