//! The etcd v3 API on top of the store: gRPC, the JSON gateway and etcd's HTTP endpoints on one port, so that etcdctl, etcd's client
//! libraries and an upstream kube-apiserver work unchanged.
//!
//! It turns requests into store calls and errors into etcd's codes and texts. It must not depend on how the store keeps its data, or on
//! anything from Kubernetes.
//!
//! Each module imports only from those before it: `error`, `authn`, `budget`, `transport`, `config`, `services`, `metrics`, `http`,
//! `inspect`, `server`.

mod authn;
mod budget;
mod config;
mod error;
mod http;
mod inspect;
mod metrics;
mod server;
mod services;
mod transport;

pub use authn::{SignedTokens, TokenMode};
pub use config::{ETCD_CLUSTER_VERSION, ETCD_VERSION, EtcdApiConfig};
pub use error::{REASON_METADATA_KEY, status_of};
pub use inspect::{inspect_grpc, inspect_json};
pub use metrics::EtcdMetrics;
pub use server::{EtcdApi, ServeError, serve};
pub use transport::listener::Address;
