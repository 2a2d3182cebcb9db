//! The gRPC services. Each is implemented on [`ServiceContext`].

mod auth;
mod cluster;
mod concurrency;
mod context;
mod election;
mod internal_client;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod observer;
mod quota;
pub(crate) mod watch;

pub(crate) use context::{ClientName, ServiceContext};
pub(crate) use kv::is_pageable;
