//! Privilege escalation prevention: a user can only create or update roles and bindings with permissions that the user already holds.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use serde_json::Value;
use tricorn_meta::json::text;
use tricorn_meta::{Status, UserInfo};

use crate::rbac::RoleRef;
use crate::rule::{quoted, rules_of, url_covers};
use crate::{Attributes, PolicyRule, Rbac, ResolvedRules, SUPERUSERS};

const GROUP: &str = "rbac.authorization.k8s.io";
/// Metadata that an update can change without an escalation check. The garbage collector must change it, and holds almost no permissions.
const GC_METADATA_FIELDS: [&str; 5] = ["finalizers", "managedFields", "ownerReferences", "resourceVersion", "selfLink"];
/// Limits the work of one check. A role of a few kilobytes can expand to more permissions than fit in memory.
const MAX_COMPARISONS: usize = 1 << 26;
/// The minimum cost of checking one permission, in comparisons: enumerating it takes time even if the user holds no rules.
const MIN_COST_PER_PERMISSION: usize = 1 << 10;
/// Limits the list of missing permissions in the error message.
const MAX_REPORT_BYTES: usize = 256 << 10;

/// If `object` is a binding, returns the resource, namespace and name of the role that it refers to.
#[must_use]
pub fn bound_role<'a>(kind: &str, object: &'a Value) -> Option<(&'static str, &'a str, String)> {
    let role = matches!(kind, "RoleBinding" | "ClusterRoleBinding").then(|| RoleRef::of(object))?;
    Some((role.resource(), if role.cluster { "" } else { namespace_and_name(object).0 }, role.name))
}

/// The permission that exempts `user` from the escalation check when writing `object`: `escalate` on a role, or `bind` on the role that a
/// binding refers to. Any authorizer can grant it.
#[must_use]
pub fn escalation_waiver<'a>(user: &'a UserInfo, kind: &str, object: &'a Value) -> Option<Attributes<'a>> {
    let (namespace, name) = namespace_and_name(object);
    let (verb, resource, name) = match kind {
        "Role" => ("escalate", "roles", name),
        "ClusterRole" => ("escalate", "clusterroles", name),
        "RoleBinding" | "ClusterRoleBinding" => ("bind", RoleRef::of(object).resource(), text(object, "roleRef.name")),
        _ => return None,
    };
    Some(Attributes { namespace, name, ..Attributes::resource(user, verb, GROUP, resource) })
}

/// The permissions that writing a role or binding would grant, and those that the user holds. Comparing them can be slow, so it is a
/// separate step that does not borrow the authorizer.
#[derive(Debug)]
pub struct EscalationCheck<'a> {
    user: &'a UserInfo,
    held: ResolvedRules,
    /// The resource of the object being written.
    resource: &'static str,
    name: &'a str,
    /// The rules of each role.
    wanted: Vec<Vec<PolicyRule>>,
    is_aggregated: bool,
}

impl Rbac {
    /// Prepares the escalation check for `user` creating (`old` is `None`) or updating a `Role`, `ClusterRole`, `RoleBinding` or
    /// `ClusterRoleBinding`.
    ///
    /// Returns `None` if no check is needed. The caller skips the check for a user who has the permission of [`escalation_waiver`].
    /// `bound` is the current version of the role named by [`bound_role`]. Fails if that role is needed and does not exist.
    pub fn escalation_check<'a>(
        &self,
        user: &'a UserInfo,
        kind: &str,
        new: &'a Value,
        old: Option<&Value>,
        bound: Option<&Value>,
    ) -> Result<Option<EscalationCheck<'a>>, Status> {
        let resource = match kind {
            _ if user.in_group(SUPERUSERS) || old.is_some_and(|old| only_changes_gc_fields(new, old)) => return Ok(None),
            "Role" => "roles",
            "ClusterRole" => "clusterroles",
            "RoleBinding" => "rolebindings",
            "ClusterRoleBinding" => "clusterrolebindings",
            _ => return Ok(None),
        };
        let (namespace, name) = namespace_and_name(new);
        let wanted = match kind.ends_with("Binding").then(|| RoleRef::of(new)) {
            None => vec![rules_of(new)],
            Some(role) => {
                // Like upstream, the error combines the role's name with the binding's resource.
                let rules = rules_of(bound.ok_or_else(|| Status::not_found(GROUP, resource, &role.name))?);
                // Until this authorizer sees an update of the role, the binding grants the cached rules, so both versions are checked.
                vec![rules, self.rules_of_role(&role, namespace).map_or_else(Vec::new, |known| known.to_vec())]
            }
        };
        let aggregates = |role: &Value| role.get("aggregationRule").is_some_and(|rule| !rule.is_null());
        let is_aggregated = kind == "ClusterRole" && (aggregates(new) || old.is_some_and(aggregates));
        Ok(Some(EscalationCheck { user, held: self.rules_for(user, namespace), resource, name, wanted, is_aggregated }))
    }
}

impl EscalationCheck<'_> {
    /// Fails with a list of the missing permissions unless the user holds all that are granted.
    pub fn confirm_no_escalation(&self) -> Result<(), Status> {
        let forbidden = |why: String| Status::forbidden(GROUP, self.resource, self.name, why);
        self.wanted.iter().try_for_each(|rules| self.check_covered(rules)).map_err(forbidden)?;
        // An aggregated role can gain any permission later.
        if self.is_aggregated && self.check_covered(&cluster_admin_rules()).is_err() {
            return Err(forbidden("must have cluster-admin privileges to use the aggregationRule".into()));
        }
        Ok(())
    }

    fn check_covered(&self, wanted: &[PolicyRule]) -> Result<(), String> {
        let Self { user, held, .. } = self;
        let own: Vec<&PolicyRule> = held.resources.iter().chain(&held.paths).collect();
        let held_size: usize = own.iter().map(|rule| rule_size(rule)).sum();
        let count = wanted.iter().map(permission_count).fold(0, usize::saturating_add);
        if count.saturating_mul(held_size.max(MIN_COST_PER_PERMISSION)) > MAX_COMPARISONS {
            return Err(format!(
                "the rules expand to {count} permissions, too many to compare with those that user {:?} holds: split them into several roles",
                user.name
            ));
        }
        let mut missing = wanted.iter().flat_map(permissions).filter(|one| !own.iter().any(|rule| covers(rule, one))).peekable();
        if missing.peek().is_none() {
            return Ok(());
        }
        let mut budget = MAX_REPORT_BYTES;
        let reported = missing.map_while(|one| {
            budget = budget.checked_sub(one.report_bytes())?;
            Some(PolicyRule::from(one))
        });
        let reported: BTreeSet<String> = compact(reported.collect()).iter().map(ToString::to_string).collect();
        let reported: Vec<String> = reported.into_iter().collect();
        let mut text = format!(
            "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
            user.name,
            quoted(&user.groups),
            reported.join("\n")
        );
        if !held.errors.is_empty() {
            text.push_str(&format!("; resolution errors: [{}]", held.errors.join(", ")));
        }
        Err(text)
    }
}

fn namespace_and_name(object: &Value) -> (&str, &str) {
    let text = |key: &str| object.get("metadata").and_then(|m| m.get(key)).and_then(Value::as_str).unwrap_or_default();
    (text("namespace"), text("name"))
}

/// Whether an update changes only metadata that cannot grant permissions. Labels can grant them, because aggregated roles select roles by
/// label.
pub fn only_changes_gc_fields(new: &Value, old: &Value) -> bool {
    fields_except(new, &["metadata"]) == fields_except(old, &["metadata"])
        && fields_except(&new["metadata"], &GC_METADATA_FIELDS) == fields_except(&old["metadata"], &GC_METADATA_FIELDS)
}

/// The non-null fields of `object`, except those in `without`.
fn fields_except<'a>(object: &'a Value, without: &[&str]) -> BTreeMap<&'a str, &'a Value> {
    let all = object.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value));
    all.filter(|(name, value)| !without.contains(name) && !value.is_null()).collect()
}

fn cluster_admin_rules() -> [PolicyRule; 2] {
    let star = || vec!["*".to_owned()];
    let resources = PolicyRule { verbs: star(), api_groups: star(), resources: star(), ..PolicyRule::default() };
    [resources, PolicyRule { verbs: star(), non_resource_urls: star(), ..PolicyRule::default() }]
}

/// The smallest unit that a rule grants: one verb on one resource (optionally one name), or on one non-resource path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permission<'a> {
    verb: &'a str,
    target: Target<'a>,
}

#[derive(Clone, Copy, Debug)]
enum Target<'a> {
    Resource { group: &'a str, resource: &'a str, name: Option<&'a str> },
    Path(&'a str),
}

impl Permission<'_> {
    /// The approximate size of this permission in an error message.
    fn report_bytes(&self) -> usize {
        let target = match self.target {
            Target::Resource { group, resource, name } => group.len() + resource.len() + name.map_or(0, str::len),
            Target::Path(path) => path.len(),
        };
        target + self.verb.len() + 64
    }
}

impl From<Permission<'_>> for PolicyRule {
    fn from(permission: Permission<'_>) -> Self {
        let one = |text: &str| vec![text.to_owned()];
        let plain = Self { verbs: one(permission.verb), ..Self::default() };
        match permission.target {
            Target::Path(path) => Self { non_resource_urls: one(path), ..plain },
            Target::Resource { group, resource, name } => {
                Self { api_groups: one(group), resources: one(resource), resource_names: name.map(one).unwrap_or_default(), ..plain }
            }
        }
    }
}

/// Expands a rule into its individual permissions.
pub(crate) fn permissions(rule: &PolicyRule) -> impl Iterator<Item = Permission<'_>> {
    let any_name = iter::once(None).filter(move |_| rule.resource_names.is_empty());
    let names = any_name.chain(rule.resource_names.iter().map(|name| Some(name.as_str())));
    let groups = rule.api_groups.iter().flat_map(move |group| rule.resources.iter().map(move |resource| (group, resource)));
    let resources = groups.flat_map(move |(group, resource)| names.clone().map(move |name| Target::Resource { group, resource, name }));
    let all = resources.chain(rule.non_resource_urls.iter().map(|path| Target::Path(path)));
    rule.verbs.iter().flat_map(move |verb| all.clone().map(move |target| Permission { verb, target }))
}

/// The number of permissions that a rule expands to.
fn permission_count(rule: &PolicyRule) -> usize {
    let resources = [rule.api_groups.len(), rule.resources.len(), rule.resource_names.len().max(1)];
    let target = resources.into_iter().fold(1, usize::saturating_mul).saturating_add(rule.non_resource_urls.len());
    target.saturating_mul(rule.verbs.len())
}

/// The number of strings in a rule, which is the cost of matching against it.
fn rule_size(rule: &PolicyRule) -> usize {
    [&rule.verbs, &rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls].into_iter().map(Vec::len).sum()
}

/// Whether `held` grants the permission `wanted`.
pub(crate) fn covers(held: &PolicyRule, wanted: &Permission<'_>) -> bool {
    let any = |held: &[String], wanted: &str| held.iter().any(|one| one == "*" || one == wanted);
    let has_subresource = |wanted: &str, held: &str| wanted.split_once('/').is_some_and(|(_, below)| below == held);
    let matches_resource = |held: &str, wanted: &str| {
        held == "*" || held == wanted || held.strip_prefix("*/").is_some_and(|held| has_subresource(wanted, held))
    };
    any(&held.verbs, wanted.verb)
        && match wanted.target {
            Target::Path(path) => held.non_resource_urls.iter().any(|url| url_covers(url, path)),
            Target::Resource { group, resource, name } => {
                any(&held.api_groups, group)
                    && held.resources.iter().any(|held| matches_resource(held, resource))
                    && (held.resource_names.is_empty() || name.is_some_and(|name| held.resource_names.iter().any(|one| one == name)))
            }
        }
}

/// Joins the verbs of rules that are otherwise the same.
pub(crate) fn compact(rules: Vec<PolicyRule>) -> Vec<PolicyRule> {
    let mut out: Vec<PolicyRule> = Vec::new();
    for rule in rules {
        let same = out.iter_mut().find(|o| {
            o.api_groups == rule.api_groups
                && o.resources == rule.resources
                && o.resource_names == rule.resource_names
                && o.non_resource_urls == rule.non_resource_urls
                && rule.resource_names.is_empty()
                && rule.non_resource_urls.is_empty()
        });
        match same {
            Some(same) => same.verbs.extend(rule.verbs.into_iter().filter(|v| !same.verbs.contains(v)).collect::<Vec<_>>()),
            None => out.push(rule),
        }
    }
    out
}
