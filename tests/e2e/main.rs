//! Real clusters of the whole binary, driven by real clients.
//!
//! All tests are one program, since most of building one is the client library, which each would have of its own.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod answers;
mod application;
mod audit;
mod backup;
mod bench;
mod clients;
mod conformance;
mod controllers;
mod cronjobs;
mod disruption;
mod dns;
mod encryption;
mod etcd;
mod etcd_clients;
mod etcd_kills;
mod failover;
mod follower;
mod garbage;
mod kubectl;
mod operator;
mod pods;
mod registries;
mod released;
mod scheduling;
mod up_and_down;
mod upgrades;
mod upstream;
mod volumes;
mod web;
