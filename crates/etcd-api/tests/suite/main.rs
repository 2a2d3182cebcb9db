//! Tests of the etcd v3 API over the network, alone and against the installed etcd.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod auth;
mod auth_parity;
mod concurrency;
mod etcdctl;
mod follower;
mod gateway;
mod large_ranges;
mod learner;
mod metrics;
mod parity;
mod random_histories;
mod restored_from_etcd;
mod server;
mod support;
mod takeover;
mod watches;
mod websocket;
