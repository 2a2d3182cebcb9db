//! Real clusters of the whole binary, driven by real clients.
//!
//! All tests are one program, since most of building one is the client library, which each would have of its own.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod answers;
mod audit;
mod backup;
mod bench;
mod clients;
mod conformance;
mod encryption;
mod etcd;
mod etcd_clients;
mod etcd_kills;
mod failover;
mod follower;
mod kubectl;
mod operator;
mod pods;
mod up_and_down;
mod upgrades;
mod upstream;
mod web;
