//! Tests of the plan, and of the controller under its role.
#![allow(clippy::unwrap_used)]

mod controller;
mod plans;
