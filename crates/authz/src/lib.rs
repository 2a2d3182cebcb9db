//! RBAC and Node authorization, as pure decisions over objects that the caller feeds in.
//!
//! This crate must not depend on sockets, clocks or a store: the caller reports every change of roles, bindings, pods and volumes. A
//! decision takes no lock, and allocates little more than its reason.
//!
//! - [`Rbac`] indexes roles and bindings by subject, and prevents privilege escalation.
//! - [`NodeAuthorizer`] tracks which node runs which pods, and lets a kubelet read what its pods need.
//! - [`Authorizer`] combines the two, like `--authorization-mode=Node,RBAC`.
//! - [`bootstrap_objects`] and [`reconcile`] provide the default roles and bindings.

mod attributes;
mod bootstrap;
mod escalation;
mod node;
mod rbac;
mod reconcile;
mod review;
mod rule;

use serde_json::Value;

pub use attributes::{Attributes, Decision, Outcome};
pub use bootstrap::bootstrap_objects;
pub use escalation::{EscalationCheck, bound_role, escalation_waiver, only_changes_gc_fields};
pub use node::{NodeAuthorizer, node_name_of, pod_secret_names};
pub use rbac::Rbac;
pub use reconcile::reconcile;
pub use review::ResolvedRules;
pub use rule::PolicyRule;

/// The group whose members bypass authorization.
pub const SUPERUSERS: &str = "system:masters";

/// Node and RBAC authorization together, in upstream's default order.
#[derive(Clone, Debug, Default)]
pub struct Authorizer {
    /// Roles and bindings.
    pub rbac: Rbac,
    /// Nodes and what their pods use.
    pub nodes: NodeAuthorizer,
}

impl Authorizer {
    /// The dotted paths that [`Authorizer::apply`] reads from objects of `kind`; the empty path is the whole object. Pods change often and
    /// few of their fields matter, so callers can skip parsing the rest.
    pub fn required_paths(kind: &str) -> &'static [&'static str] {
        if kind == "Pod" { node::POD_PATHS } else { &[""] }
    }

    /// Records an added or updated object. Kinds that do not affect authorization are ignored.
    pub fn apply(&mut self, kind: &str, object: &Value) {
        self.rbac.apply(kind, object);
        self.nodes.apply(kind, object);
    }

    /// Removes a deleted object.
    pub fn remove(&mut self, kind: &str, namespace: &str, name: &str) {
        self.rbac.remove(kind, namespace, name);
        self.nodes.remove(kind, namespace, name);
    }

    /// Allows superusers, then consults the Node authorizer, then RBAC. If neither has an opinion, their reasons are joined by a newline.
    pub fn authorize(&self, request: &Attributes<'_>) -> Decision {
        if request.user.in_group(SUPERUSERS) {
            return Decision::Allow("".into());
        }
        let node = self.nodes.authorize(request);
        let Decision::NoOpinion(why_not) = &node else { return node };
        match self.rbac.authorize(request) {
            Decision::NoOpinion(reason) if !why_not.is_empty() && !reason.is_empty() => {
                Decision::NoOpinion(format!("{why_not}\n{reason}").into())
            }
            Decision::NoOpinion(reason) if reason.is_empty() => node,
            decision => decision,
        }
    }
}
