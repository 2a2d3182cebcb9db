//! Nobody grants what they do not hold: the check on writes of roles and bindings.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use serde_json::Value;
use tricorn_meta::{Status, UserInfo};

use crate::rbac::RoleRef;
use crate::rule::{quoted, rules_of, url_covers};
use crate::{Attributes, Rbac, Rule, Rules, SUPERUSERS};

const GROUP: &str = "rbac.authorization.k8s.io";
/// What an update may change of an object's metadata without a check: the garbage collector has to, and holds next to nothing.
const FREE: [&str; 5] = ["finalizers", "managedFields", "ownerReferences", "resourceVersion", "selfLink"];
/// A role of some pages can grant more single permissions than there is memory for. So many words are compared at most.
const MOST_COMPARED: usize = 1 << 26;
/// Whoever holds next to nothing counts as holding so many words: the pieces themselves take time, too.
const FEWEST_WORDS: usize = 1 << 10;
/// How much is told of what is missing.
const MOST_TOLD_BYTES: usize = 256 << 10;

/// The role that an object of this kind binds, if it is a binding: its resource, namespace and name.
#[must_use]
pub fn bound_role<'a>(kind: &str, object: &'a Value) -> Option<(&'static str, &'a str, String)> {
    let role = matches!(kind, "RoleBinding" | "ClusterRoleBinding").then(|| RoleRef::of(object))?;
    Some((role.resource(), if role.cluster { "" } else { identity(object).0 }, role.name))
}

/// What the write of a role or a binding would grant, and what its writer holds. To compare the two may take long, and needs no authorizer.
#[derive(Debug)]
pub struct Grant<'a> {
    user: &'a UserInfo,
    held: Rules,
    /// Of the object that is written.
    resource: &'static str,
    name: &'a str,
    /// The rules of each role.
    wanted: Vec<Vec<Rule>>,
    is_aggregated: bool,
}

impl Rbac {
    /// What has to be confirmed before `user` may create (`old` is `None`) or update a `Role`, `ClusterRole`, `RoleBinding` or
    /// `ClusterRoleBinding`. Nothing for those who hold the verb `escalate` on the role, or `bind` on the role that is bound.
    /// `bound` is what [`bound_role`] names, as it is now; where that is needed and not there, this fails.
    pub fn grant<'a>(
        &self,
        user: &'a UserInfo,
        kind: &str,
        new: &'a Value,
        old: Option<&Value>,
        bound: Option<&Value>,
    ) -> Result<Option<Grant<'a>>, Status> {
        let resource = match kind {
            _ if user.in_group(SUPERUSERS) || old.is_some_and(|old| grants_as_before(new, old)) => return Ok(None),
            "Role" => "roles",
            "ClusterRole" => "clusterroles",
            "RoleBinding" => "rolebindings",
            "ClusterRoleBinding" => "clusterrolebindings",
            _ => return Ok(None),
        };
        let (namespace, name) = identity(new);
        let may = |verb: &str, resource: &str, name: &str| {
            self.authorize(&Attributes { namespace, name, ..Attributes::resource(user, verb, GROUP, resource) }).allowed()
        };
        let wanted = match kind.ends_with("Binding").then(|| RoleRef::of(new)) {
            None if may("escalate", resource, name) => return Ok(None),
            None => vec![rules_of(new)],
            Some(role) if may("bind", role.resource(), &role.name) => return Ok(None),
            Some(role) => {
                // As upstream has it: the role's name with the binding's resource.
                let rules = rules_of(bound.ok_or_else(|| Status::not_found(GROUP, resource, &role.name))?);
                // Until a change of the role has arrived here, the binding would grant what it was before.
                vec![rules, self.rules_of_role(&role, namespace).map_or_else(Vec::new, |known| known.to_vec())]
            }
        };
        let aggregates = |role: &Value| role.get("aggregationRule").is_some_and(|rule| !rule.is_null());
        let is_aggregated = kind == "ClusterRole" && (aggregates(new) || old.is_some_and(aggregates));
        Ok(Some(Grant { user, held: self.rules_for(user, namespace), resource, name, wanted, is_aggregated }))
    }
}

impl Grant<'_> {
    /// Refuses unless the writer holds all of it, and tells what is missing.
    pub fn confirm(&self) -> Result<(), Status> {
        let forbidden = |why: String| Status::forbidden(GROUP, self.resource, self.name, why);
        self.wanted.iter().try_for_each(|rules| self.holds(rules)).map_err(forbidden)?;
        // An aggregated role may come to hold anything.
        if self.is_aggregated && self.holds(&everything()).is_err() {
            return Err(forbidden("must have cluster-admin privileges to use the aggregationRule".into()));
        }
        Ok(())
    }

    fn holds(&self, wanted: &[Rule]) -> Result<(), String> {
        let Self { user, held, .. } = self;
        let own: Vec<&Rule> = held.resources.iter().chain(&held.paths).collect();
        let words: usize = own.iter().map(|rule| words(rule)).sum();
        let count = wanted.iter().map(count).fold(0, usize::saturating_add);
        if count.saturating_mul(words.max(FEWEST_WORDS)) > MOST_COMPARED {
            return Err(format!(
                "the rules make {count} permissions, too many to be compared with those that user {:?} holds: give them to several roles",
                user.name
            ));
        }
        let mut missing = wanted.iter().flat_map(pieces).filter(|one| !own.iter().any(|rule| covers(rule, one))).peekable();
        if missing.peek().is_none() {
            return Ok(());
        }
        let mut room = MOST_TOLD_BYTES;
        let told = missing.map_while(|one| {
            room = room.checked_sub(one.length())?;
            Some(Rule::from(one))
        });
        let told: BTreeSet<String> = compact(told.collect()).iter().map(ToString::to_string).collect();
        let told: Vec<String> = told.into_iter().collect();
        let mut text = format!(
            "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
            user.name,
            quoted(&user.groups),
            told.join("\n")
        );
        if !held.errors.is_empty() {
            text.push_str(&format!("; resolution errors: [{}]", held.errors.join(", ")));
        }
        Err(text)
    }
}

fn identity(object: &Value) -> (&str, &str) {
    let text = |key: &str| object.get("metadata").and_then(|m| m.get(key)).and_then(Value::as_str).unwrap_or_default();
    (text("namespace"), text("name"))
}

/// Whether an update leaves everything as it was that can grant something. A label can: aggregated roles take the rules of those that have it.
pub fn grants_as_before(new: &Value, old: &Value) -> bool {
    fields(new, &["metadata"]) == fields(old, &["metadata"]) && fields(&new["metadata"], &FREE) == fields(&old["metadata"], &FREE)
}

/// What an object says, without some of its fields.
fn fields<'a>(object: &'a Value, without: &[&str]) -> BTreeMap<&'a str, &'a Value> {
    let all = object.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value));
    all.filter(|(name, value)| !without.contains(name) && !value.is_null()).collect()
}

fn everything() -> [Rule; 2] {
    let star = || vec!["*".to_owned()];
    let resources = Rule { verbs: star(), api_groups: star(), resources: star(), ..Rule::default() };
    [resources, Rule { verbs: star(), non_resource_urls: star(), ..Rule::default() }]
}

/// As little as a rule can grant: one verb on one resource, with one name or any, or on one path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece<'a> {
    verb: &'a str,
    on: On<'a>,
}

#[derive(Clone, Copy, Debug)]
enum On<'a> {
    Resource { group: &'a str, resource: &'a str, name: Option<&'a str> },
    Path(&'a str),
}

impl Piece<'_> {
    /// About how much there is to say of it.
    fn length(&self) -> usize {
        let on = match self.on {
            On::Resource { group, resource, name } => group.len() + resource.len() + name.map_or(0, str::len),
            On::Path(path) => path.len(),
        };
        on + self.verb.len() + 64
    }
}

impl From<Piece<'_>> for Rule {
    fn from(piece: Piece<'_>) -> Self {
        let one = |text: &str| vec![text.to_owned()];
        let plain = Self { verbs: one(piece.verb), ..Self::default() };
        match piece.on {
            On::Path(path) => Self { non_resource_urls: one(path), ..plain },
            On::Resource { group, resource, name } => {
                Self { api_groups: one(group), resources: one(resource), resource_names: name.map(one).unwrap_or_default(), ..plain }
            }
        }
    }
}

/// Cuts a rule into its pieces.
pub(crate) fn pieces(rule: &Rule) -> impl Iterator<Item = Piece<'_>> {
    let any_name = iter::once(None).filter(move |_| rule.resource_names.is_empty());
    let names = any_name.chain(rule.resource_names.iter().map(|name| Some(name.as_str())));
    let groups = rule.api_groups.iter().flat_map(move |group| rule.resources.iter().map(move |resource| (group, resource)));
    let resources = groups.flat_map(move |(group, resource)| names.clone().map(move |name| On::Resource { group, resource, name }));
    let all = resources.chain(rule.non_resource_urls.iter().map(|path| On::Path(path)));
    rule.verbs.iter().flat_map(move |verb| all.clone().map(move |on| Piece { verb, on }))
}

/// How many pieces a rule has.
fn count(rule: &Rule) -> usize {
    let resources = [rule.api_groups.len(), rule.resources.len(), rule.resource_names.len().max(1)];
    let on = resources.into_iter().fold(1, usize::saturating_mul).saturating_add(rule.non_resource_urls.len());
    on.saturating_mul(rule.verbs.len())
}

/// How many words it takes to look through a rule.
fn words(rule: &Rule) -> usize {
    [&rule.verbs, &rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls].into_iter().map(Vec::len).sum()
}

/// Whether `held` grants at least the piece `wanted`.
pub(crate) fn covers(held: &Rule, wanted: &Piece<'_>) -> bool {
    let any = |held: &[String], wanted: &str| held.iter().any(|one| one == "*" || one == wanted);
    let is_below = |wanted: &str, held: &str| wanted.split_once('/').is_some_and(|(_, below)| below == held);
    let is_of =
        |held: &str, wanted: &str| held == "*" || held == wanted || held.strip_prefix("*/").is_some_and(|held| is_below(wanted, held));
    any(&held.verbs, wanted.verb)
        && match wanted.on {
            On::Path(path) => held.non_resource_urls.iter().any(|url| url_covers(url, path)),
            On::Resource { group, resource, name } => {
                any(&held.api_groups, group)
                    && held.resources.iter().any(|held| is_of(held, resource))
                    && (held.resource_names.is_empty() || name.is_some_and(|name| held.resource_names.iter().any(|one| one == name)))
            }
        }
}

/// Joins the verbs of rules that are otherwise the same.
pub(crate) fn compact(rules: Vec<Rule>) -> Vec<Rule> {
    let mut out: Vec<Rule> = Vec::new();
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
