//! Deterministic simulation of the store: complete members, with Raft, log, state machine, watches and leases, run on a simulated network,
//! disks and clock under injected faults.
//!
//! A seed determines a run, down to the last step. The [`checker`] observes what members write to their disks and what clients receive,
//! keeps a [`model`] of the committed log, and evaluates the [`invariants`]. This crate must not depend on the store's internals: it uses
//! only the public API and the written data. It shares only the MVCC state machine, which has its own tests.

pub mod checker;
pub mod clients;
pub mod cluster;
pub mod disk;
pub mod entropy;
pub mod event;
pub mod invariants;
pub mod link;
pub mod model;
pub mod nemesis;
pub mod network;
pub mod plan;
pub mod rng;
pub mod run;
pub mod runner;
pub mod trace;
pub mod watches;
