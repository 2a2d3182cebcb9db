//! Node authorization: a kubelet can read the objects that its pods use, and write its own Node and pods.

mod graph;
mod references;

use std::sync::OnceLock;

use serde_json::Value;
use tricorn_meta::UserInfo;

use crate::bootstrap::cluster_role_rules;
use crate::{Attributes, Decision, PolicyRule};
use graph::Graph;
use references::ObjectKind;
pub(crate) use references::POD_PATHS;
pub use references::pod_secret_names;

const NODES_GROUP: &str = "system:nodes";
const NODE_PREFIX: &str = "system:node:";
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

/// The Node authorizer, fed with pods, persistent volumes, volume attachments, resource slices and pod certificate requests.
#[derive(Clone, Debug, Default)]
pub struct NodeAuthorizer {
    graph: Graph,
}

/// The node name of a kubelet's user: a member of `system:nodes` named `system:node:NAME`.
pub fn node_name_of(user: &UserInfo) -> Option<&str> {
    user.name.strip_prefix(NODE_PREFIX).filter(|name| !name.is_empty() && user.in_group(NODES_GROUP))
}

fn no_opinion(reason: impl Into<String>) -> Decision {
    Decision::NoOpinion(reason.into().into())
}

fn allow() -> Decision {
    Decision::Allow("".into())
}

impl NodeAuthorizer {
    /// Creates an authorizer with an empty graph.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a `Pod`, `PersistentVolume`, `VolumeAttachment`, `ResourceSlice` or `PodCertificateRequest`. Other kinds are ignored.
    pub fn apply(&mut self, kind: &str, object: &Value) {
        self.graph.apply(kind, object);
    }

    /// Removes a deleted object.
    pub fn remove(&mut self, kind: &str, namespace: &str, name: &str) {
        self.graph.remove(kind, namespace, name);
    }

    /// Authorizes requests from nodes, and has no opinion on other users.
    pub fn authorize(&self, request: &Attributes<'_>) -> Decision {
        let Some(node) = node_name_of(request.user) else { return Decision::no_opinion() };
        if !request.resource_request {
            return authorize_by_static_rules(request);
        }
        match (request.api_group, request.resource) {
            ("", "secrets") => self.authorize_read(node, request, ObjectKind::Secret),
            ("", "configmaps") => self.authorize_read(node, request, ObjectKind::ConfigMap),
            ("", "persistentvolumeclaims") if request.subresource == "status" => self.authorize_status(node, request, ObjectKind::Claim),
            // Upstream allows only get. A watch of one claim tells the kubelet of an expansion without polling.
            ("", "persistentvolumeclaims") => self.authorize_read(node, request, ObjectKind::Claim),
            ("", "persistentvolumes") => self.authorize_get(node, request, ObjectKind::Volume),
            ("resource.k8s.io", "resourceclaims") => self.authorize_get(node, request, ObjectKind::ResourceClaim),
            ("storage.k8s.io", "volumeattachments") => self.authorize_get(node, request, ObjectKind::Attachment),
            ("", "serviceaccounts") => self.authorize_service_account(node, request),
            ("coordination.k8s.io", "leases") => authorize_lease(node, request),
            ("storage.k8s.io", "csinodes") => authorize_csi_node(node, request),
            ("resource.k8s.io", "resourceslices") => self.authorize_resource_slice(node, request),
            ("certificates.k8s.io", "podcertificaterequests") => self.authorize_certificate_request(node, request),
            ("", "nodes") => authorize_node(node, request),
            ("", "pods") => self.authorize_pod(node, request),
            _ => authorize_by_static_rules(request),
        }
    }

    fn authorize_by_graph(&self, node: &str, request: &Attributes<'_>, kind: ObjectKind) -> Decision {
        if request.name.is_empty() {
            return no_opinion("No Object name found");
        }
        if self.graph.has_path(node, kind, request.namespace, request.name) {
            allow()
        } else {
            no_opinion(format!("no relationship found between node '{node}' and this object"))
        }
    }

    fn authorize_get(&self, node: &str, request: &Attributes<'_>, kind: ObjectKind) -> Decision {
        if request.verb != "get" {
            return no_opinion("can only get individual resources of this type");
        }
        if !request.subresource.is_empty() {
            return no_opinion("cannot get subresource");
        }
        self.authorize_by_graph(node, request, kind)
    }

    fn authorize_read(&self, node: &str, request: &Attributes<'_>, kind: ObjectKind) -> Decision {
        if !matches!(request.verb, "get" | "list" | "watch") {
            return no_opinion("can only read resources of this type");
        }
        if !request.subresource.is_empty() {
            return no_opinion("cannot read subresource");
        }
        if request.namespace.is_empty() {
            return no_opinion("can only read namespaced object of this type");
        }
        self.authorize_by_graph(node, request, kind)
    }

    fn authorize_status(&self, node: &str, request: &Attributes<'_>, kind: ObjectKind) -> Decision {
        if !matches!(request.verb, "get" | "update" | "patch") {
            return no_opinion("can only get/update/patch this type");
        }
        self.authorize_by_graph(node, request, kind)
    }

    fn authorize_service_account(&self, node: &str, request: &Attributes<'_>) -> Decision {
        match (request.subresource, request.verb) {
            ("token", "create") => self.authorize_by_graph(node, request, ObjectKind::ServiceAccount),
            ("token", _) => no_opinion("can only create tokens for individual service accounts"),
            ("", "get") => self.authorize_by_graph(node, request, ObjectKind::ServiceAccount),
            ("", _) => no_opinion("can only get individual resources of this type"),
            _ => no_opinion("cannot get subresource"),
        }
    }

    fn authorize_resource_slice(&self, node: &str, request: &Attributes<'_>) -> Decision {
        if !request.subresource.is_empty() {
            return no_opinion("cannot access ResourceSlice subresources");
        }
        match request.verb {
            "create" => allow(),
            "get" | "update" | "patch" | "delete" => self.authorize_by_graph(node, request, ObjectKind::Slice),
            "list" | "watch" | "deletecollection" if selects(request, "spec.nodeName", node) => allow(),
            "list" | "watch" | "deletecollection" => {
                no_opinion("can only list/watch/deletecollection resourceslices with spec.nodeName field selector")
            }
            _ => no_opinion(
                "only the following verbs are allowed for a ResourceSlice: get, watch, list, create, update, patch, delete, deletecollection",
            ),
        }
    }

    fn authorize_certificate_request(&self, node: &str, request: &Attributes<'_>) -> Decision {
        if !request.subresource.is_empty() {
            return no_opinion("nodes may not access the status subresource of PodCertificateRequests");
        }
        match request.verb {
            // Admission checks that the request is for one of the node's pods.
            "create" => allow(),
            "get" => self.authorize_by_graph(node, request, ObjectKind::CertificateRequest),
            "list" | "watch" if selects(request, "spec.nodeName", node) => allow(),
            "list" | "watch" => no_opinion("can only list/watch podcertificaterequests with nodeName field selector"),
            verb => no_opinion(format!("nodes may not {verb} podcertificaterequests")),
        }
    }

    fn authorize_pod(&self, node: &str, request: &Attributes<'_>) -> Decision {
        match (request.subresource, request.verb) {
            ("", "get") => self.authorize_by_graph(node, request, ObjectKind::Pod),
            ("", "list" | "watch") if selects(request, "spec.nodeName", node) => allow(),
            ("", "list" | "watch") if !request.name.is_empty() => self.authorize_by_graph(node, request, ObjectKind::Pod),
            ("", "list" | "watch") => no_opinion("can only list/watch pods with spec.nodeName field selector"),
            ("", "create") => allow(),
            ("", "delete") | ("status", "update" | "patch") | ("eviction", "create") => allow(),
            _ => Decision::no_opinion(),
        }
    }
}

fn authorize_lease(node: &str, request: &Attributes<'_>) -> Decision {
    match request.verb {
        "get" | "create" | "update" | "patch" | "delete" => {}
        _ => return no_opinion("can only get, create, update, patch, or delete a node lease"),
    }
    if request.namespace != NODE_LEASE_NAMESPACE {
        return no_opinion(format!("can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"));
    }
    if request.verb != "create" && request.name != node {
        return no_opinion("can only access node lease with the same name as the requesting node");
    }
    allow()
}

fn authorize_csi_node(node: &str, request: &Attributes<'_>) -> Decision {
    if !request.subresource.is_empty() {
        return no_opinion("cannot authorize CSINode subresources");
    }
    match request.verb {
        "get" | "create" | "update" | "patch" | "delete" => {}
        _ => return no_opinion("can only get, create, update, patch, or delete a CSINode"),
    }
    if request.verb != "create" && request.name != node {
        return no_opinion("can only access CSINode with the same name as the requesting node");
    }
    allow()
}

fn authorize_node(node: &str, request: &Attributes<'_>) -> Decision {
    match request.subresource {
        "" | "status" => {}
        _ => return authorize_by_static_rules(request),
    }
    let own = request.name == node;
    match request.verb {
        // A create has no name in its URL, so admission checks the name in the object.
        "create" | "update" | "patch" => allow(),
        "get" | "list" | "watch" if own || (request.name.is_empty() && selects(request, "metadata.name", node)) => allow(),
        "get" | "list" | "watch" if request.name.is_empty() => {
            no_opinion(format!("node '{node}' cannot read all nodes, only its own Node object"))
        }
        "get" | "list" | "watch" => no_opinion(format!("node '{node}' cannot read '{}', only its own Node object", request.name)),
        _ => authorize_by_static_rules(request),
    }
}

/// Whether the request's field selector pins `field` to `value`.
fn selects(request: &Attributes<'_>, field: &str, value: &str) -> bool {
    request.field_selector.split(',').any(|term| {
        let (name, wanted) = term.split_once("==").or_else(|| term.split_once('=')).unwrap_or((term, ""));
        name.trim() == field && wanted.trim() == value
    })
}

/// Applies the `system:node` rules, which do not depend on the node's pods.
fn authorize_by_static_rules(request: &Attributes<'_>) -> Decision {
    static RULES: OnceLock<Vec<PolicyRule>> = OnceLock::new();
    let rules = RULES.get_or_init(|| cluster_role_rules("system:node"));
    if rules.iter().any(|rule| rule.allows(request)) { allow() } else { Decision::no_opinion() }
}

#[cfg(test)]
mod tests;
