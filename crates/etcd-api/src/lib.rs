//! etcd's door to the store: the v3 API over gRPC and as JSON, and etcd's HTTP endpoints, all on the same port, so that etcdctl, etcd's
//! clients and an upstream kube-apiserver work unchanged. It turns requests into calls of the store and errors into
//! etcd's codes and texts; it must never know how the store keeps its data, nor anything of Kubernetes.

mod arriving;
mod auth;
mod authority;
mod bounded;
mod caller;
mod cluster;
mod compressed;
mod concurrency;
mod config;
mod counted;
mod deadline;
mod election;
mod error;
mod es512;
mod gateway;
mod http;
mod inspect;
mod jwt;
mod kv;
mod lease;
mod leaving;
mod listener;
mod lock;
mod maintenance;
mod metrics;
mod observe;
mod quota;
mod room;
mod server;
mod shared;
mod streams;
mod tokens;
mod unary;
mod watch;

pub use config::{ETCD_CLUSTER_VERSION, ETCD_VERSION, EtcdApiConfig};
pub use error::{REASON, ServeError, status_of};
pub use inspect::{inspect_grpc, inspect_json};
pub use jwt::SignedTokens;
pub use listener::Address;
pub use server::{EtcdApi, serve};
pub use tokens::TokenMode;
