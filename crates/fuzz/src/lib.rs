//! Bytes that nobody meant: every reader of bytes from outside is a [`Target`], given what it would be given in good faith, changed at random.
//! It must answer, soon, with a value or an error: a panic, a hang, or memory without bound is a defect.
//!
//! The corpus is made anew for each run, by the writers of those bytes: the seeds. An input that turns out to be a defect belongs in
//! `corpus/TARGET/`, and is played first; none lies there now. The random ones are the same in every run with the same seed. There is no
//! feedback from coverage: seeds that reach deep are what makes up for it.

mod credentials;
mod custom;
mod door;
mod memory;
mod mutate;
mod play;
mod seeds;
mod targets;

pub use play::{Outcome, play};
pub use targets::{TARGETS, Target};
