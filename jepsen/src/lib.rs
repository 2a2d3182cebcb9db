//! A Jepsen-style consistency suite. Clients run a workload against a real cluster while a nemesis injects faults, and checkers then search
//! the recorded history for anomalies.
//!
//! This crate must not link a server: it uses only public APIs, so it can test any implementation of them. Checkers do no I/O and read no
//! clock, so a saved history can be checked again.

pub mod check;
mod diagnostics;
mod final_reads;
pub mod history;
pub mod kv;
pub mod logs;
pub mod nemesis;
pub mod report;
pub mod run;
pub mod shim;
pub mod target;
pub mod workload;
