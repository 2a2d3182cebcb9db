//! Integration tests of the store, with single members and with clusters.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod auth;
mod backpressure;
mod backup;
mod cluster;
mod corrupt_log;
mod corruption;
mod disk_space;
mod engines;
mod failing_disk;
mod latency;
mod lost_quorum;
mod membership;
mod repair;
mod replication;
mod single;
