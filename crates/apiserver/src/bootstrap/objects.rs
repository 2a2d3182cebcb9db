//! The list of bootstrap objects, except endpoints and Leases.

use super::{Bootstrap, api_services};
use crate::flowcontrol::defaults;
use crate::object_meta;
use serde_json::{Value, json};
use tricorn_meta::IpFamily;

const NAMESPACES: [&str; 4] = ["kube-system", "default", "kube-public", "kube-node-lease"];

/// All objects. They depend only on the namespaces among them.
pub(super) fn all(bootstrap: &Bootstrap) -> Vec<Value> {
    let mut all = namespaces();
    all.extend(tricorn_authz::bootstrap_objects());
    for (name, value, what) in [
        ("system-node-critical", 2_000_001_000, "Used for system critical pods that must not be moved from their current node."),
        (
            "system-cluster-critical",
            2_000_000_000,
            "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
        ),
    ] {
        all.push(json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
            "value": value, "globalDefault": false, "description": what, "preemptionPolicy": "PreemptLowerPriority",
        }));
    }
    all.extend(defaults::all());
    all.extend(api_services::all(&bootstrap.storage.handlers.load()));
    all.extend(service(bootstrap));
    // Tells the cleaner of legacy tokens since when a token without a label of its last use has been unused.
    all.push(json!({
        "apiVersion": "v1", "kind": "ConfigMap", "data": {"since": object_meta::date(object_meta::now())},
        "metadata": {"namespace": "kube-system", "name": "kube-apiserver-legacy-service-account-token-tracking"},
    }));
    all.extend(bootstrap.config.extension_authentication.iter().map(|make| make()));
    all
}

/// The objects that are restored continuously. `kubectl delete all --all` deletes the Service through which pods find the API, and nodes
/// cannot renew their Leases without their namespace.
pub(super) fn essential(bootstrap: &Bootstrap) -> Vec<Value> {
    namespaces().into_iter().chain(service(bootstrap)).chain(bootstrap.config.extension_authentication.iter().map(|make| make())).collect()
}

fn namespaces() -> Vec<Value> {
    NAMESPACES.iter().map(|name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})).collect()
}

/// The Service `kubernetes`.
fn service(bootstrap: &Bootstrap) -> Option<Value> {
    let address = bootstrap.config.service_address?;
    Some(json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": {"component": "apiserver", "provider": "kubernetes"}},
        "spec": {
            "type": "ClusterIP", "clusterIP": address, "clusterIPs": [address], "sessionAffinity": "None", "ipFamilies": [IpFamily::of(address).as_str()],
            "ipFamilyPolicy": "SingleStack",
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": bootstrap.config.advertise_port}],
        },
    }))
}
