//! Bytes that nobody meant: every reader of bytes from outside is a [`Target`], given what it would be given in good faith, changed at random.
//! It must answer, soon, with a value or an error: a panic, a hang, or memory without bound is a defect.
//!
//! The corpus is made anew for each run, by the writers of those bytes: the seeds. An input that turns out to be a defect belongs in
//! `corpus/TARGET/`. The tests [`play`] those, and then some random changes of the seeds, the same in every run. `make fuzz` looks for new
//! defects: with libFuzzer, which goes on from each input that has reached something new, and with checks for overflows.

mod credentials;
mod custom;
mod door;
mod history;
mod kinds;
mod memory;
mod mutate;
mod play;
mod seeds;
mod targets;

pub use play::{Outcome, judge, play};
pub use targets::{TARGETS, Target};
