//! Tests of the rule compiler, and of its rules in a real kernel.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod compile;
mod kernel;
