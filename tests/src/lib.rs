//! Fixtures for the end-to-end tests, which drive the real binary with real clients.
//!
//! [`TestCluster`] is a multi-host cluster, [`SingleServer`] one server on loopback, and [`Members`] three `tricorn etcd` members.
//! [`until`] polls a condition with a deadline. Fixtures clean up after themselves whether the test passes or fails.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cache;
mod cluster;
mod command;
mod disk;
mod javascript;
mod machine_lock;
mod members;
mod ports;
mod python;
mod registry;
pub mod single_server;
mod upstream;
mod wait;

pub use cluster::TestCluster;
pub use command::{CommandOutput, binary, run, run_within};
pub use javascript::javascript;
pub use machine_lock::{lock_exclusive, lock_shared};
pub use members::{Members, spawn};
pub use ports::{free_ports, free_urls};
pub use python::python;
pub use registry::{Registry, Scheme};
pub use single_server::SingleServer;
pub use upstream::seaweedfs;
pub use upstream::{released, traefik, upstream};
pub use wait::{until, within};
