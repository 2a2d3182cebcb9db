//! The controllers. Each reads the cluster from shared informers and moves it towards the desired state through the
//! Kubernetes API: a pure `plan.rs` decides, and the file beside its folder executes the plan.
//! This crate must not depend on the registry, the store or the API server.

mod framework;

mod apps;
mod auth;
mod batch;
mod lifecycle;
mod network;
mod node;
mod policy;
mod storage;

use futures::future::BoxFuture;

pub use framework::context::{Config, Context};

/// Runs every controller until `context.shutdown` is cancelled. One that fails is started again after a pause.
pub fn run(context: Context) -> BoxFuture<'static, ()> {
    let mut manager = framework::Manager::new(context);
    Box::pin(async move {
        apps::register(&mut manager);
        auth::register(&mut manager);
        batch::register(&mut manager);
        lifecycle::register(&mut manager);
        network::register(&mut manager);
        node::register(&mut manager);
        policy::register(&mut manager);
        storage::register(&mut manager);
        manager.wait().await;
    })
}
