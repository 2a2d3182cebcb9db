//! The Job controller: runs pods to completion, and counts each finished pod exactly once.

mod backoff;
mod controller;
mod indexes;
mod plan;
mod policy;
#[cfg(test)]
mod tests;
pub(crate) mod ttl;

pub(crate) use controller::run;
