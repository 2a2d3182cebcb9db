//! Controllers of service accounts, tokens, certificates, the root CA and aggregated roles.

mod bootstrap_tokens;
mod certificates;
mod cluster_roles;
mod legacy_tokens;
mod pod_certificates;
mod root_ca;
mod service_account;
#[cfg(test)]
mod tests;
mod trust_bundle;

use k8s_openapi::api::core::v1::Namespace;
use tricorn_client::{Change, Informer, Key, Kind, Queue};

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("service-account-controller", service_account::run);
    manager.add("root-ca-cert-publisher", root_ca::run);
    manager.add("kube-apiserver-serving-clustertrustbundle-publisher", trust_bundle::run);
    manager.add("clusterrole-aggregation-controller", cluster_roles::run);
    manager.add("certificate-controller", certificates::run);
    manager.add("podcertificaterequestcleaner", pod_certificates::run_cleaner);
    manager.add("token-cleaner", bootstrap_tokens::run_cleaner);
    manager.add("bootstrap-signer", bootstrap_tokens::run_signer);
    manager.add("serviceaccount-token-controller", legacy_tokens::run);
    manager.add("legacy-service-account-token-cleaner", legacy_tokens::cleaner::run);
}

/// Whether the namespace exists and is not terminating.
fn is_active(namespaces: &Informer<Namespace>, key: &Key) -> bool {
    namespaces.get(key).is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none())
}

/// Queues the namespace of a changed object.
fn enqueue_namespace<K: Kind>(change: &Change<K>, queue: &Queue<Key>) {
    queue.add(Key::new("", change.latest().meta().namespace.clone().unwrap_or_default()));
}
