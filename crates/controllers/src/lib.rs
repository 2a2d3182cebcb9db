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
mod resource;
mod storage;

#[cfg(test)]
mod request_counts;

use futures::future::BoxFuture;

pub use config::{Config, Reserved, pod_range_prefixes};
pub use framework::{Environment, manager_user};
pub use lifecycle::Rewriter;

/// The controllers that run beside upstream's kube-controller-manager. It lacks the first three. The other two sign with the cluster's
/// private keys, which so stay in the servers and follow a rotation, and upstream's signer would issue the [`Reserved`] identities.
const BESIDE_UPSTREAM: [&str; 5] = [
    "flow-schema-controller",
    "load-balancer-controller",
    "local-path-provisioner",
    "certificate-controller",
    "serviceaccount-token-controller",
];

/// Runs every controller until `environment.shutdown` is cancelled. One that fails or panics is restarted.
pub fn run(environment: Environment) -> BoxFuture<'static, ()> {
    let mut manager = framework::Manager::default();
    register(&mut manager);
    Box::pin(manager.run(environment))
}

/// Like [`run`], but only the controllers that upstream's kube-controller-manager does not replace.
pub fn run_beside_upstream(environment: Environment) -> BoxFuture<'static, ()> {
    Box::pin(beside_upstream().run(environment))
}

fn beside_upstream() -> framework::Manager {
    let mut manager = framework::Manager::default();
    register(&mut manager);
    manager.controllers.retain(|(name, _)| BESIDE_UPSTREAM.contains(name));
    manager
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
    resource::register(manager);
    storage::register(manager);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_that_runs_beside_upstream_is_one_controller() {
        let (mut found, mut expected) = (beside_upstream().controllers.iter().map(|(name, _)| *name).collect::<Vec<_>>(), BESIDE_UPSTREAM);
        found.sort_unstable();
        expected.sort_unstable();
        assert_eq!(found, expected);
    }
}
