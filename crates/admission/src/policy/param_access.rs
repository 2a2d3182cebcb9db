//! The author of a policy or binding must be allowed to read its params, since messages and mutations can reveal them.

use serde_json::Value;
use tricorn_authz::Attributes;
use tricorn_meta::json::text;
use tricorn_meta::{FieldError, FieldPath, GroupVersionKind, UserInfo};

use super::param_kind;
use crate::ClusterReader;

/// The permission that a write of a policy or binding needs.
pub enum ParamAccess<'a> {
    /// To get every object of a policy's `paramKind`.
    Kind(GroupVersionKind),
    /// To read what a binding's `paramRef` names.
    Reference {
        /// The resource of the binding's policy.
        policies: &'static str,
        /// The binding's `spec`.
        spec: &'a Value,
    },
}

impl<'a> ParamAccess<'a> {
    /// What a write of this resource of `admissionregistration.k8s.io` needs. An update that keeps the same params needs nothing.
    pub fn of(resource: &str, old: Option<&Value>, new: &'a Value) -> Option<Self> {
        let spec = &new["spec"];
        let keeps = |field: &str| old.is_some_and(|old| old["spec"][field] == spec[field]);
        let policies = match resource {
            "validatingadmissionpolicies" | "mutatingadmissionpolicies" if !keeps("paramKind") => return param_kind(new).map(Self::Kind),
            "validatingadmissionpolicybindings" => "validatingadmissionpolicies",
            "mutatingadmissionpolicybindings" => "mutatingadmissionpolicies",
            _ => return None,
        };
        (spec["paramRef"].is_object() && !(keeps("paramRef") && keeps("policyName"))).then_some(Self::Reference { policies, spec })
    }

    /// Returns an error unless `user` has the permission. `resource_of` finds the resource of a kind. What is unknown, such as the kind of
    /// a policy that does not exist yet, needs the permission for `*`.
    pub async fn check(
        &self,
        user: &UserInfo,
        resource_of: impl Fn(&GroupVersionKind) -> Option<String> + Send,
        cluster: &dyn ClusterReader,
    ) -> Option<FieldError> {
        let any = GroupVersionKind::new("*", "*", "");
        let (field, policy) = match self {
            Self::Kind(_) => ("spec.paramKind", None),
            Self::Reference { policies, spec } => (
                "spec.paramRef",
                cluster.get_fresh("admissionregistration.k8s.io", policies, "", text(spec, "policyName")).await.ok().flatten(),
            ),
        };
        let (kind, namespace, name) = match self {
            Self::Kind(kind) => (Some(kind.clone()), "*", "*"),
            Self::Reference { spec, .. } => {
                (policy.as_deref().and_then(param_kind), text(spec, "paramRef.namespace"), text(spec, "paramRef.name"))
            }
        };
        let resource = kind.as_ref().and_then(resource_of);
        let verb = if name.is_empty() { "list" } else { "get" };
        let GroupVersionKind { group, version, .. } = kind.as_ref().unwrap_or(&any);
        let attributes = Attributes::resource(user, verb, group, resource.as_deref().unwrap_or("*"));
        let outcome = cluster.authorize(&Attributes { api_version: version, namespace, name, ..attributes }).await;
        if outcome.allowed() {
            return None;
        }
        let user = describe(user);
        let unknown = |what: String| {
            format!(
                "unable to {what} to determine minimum required permissions and user {user} does not have \"{verb}\" permission for all \
                 groups, versions and resources"
            )
        };
        let why = match (self, &kind) {
            (Self::Kind(kind), _) => format!(
                "user {user} must have \"get\" permission on all objects of the referenced paramKind (kind={}, apiVersion={})",
                kind.kind,
                kind.api_version()
            ),
            (Self::Reference { spec, .. }, _) if policy.is_none() => unknown(format!("get policy {}", text(spec, "policyName"))),
            (_, Some(kind)) if resource.is_none() => unknown(format!("resolve paramKind &{{{} {}}}", kind.api_version(), kind.kind)),
            _ => format!("user {user} does not have \"{verb}\" permission on the object referenced by paramRef"),
        };
        Some(FieldError::forbidden(&FieldPath::new(field), outcome.error.unwrap_or(why)))
    }
}

/// A user as Go prints it.
fn describe(user: &UserInfo) -> String {
    let extra: Vec<String> = user.extra.iter().map(|(key, values)| format!("{key}:[{}]", values.join(" "))).collect();
    format!("&{{{} {} [{}] map[{}]}}", user.name, user.uid, user.groups.join(" "), extra.join(" "))
}
