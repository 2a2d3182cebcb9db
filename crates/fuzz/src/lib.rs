//! Fuzzing. Every parser of untrusted input is a [`Target`], which is fed random mutations of valid input. It must return a value or an
//! error promptly: a panic, a hang or unbounded memory use is a defect. No other crate may depend on this one.
//!
//! The seed corpus is generated for each run by the code that writes these formats. An input that exposed a defect belongs in
//! `corpus/TARGET/`. The tests [`run`] those inputs and then a fixed sequence of mutations. `make fuzz` searches for new defects with
//! coverage-guided libFuzzer and overflow checks.

mod cel;
mod commands;
mod credentials;
mod custom;
mod etcd_api;
mod kinds;
mod memory;
mod mutate;
mod run;
mod seeds;
mod targets;

pub use run::{Outcome, run, run_input};
pub use targets::{TARGETS, Target};
