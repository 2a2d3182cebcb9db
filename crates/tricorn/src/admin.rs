//! The clients that the administrative commands use: `/tricorn/v1/` with a kubeconfig, or the etcd API with `--endpoints`.

mod client;
mod etcd;
mod kubeconfig;
mod store;
mod user_certificate;

pub use client::AdminClient;
pub use etcd::status_error;
pub use kubeconfig::{DATA_DIR_FLAG, KubeconfigArgs};
pub use store::StoreTarget;
