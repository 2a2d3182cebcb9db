//! The system under test: clusters on testbed hosts, and their clients.

mod api_cluster;
mod auth;
mod builds;
mod client;
mod convert;
mod endpoints;
mod etcd_cluster;
mod membership;
mod paging;
pub mod reference;
mod system;

pub use api_cluster::{ApiClient, ApiCluster, as_read, version, within};
pub use auth::with_token;
pub use builds::Builds;
pub use client::{Client, Failure};
pub(crate) use convert::watch_message;
pub use endpoints::{ENDPOINTS, Endpoints};
pub use etcd_cluster::{ClusterOptions, EtcdCluster, Program};
pub use membership::Membership;
pub use system::System;
