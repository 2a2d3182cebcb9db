//! Jobs: pods that run to completion, each counted exactly once.

mod backoff;
mod indexes;
mod plan;
mod policy;
mod runner;
#[cfg(test)]
mod tests;
pub(crate) mod ttl;

pub(crate) use runner::run;
