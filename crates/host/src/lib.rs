//! The machine that Tricorn runs on: checks before an installation, and the removal of one. This crate does not talk to a cluster.

pub mod doctor;
pub mod uninstall;

// Only unifies Cargo's features.
#[cfg(test)]
use workspace_hack as _;
