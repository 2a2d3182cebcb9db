//! The machine that Tricorn runs on: checks before an installation, its systemd units, and the removal of an installation. This crate does
//! not talk to a cluster.

pub mod doctor;
pub mod systemd;
pub mod uninstall;

// Only unifies Cargo's features.
#[cfg(test)]
use workspace_hack as _;
