//! The controllers. Each reads the cluster from shared informers and moves it towards the desired state through the
//! Kubernetes API: a pure `plan.rs` decides, and the controller executes the plan.
//! This crate must not depend on the registry, the store or the API server.

mod config;
mod framework;

mod apps;
mod auth;
mod autoscaling;
mod batch;
mod lifecycle;
mod network;
mod node;
mod policy;
mod storage;

use futures::future::BoxFuture;

pub use config::{Config, Reserved, pod_range_prefixes};
pub use framework::{Environment, manager_user};

/// Runs every controller until `environment.shutdown` is cancelled. One that fails or panics is restarted.
pub fn run(environment: Environment) -> BoxFuture<'static, ()> {
    let mut manager = framework::Manager::default();
    register(&mut manager);
    Box::pin(manager.run(environment))
}

fn register(manager: &mut framework::Manager) {
    apps::register(manager);
    auth::register(manager);
    autoscaling::register(manager);
    batch::register(manager);
    lifecycle::register(manager);
    network::register(manager);
    node::register(manager);
    policy::register(manager);
    storage::register(manager);
}
