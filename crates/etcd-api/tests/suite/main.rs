//! The etcd v3 API over the wire, by itself and beside etcd.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod auth;
mod auth_as_etcd;
mod concurrency;
mod etcdctl;
mod follower;
mod gateway;
mod large_ranges;
mod learner;
mod random_histories;
mod restored_from_etcd;
mod same_as_etcd;
mod server;
mod support;
mod taken_over;
mod watches;
mod websocket;
