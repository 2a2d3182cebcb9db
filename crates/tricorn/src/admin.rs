//! The clients that the administrative commands use: `/tricorn/v1/` with a kubeconfig, or the etcd API with `--endpoints`.

mod client;
mod etcd;
mod store;
mod user_certificate;

pub use client::{AdminClient, KubeconfigArgs};
pub use etcd::status_error;
pub use store::StoreTarget;
