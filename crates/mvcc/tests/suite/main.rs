//! Tests of the state machine through its public API: revisions, transactions, leases and permissions.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod auth;
mod malformed;
mod model;
mod rows;
mod semantics;
