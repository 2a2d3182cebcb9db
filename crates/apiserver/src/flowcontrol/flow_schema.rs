//! FlowSchemas: matching a request to a priority level and a flow. No I/O.

use crate::auth::authentication::split_service_account_name;
use crate::http::RequestInfo;
use serde::Deserialize;
use std::hash::{DefaultHasher, Hash, Hasher};
use tricorn_meta::UserInfo;

/// The `spec` of a FlowSchema.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub priority_level_configuration: Named,
    /// The lowest is tried first.
    pub matching_precedence: i32,
    distinguisher_method: Distinguisher,
    rules: Vec<Rule>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Named {
    pub name: String,
    namespace: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(tag = "type")]
enum Distinguisher {
    ByUser,
    ByNamespace,
    #[default]
    None,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    subjects: Vec<Subject>,
    resource_rules: Vec<ResourceRule>,
    non_resource_rules: Vec<PathRule>,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "kind", rename_all_fields = "camelCase")]
enum Subject {
    User { user: Named },
    Group { group: Named },
    ServiceAccount { service_account: Named },
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResourceRule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    cluster_scope: bool,
    namespaces: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PathRule {
    verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    paths: Vec<String>,
}

impl Spec {
    pub(super) fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        let matches_request = |rule: &Rule| match info.is_resource {
            true => rule.resource_rules.iter().any(|rule| rule.matches(info)),
            false => rule.non_resource_rules.iter().any(|rule| rule.matches(info)),
        };
        self.rules.iter().any(|rule| rule.subjects.iter().any(|subject| subject.is(user)) && matches_request(rule))
    }

    /// The hash that identifies the request's flow within the schema `name`.
    pub(super) fn flow(&self, name: &str, user: &UserInfo, info: &RequestInfo) -> u64 {
        let distinguisher = match self.distinguisher_method {
            Distinguisher::ByUser => user.name.as_str(),
            Distinguisher::ByNamespace => &info.namespace,
            Distinguisher::None => "",
        };
        let mut hasher = DefaultHasher::new();
        (name, distinguisher).hash(&mut hasher);
        hasher.finish()
    }
}

impl Subject {
    fn is(&self, who: &UserInfo) -> bool {
        match self {
            Self::User { user } => user.name == "*" || user.name == who.name,
            Self::Group { group } => group.name == "*" || who.in_group(&group.name),
            Self::ServiceAccount { service_account: wanted } => {
                let account = split_service_account_name(&who.name);
                account.is_some_and(|(namespace, name)| namespace == wanted.namespace && (wanted.name == "*" || wanted.name == name))
            }
        }
    }
}

fn names(list: &[String], word: &str) -> bool {
    list.iter().any(|entry| entry == "*" || entry == word)
}

impl ResourceRule {
    fn matches(&self, info: &RequestInfo) -> bool {
        let is_in_scope = if info.namespace.is_empty() { self.cluster_scope } else { names(&self.namespaces, &info.namespace) };
        let is_match = |entry: &String| entry == "*" || entry.split_once('/').unwrap_or((entry, "")) == (&info.resource, &info.subresource);
        is_in_scope && names(&self.verbs, &info.verb) && names(&self.api_groups, &info.group) && self.resources.iter().any(is_match)
    }
}

impl PathRule {
    /// A path also matches everything below it, with or without a trailing `/*`.
    fn matches(&self, info: &RequestInfo) -> bool {
        let is_below = |entry: &str| info.path.strip_prefix(entry.trim_end_matches(['*', '/'])).is_some_and(|rest| rest.starts_with('/'));
        names(&self.verbs, &info.verb) && (names(&self.paths, &info.path) || self.paths.iter().any(|entry| is_below(entry)))
    }
}
