//! The modes of impersonation: to which users each applies, and which permissions it requires.

use crate::auth::Authorization;
use crate::auth::authentication::split_service_account_name;
use std::collections::BTreeMap;
use tricorn_authz::Attributes;
use tricorn_meta::{Status, UserInfo, names};

const AUTHENTICATION_GROUP: &str = "authentication.k8s.io";
const NODE_NAME_EXTRA: &str = "authentication.kubernetes.io/node-name";
const ASSOCIATED_NODE_KEYS_EXTRA: &str = "authentication.kubernetes.io/associated-node-keys";
/// From this number of groups or extra values on, a constrained mode first asks for all of them at once.
const WILDCARD_THRESHOLD: usize = 4;

/// A way to be allowed to impersonate. All but the last are constrained: they also need a permission for the request itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// A service account acts as the node that its token is bound to.
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    /// Any user that is neither a node nor a service account, with a UID, groups and extra values.
    UserInfo,
    Legacy,
}

impl Mode {
    /// In the order in which they are tried.
    pub(super) const ALL: [Self; 5] = [Self::AssociatedNode, Self::ArbitraryNode, Self::ServiceAccount, Self::UserInfo, Self::Legacy];

    /// The verb that is needed on the impersonated identity.
    fn verb(self) -> &'static str {
        match self {
            Self::AssociatedNode => "impersonate:associated-node",
            Self::ArbitraryNode => "impersonate:arbitrary-node",
            Self::ServiceAccount => "impersonate:serviceaccount",
            Self::UserInfo => "impersonate:user-info",
            Self::Legacy => "impersonate",
        }
    }

    /// The `impersonationConstraint` of audit events.
    pub(super) fn constraint(self) -> Option<&'static str> {
        (self != Self::Legacy).then(|| self.verb())
    }

    /// Whether `requester` could act as `wanted` in this mode, given the permissions.
    pub(super) fn applies(self, requester: &UserInfo, wanted: &UserInfo) -> bool {
        let is_only_a_name = wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty();
        let (node, account) = (node_name(&wanted.name), service_account(&wanted.name));
        let is_bound_to = |node: &str| requester.extra.get(NODE_NAME_EXTRA).is_some_and(|values| *values == [node]);
        match self {
            Self::AssociatedNode => is_only_a_name && service_account(&requester.name).is_some() && node.is_some_and(is_bound_to),
            Self::ArbitraryNode => is_only_a_name && node.is_some(),
            Self::ServiceAccount => is_only_a_name && account.is_some(),
            Self::UserInfo => node.is_none() && account.is_none(),
            Self::Legacy => true,
        }
    }

    /// Authorizes making `request` as `wanted`. The mode must [apply](Self::applies).
    pub(super) async fn authorize(self, authorization: &Authorization, request: &Attributes<'_>, wanted: &UserInfo) -> Result<(), Status> {
        let on_any_node = (self == Self::AssociatedNode).then(|| without_extra_values(request.user));
        let user = on_any_node.as_ref().unwrap_or(request.user);
        let is_constrained = self != Self::Legacy;
        if let Some(mode) = self.verb().strip_prefix("impersonate:") {
            require(authorization, &Attributes { user, verb: &format!("impersonate-on:{mode}:{}", request.verb), ..*request }).await?;
        }
        let base = Attributes { api_version: "v1", ..Attributes::resource(user, self.verb(), AUTHENTICATION_GROUP, "") };
        let subject = Attributes { api_group: if is_constrained { AUTHENTICATION_GROUP } else { "" }, ..base };
        let identity = match (node_name(&wanted.name), service_account(&wanted.name)) {
            (Some(_), _) if self == Self::AssociatedNode => Attributes { resource: "nodes", name: "*", ..subject },
            (Some(name), _) if is_constrained => Attributes { resource: "nodes", name, ..subject },
            (_, Some((namespace, name))) => Attributes { resource: "serviceaccounts", namespace, name, ..subject },
            _ => Attributes { resource: "users", name: &wanted.name, ..subject },
        };
        require(authorization, &identity).await?;
        if !wanted.uid.is_empty() {
            require(authorization, &Attributes { resource: "uids", name: &wanted.uid, ..base }).await?;
        }

        let groups = Attributes { resource: "groups", ..subject };
        if is_constrained {
            refuse_groups(&groups, wanted)?;
        }
        let each: Vec<_> = wanted.groups.iter().map(|name| Attributes { name, ..groups }).collect();
        require_each(authorization, &each, is_constrained.then_some(Attributes { name: "*", ..groups })).await?;

        let extras = Attributes { resource: "userextras", ..base };
        if is_constrained && let Some(why) = wanted.extra.iter().find_map(|(key, values)| extra_problem(key, values)) {
            return Err(extras.forbidden(&why));
        }
        let mut each = Vec::new();
        for (key, values) in &wanted.extra {
            each.extend(values.iter().map(|name| Attributes { subresource: key, name, ..extras }));
        }
        require_each(authorization, &each, is_constrained.then_some(Attributes { subresource: "*", name: "*", ..extras })).await
    }

    /// Adds the groups that authenticating as this user would have added.
    pub(super) fn with_implied_groups(self, mut user: UserInfo) -> UserInfo {
        if matches!(self, Self::AssociatedNode | Self::ArbitraryNode) {
            user.groups = vec!["system:nodes".to_owned()];
        } else if user.groups.is_empty()
            && let Some((namespace, name)) = service_account(&user.name)
        {
            user.groups = UserInfo::service_account(namespace, name).groups;
        }
        // Impersonating an unauthenticated user must not add `system:authenticated`.
        let is_unknown = user.name == "system:anonymous" || user.in_group("system:unauthenticated");
        let group = if is_unknown { "system:unauthenticated" } else { "system:authenticated" };
        if !user.in_group(group) {
            user.groups.push(group.to_owned());
        }
        user
    }
}

fn node_name(user: &str) -> Option<&str> {
    user.strip_prefix("system:node:").filter(|name| names::dns1123_subdomain(name).is_empty())
}

/// The namespace and name, if a service account could have them.
fn service_account(user: &str) -> Option<(&str, &str)> {
    split_service_account_name(user)
        .filter(|(namespace, name)| names::dns1123_label(namespace).is_empty() && names::dns1123_subdomain(name).is_empty())
}

/// The requester as authorizers see it for [`Mode::AssociatedNode`]: the same on every node, with only the keys of its extra values.
fn without_extra_values(user: &UserInfo) -> UserInfo {
    UserInfo { extra: BTreeMap::from([(ASSOCIATED_NODE_KEYS_EXTRA.to_owned(), user.extra.keys().cloned().collect())]), ..user.clone() }
}

/// Refuses the groups that no constrained permission covers.
fn refuse_groups(groups: &Attributes<'_>, wanted: &UserInfo) -> Result<(), Status> {
    match [("", "empty string"), ("system:masters", "system:masters")].into_iter().find(|(name, _)| wanted.in_group(name)) {
        Some((name, shown)) => Err(Attributes { name, ..*groups }.forbidden(&format!("impersonating the {shown} group is not allowed"))),
        None => Ok(()),
    }
}

/// Why no constrained permission covers these extra values.
fn extra_problem(key: &str, values: &[String]) -> Option<String> {
    let (domain, path) = key.split_once('/').unwrap_or_default();
    let is_path = !path.is_empty() && path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte));
    let (what, detail) = if key.is_empty() {
        ("the empty string key", String::new())
    } else if !is_path || !names::dns1123_subdomain(domain).is_empty() {
        ("an invalid key", format!(": extra.key: Invalid value: {key:?}: must be a domain-prefixed path (such as \"acme.io/foo\")"))
    } else if key != key.to_lowercase() {
        ("a non-lowercase key", format!(": {key:?}"))
    } else if values.iter().any(String::is_empty) {
        ("the empty string value", String::new())
    } else {
        return None;
    };
    Some(format!("impersonating {what} in extra is not allowed{detail}"))
}

async fn require_each(authorization: &Authorization, each: &[Attributes<'_>], wildcard: Option<Attributes<'_>>) -> Result<(), Status> {
    if let Some(wildcard) = wildcard
        && each.len() >= WILDCARD_THRESHOLD
        && require(authorization, &wildcard).await.is_ok()
    {
        return Ok(());
    }
    for permission in each {
        require(authorization, permission).await?;
    }
    Ok(())
}

async fn require(authorization: &Authorization, permission: &Attributes<'_>) -> Result<(), Status> {
    let outcome = authorization.authorize(permission).await?;
    match (&outcome.error, outcome.reason()) {
        _ if outcome.allowed() => Ok(()),
        (None, reason) => Err(permission.forbidden(reason)),
        (Some(error), "") => Err(permission.forbidden(error)),
        (Some(error), reason) => Err(permission.forbidden(&format!("{error}: {reason}"))),
    }
}
