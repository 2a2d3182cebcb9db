//! The Deployment controller: keeps one ReplicaSet per pod template, and rolls the replicas over to the newest.

mod conditions;
mod controller;
mod plan;
mod revisions;
mod scaling;
mod status;
#[cfg(test)]
mod tests;

pub(crate) use controller::run;
pub(crate) use scaling::resolve_int_or_percent;
