//! The RBAC policy rule, and how it matches requests.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Attributes;

/// Allows verbs on resources or on non-resource URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicyRule {
    /// Verbs; `*` is all.
    #[serde(deserialize_with = "nullable")]
    pub verbs: Vec<String>,
    /// API groups; `*` is all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub api_groups: Vec<String>,
    /// Resources, `resource/subresource`, `*/subresource` or `*`.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub resources: Vec<String>,
    /// The object names that the rule is limited to; empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub resource_names: Vec<String>,
    /// Non-resource paths. A trailing `*` matches any suffix.
    #[serde(rename = "nonResourceURLs", skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub non_resource_urls: Vec<String>,
}

fn nullable<'de, D: serde::Deserializer<'de>>(d: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::<Vec<String>>::deserialize(d)?.unwrap_or_default())
}

/// The rules of a role. Malformed rules are skipped.
pub(crate) fn rules_of(role: &Value) -> Vec<PolicyRule> {
    let rules = role.get("rules").and_then(Value::as_array).into_iter().flatten();
    rules.filter_map(|rule| PolicyRule::deserialize(rule).ok()).collect()
}

fn any(list: &[String], wanted: &str) -> bool {
    list.iter().any(|item| item == "*" || item == wanted)
}

impl PolicyRule {
    /// Whether the rule allows the request.
    pub fn allows(&self, request: &Attributes<'_>) -> bool {
        if !any(&self.verbs, request.verb) {
            return false;
        }
        if request.resource_request {
            any(&self.api_groups, request.api_group)
                && self.has_resource(request.resource, request.subresource)
                && (self.resource_names.is_empty() || self.resource_names.iter().any(|n| n == request.name))
        } else {
            self.non_resource_urls.iter().any(|url| url_covers(url, request.path))
        }
    }

    fn has_resource(&self, resource: &str, subresource: &str) -> bool {
        self.resources.iter().any(|of| {
            if of == "*" {
                return true;
            }
            match of.split_once('/') {
                Some((r, s)) => s == subresource && !s.is_empty() && (r == "*" || r == resource),
                None => subresource.is_empty() && of == resource,
            }
        })
    }
}

pub(crate) fn url_covers(url: &str, path: &str) -> bool {
    url == "*" || url == path || url.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix.trim_end_matches('*')))
}

impl fmt::Display for PolicyRule {
    /// The short form that error texts use: `{APIGroups:[""], Resources:["pods"], Verbs:["get"]}`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ];
        let formatted: Vec<String> =
            parts.iter().filter(|(_, list)| !list.is_empty()).map(|(name, list)| format!("{name}:{}", quoted(list))).collect();
        write!(f, "{{{}}}", formatted.join(", "))
    }
}

/// Formats a list like Go's `%q`: `["a" "b"]`.
pub(crate) fn quoted(list: &[String]) -> String {
    let quoted: Vec<String> = list.iter().map(|s| format!("{s:?}")).collect();
    format!("[{}]", quoted.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tricorn_meta::UserInfo;

    fn rule(groups: &[&str], resources: &[&str], names: &[&str], verbs: &[&str]) -> PolicyRule {
        let list = |l: &[&str]| l.iter().map(|s| (*s).to_owned()).collect();
        PolicyRule {
            verbs: list(verbs),
            api_groups: list(groups),
            resources: list(resources),
            resource_names: list(names),
            non_resource_urls: vec![],
        }
    }

    #[test]
    fn resources_and_names() {
        let user = UserInfo::default();
        let request_for = |verb, group, resource, subresource, name| Attributes {
            subresource,
            name,
            ..Attributes::resource(&user, verb, group, resource)
        };
        let cases = [
            (rule(&[""], &["pods"], &[], &["get"]), request_for("get", "", "pods", "", "a"), true),
            (rule(&[""], &["pods"], &[], &["get"]), request_for("get", "", "pods", "log", "a"), false),
            (rule(&[""], &["pods/log"], &[], &["get"]), request_for("get", "", "pods", "log", "a"), true),
            (rule(&[""], &["pods/log"], &[], &["get"]), request_for("get", "", "pods", "", "a"), false),
            (rule(&["*"], &["*/scale"], &[], &["update"]), request_for("update", "apps", "deployments", "scale", "a"), true),
            (rule(&["*"], &["*/scale"], &[], &["update"]), request_for("update", "apps", "deployments", "", "a"), false),
            (rule(&["*"], &["*"], &[], &["*"]), request_for("delete", "x", "y", "z", ""), true),
            (rule(&[""], &["pods"], &["a"], &["get", "list"]), request_for("get", "", "pods", "", "b"), false),
            (rule(&[""], &["pods"], &["a"], &["get", "list"]), request_for("list", "", "pods", "", ""), false),
            (rule(&[""], &["pods"], &["a"], &["get"]), request_for("get", "", "pods", "", "a"), true),
            (rule(&["apps"], &["pods"], &[], &["get"]), request_for("get", "", "pods", "", "a"), false),
        ];
        for (rule, request, want) in cases {
            assert_eq!(rule.allows(&request), want, "{rule} {request:?}");
        }
    }

    #[test]
    fn paths() {
        for (url, path, want) in [
            ("*", "/x", true),
            ("/api/*", "/api/v1", true),
            ("/api/*", "/api", false),
            ("/api*", "/apis", true),
            ("/healthz", "/healthz/etcd", false),
        ] {
            assert_eq!(url_covers(url, path), want, "{url} {path}");
        }
    }

    #[test]
    fn display_matches_upstream() {
        assert_eq!(
            rule(&[""], &["pods"], &[], &["get", "list"]).to_string(),
            r#"{APIGroups:[""], Resources:["pods"], Verbs:["get" "list"]}"#
        );
    }
}
