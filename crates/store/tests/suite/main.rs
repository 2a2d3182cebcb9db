//! The store: one member and three.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod auth;
mod backup;
mod damage;
mod damaged_log;
mod distance;
mod engines;
mod failing_disk;
mod group;
mod group_of_three;
mod lost_quorum;
mod membership;
mod mending;
mod pressure;
mod room;
mod single;
