//! kube-apiserver's audit `Policy`: which requests are audited, and at which level. No I/O.

use crate::http::RequestInfo;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use tricorn_meta::UserInfo;

/// How much of a request is recorded. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

/// The point in a request's life at which an event is emitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// An audit policy. Unknown fields are rejected, because a rule with a misspelled field would match every request.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Policy {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: IgnoredAny,
    #[serde(default, deserialize_with = "null_as_empty")]
    rules: Vec<Rule>,
    #[serde(default, deserialize_with = "null_as_empty")]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Option<Level>,
    #[serde(deserialize_with = "null_as_empty")]
    users: Vec<String>,
    #[serde(deserialize_with = "null_as_empty")]
    user_groups: Vec<String>,
    #[serde(deserialize_with = "null_as_empty")]
    verbs: Vec<String>,
    #[serde(deserialize_with = "null_as_empty")]
    resources: Vec<Resources>,
    #[serde(deserialize_with = "null_as_empty")]
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs", deserialize_with = "null_as_empty")]
    paths: Vec<String>,
    #[serde(deserialize_with = "null_as_empty")]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Resources {
    #[serde(deserialize_with = "null_as_empty")]
    group: String,
    #[serde(deserialize_with = "null_as_empty")]
    resources: Vec<String>,
    #[serde(deserialize_with = "null_as_empty")]
    resource_names: Vec<String>,
}

/// As upstream, a key without a value is an empty list or string.
fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// What the policy prescribes for one request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RuleOutcome {
    pub level: Level,
    pub omit_stages: Vec<Stage>,
    pub omit_managed_fields: bool,
}

impl Policy {
    /// Parses and validates a policy file.
    pub(super) fn read(text: &str) -> Result<Self, String> {
        // Without a source snippet the error fits on one log line.
        let budget = serde_saphyr::budget! { enforce_alias_anchor_ratio: false };
        let options = serde_saphyr::options! { with_snippet: false, null_as_string: true, budget: budget };
        let policy: Self = serde_saphyr::from_str_with_options(text, options).map_err(|error| error.to_string())?;
        if policy.api_version != "audit.k8s.io/v1" || policy.kind != "Policy" {
            return Err("expected apiVersion audit.k8s.io/v1 and kind Policy".to_owned());
        }
        if policy.rules.is_empty() {
            return Err("loaded illegal policy with 0 rules".to_owned());
        }
        match policy.rules.iter().enumerate().find_map(|(number, rule)| Some((number, rule.validation_error()?))) {
            Some((number, validation_error)) => Err(format!("rules[{number}].{validation_error}")),
            None => Ok(policy),
        }
    }

    /// Applies the first matching rule. `None` means that the request is not audited. An unauthenticated request has an empty user.
    pub(super) fn evaluate(&self, user: &UserInfo, info: &RequestInfo) -> Option<RuleOutcome> {
        let rule = self.rules.iter().find(|rule| rule.matches(user, info))?;
        Some(RuleOutcome {
            level: rule.level.filter(|level| *level > Level::None)?,
            omit_stages: [&self.omit_stages[..], &rule.omit_stages].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

/// An empty list matches everything.
fn allows(list: &[String], is_match: impl Fn(&str) -> bool) -> bool {
    list.is_empty() || list.iter().any(|entry| is_match(entry))
}

impl Rule {
    fn is_of_resources(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn validation_error(&self) -> Option<&'static str> {
        let is_path = |path: &String| path == "*" || (path.starts_with('/') && !path.strip_suffix('*').unwrap_or(path).contains('*'));
        let is_group = |group: &str| matches!(group, "" | "*") || tricorn_meta::names::dns1123_subdomain(group).is_empty();
        let faults = [
            (self.level.is_none(), "level: Required value"),
            (!self.paths.iter().all(is_path), "nonResourceURLs: a path must start with '/' and may have '*' only at its end"),
            (
                !self.paths.is_empty() && self.is_of_resources(),
                "nonResourceURLs: rules cannot apply to both regular resources and non-resource URLs",
            ),
            (!self.resources.iter().all(|some| is_group(&some.group)), "resources: expected a group without its version, such as apps"),
            (
                self.resources.iter().any(|some| some.resources.is_empty() && !some.resource_names.is_empty()),
                "resources: using resourceNames requires at least one resource",
            ),
        ];
        faults.into_iter().find_map(|(is_violated, validation_error)| is_violated.then_some(validation_error))
    }

    fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        let matches_request = if info.is_resource {
            let is_named = self.resources.is_empty() || self.resources.iter().any(|some| some.include(info));
            self.paths.is_empty() && is_named && allows(&self.namespaces, |namespace| namespace == info.namespace)
        } else {
            let is_match = |path: &str| path.strip_suffix('*').map_or(path == info.path, |start| info.path.starts_with(start));
            !self.is_of_resources() && allows(&self.paths, is_match)
        };
        matches_request
            && allows(&self.users, |name| name == user.name)
            && allows(&self.user_groups, |group| user.in_group(group))
            && allows(&self.verbs, |verb| verb == info.verb)
    }
}

impl Resources {
    fn include(&self, info: &RequestInfo) -> bool {
        let is_match = |entry: &str| match entry.split_once('/') {
            None => entry == "*" || (entry == info.resource && info.subresource.is_empty()),
            Some((resource, "*")) => resource == info.resource,
            Some((resource, subresource)) => (resource == "*" || resource == info.resource) && subresource == info.subresource,
        };
        (self.group == "*" || self.group == info.group)
            && allows(&self.resources, is_match)
            && allows(&self.resource_names, |name| name == info.object_name())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::http::Query;

    fn policy(rules: &str) -> Result<Policy, String> {
        Policy::read(&format!(
            "{{apiVersion: audit.k8s.io/v1, kind: Policy, metadata: {{name: a}}, omitStages: [Panic], rules: [{rules}]}}"
        ))
    }

    fn evaluate(rules: &str, path: &str) -> Option<RuleOutcome> {
        let info = RequestInfo::parse(&http::Method::GET, path, &Query::default());
        policy(rules).unwrap().evaluate(&UserInfo::new("eve", ["crew"]), &info)
    }

    #[test]
    fn a_rule_matches_when_all_its_lists_match() {
        let paths = [
            "/api/v1/namespaces/n/pods/a",
            "/api/v1/namespaces/n/pods/b/log",
            "/api/v1/nodes",
            "/apis/apps/v1/deployments",
            "/healthz/etcd",
        ];
        for (rule, expected) in [
            ("", "xxxxx"),
            ("users: [bob, eve], userGroups: [crew], verbs: [list]", "..xx."),
            ("users: [bob]", "....."),
            ("userGroups: [guests]", "....."),
            ("namespaces: [n]", "xx..."),
            ("namespaces: ['']", "..xx."),
            ("resources: [{group: ''}]", "xxx.."),
            ("resources: [{group: '*'}]", "xxxx."),
            ("resources: [{resources: [pods, deployments]}]", "x...."),
            ("resources: [{resources: [pods/log]}]", ".x..."),
            ("resources: [{resources: ['*/log']}]", ".x..."),
            ("resources: [{resources: ['pods/*']}]", "xx..."),
            ("resources: [{resources: ['*'], resourceNames: [b]}, {group: apps}]", ".x.x."),
            ("nonResourceURLs: ['/healthz*']", "....x"),
            ("nonResourceURLs: [/healthz]", "....."),
            ("nonResourceURLs: ['*']", "....x"),
        ] {
            let found = paths.map(|path| if evaluate(&format!("{{level: Metadata, {rule}}}"), path).is_some() { 'x' } else { '.' });
            assert_eq!(String::from_iter(found), expected, "{rule}");
        }
    }

    #[test]
    fn the_first_rule_that_matches_decides() {
        let rules = "{level: None, nonResourceURLs: [/livez]}, {level: Request, omitStages: [RequestReceived], omitManagedFields: true}, {level: Metadata}";
        let outcome =
            RuleOutcome { level: Level::Request, omit_stages: vec![Stage::Panic, Stage::RequestReceived], omit_managed_fields: true };
        assert_eq!((evaluate(rules, "/livez"), evaluate(rules, "/version")), (None, Some(outcome)));
    }

    #[test]
    fn empty_values_are_empty_lists_and_bare_names_are_strings() {
        let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitStages:\nrules:\n- level: None\n  verbs:\n  resources:\n  - group:\n  namespaces: [no, 123]\n";
        assert_eq!(Policy::read(text).unwrap().rules[0].namespaces, ["no", "123"]);
        assert_eq!(Policy::read(&text.replace("[no, 123]", "\n  -")).unwrap().rules[0].namespaces, [""]);
        let error = Policy::read(&text.replace("None", "All")).unwrap_err();
        assert!(error.contains("line 5") && !error.contains('\n'), "{error}");
    }

    #[test]
    fn invalid_policies_are_rejected() {
        for (rules, words) in [
            ("", "0 rules"),
            ("{}", "rules[0].level: Required"),
            ("{level: All}", "unknown variant"),
            ("{level: None, user: [a]}", "unknown field `user`"),
            ("{level: None}, {level: None, nonResourceURLs: ['/a/*/b']}", "rules[1].nonResourceURLs"),
            ("{level: None, nonResourceURLs: [/a], namespaces: [a]}", "both"),
            ("{level: None, resources: [{group: apps/v1}]}", "without its version"),
            ("{level: None, resources: [{resourceNames: [a]}]}", "at least one resource"),
        ] {
            let error = policy(rules).unwrap_err();
            assert!(error.contains(words), "{rules}: {error}");
        }
    }
}
