//! End-to-end tests: real clusters of the whole binary, driven by real clients.
//!
//! All tests are in one executable, because most of the build time goes to the client library, which each executable would repeat.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod api;
mod cluster;
mod conformance;
mod etcd;
mod kubectl;
mod network;
mod node;
mod operations;
mod operator;
mod released;
mod workloads;
