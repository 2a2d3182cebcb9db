//! Parses a request's method and URL into its verb, resource and query.

use http::Method;
use std::collections::BTreeMap;
use tricorn_meta::{FieldSelector, names};

/// The attributes of a request, as upstream's `RequestInfo`. Fields that do not apply are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestInfo {
    /// Whether the path addresses a resource.
    pub is_resource: bool,
    /// The Kubernetes verb, or the lower-case method for a non-resource path.
    pub verb: String,
    pub group: String,
    pub version: String,
    pub namespace: String,
    /// Whether the path addresses a resource inside a namespace.
    pub is_namespaced: bool,
    pub resource: String,
    pub subresource: String,
    pub name: String,
    /// The single name that the field selector of a list or watch matches. It is used for authorization; the request is still a list or
    /// watch.
    pub selected_name: String,
    /// The undecoded path after the subresource, including its leading slash. Proxies forward it.
    pub rest: String,
    pub path: String,
}

/// The decoded query parameters. Of a repeated one, the first value is used.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    first: BTreeMap<String, String>,
    pub raw: String,
}

impl Query {
    pub(crate) fn parse(raw: &str) -> Self {
        let mut first = BTreeMap::new();
        for (name, value) in form_urlencoded::parse(raw.as_bytes()) {
            first.entry(name.into_owned()).or_insert_with(|| value.into_owned());
        }
        Self { first, raw: raw.to_owned() }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.first.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Reads a boolean parameter as upstream does: `false` and `0` are false, and any other value, even an empty one, is true.
    pub(crate) fn boolean(&self, name: &str) -> Option<bool> {
        self.first.get(name).map(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
    }

    pub(crate) fn flag(&self, name: &str) -> bool {
        self.boolean(name).unwrap_or(false)
    }

    /// Every value of a name, in order.
    pub(crate) fn all(&self, name: &str) -> Vec<String> {
        form_urlencoded::parse(self.raw.as_bytes()).filter(|(found, _)| found == name).map(|(_, value)| value.into_owned()).collect()
    }
}

/// The subresources of a namespace. Any other segment after a namespace's name is a resource in that namespace.
const NAMESPACE_SUBRESOURCES: [&str; 2] = ["status", "finalize"];

impl RequestInfo {
    pub(crate) fn parse(method: &Method, path: &str, query: &Query) -> Self {
        let mut info = Self { verb: method.as_str().to_lowercase(), path: path.to_owned(), ..Self::default() };
        let mut parts: Vec<String> = path.trim_matches('/').split('/').map(decode).collect();
        let fixed = match parts.first().map(String::as_str) {
            Some("api") if parts.len() >= 3 => 2,
            Some("apis") if parts.len() >= 4 => 3,
            _ => return info,
        };
        info.is_resource = true;
        info.version = parts[fixed - 1].clone();
        if fixed == 3 {
            info.group = parts[1].clone();
        }
        info.verb = match *method {
            Method::POST => "create",
            Method::GET | Method::HEAD => "get",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "",
        }
        .to_owned();
        let mut rest: Vec<String> = parts.split_off(fixed);
        if rest.len() > 1 && rest[0] == "watch" {
            rest.remove(0);
            info.verb = "watch".to_owned();
        }
        info.locate(rest);
        if info.name.is_empty() && info.verb == "get" {
            info.verb = if query.flag("watch") { "watch" } else { "list" }.to_owned();
            info.selected_name = selected_name(query);
        } else if info.name.is_empty() && info.verb == "delete" {
            info.verb = "deletecollection".to_owned();
        }
        info
    }

    fn locate(&mut self, mut rest: Vec<String>) {
        if rest.first().is_some_and(|part| part == "namespaces") && rest.len() > 1 {
            self.namespace = rest[1].clone();
            if rest.len() > 2 && !NAMESPACE_SUBRESOURCES.contains(&rest[2].as_str()) {
                rest.drain(..2);
                self.is_namespaced = true;
            }
        }
        let mut rest = rest.into_iter();
        self.resource = rest.next().unwrap_or_default();
        self.name = rest.next().unwrap_or_default();
        self.subresource = rest.next().unwrap_or_default();
        let before = self.path.trim_matches('/').split('/').count() - rest.len();
        let behind = self.path.trim_start_matches('/').splitn(before + 1, '/').nth(before);
        self.rest = behind.map(|behind| format!("/{behind}")).unwrap_or_default();
    }

    /// The name of the single object that the path or the field selector addresses.
    pub(crate) fn object_name(&self) -> &str {
        if self.name.is_empty() { &self.selected_name } else { &self.name }
    }

    /// Whether the request is a watch or stream, which has no timeout.
    pub(crate) fn is_long_running(&self) -> bool {
        // A non-resource request with the HTTP method `WATCH` also has the verb `watch`.
        (self.is_resource && self.verb == "watch")
            || matches!(self.subresource.as_str(), "exec" | "attach" | "log" | "portforward" | "proxy")
    }

    /// Whether the request changes something.
    pub(crate) fn is_mutating(&self) -> bool {
        !matches!(self.verb.as_str(), "get" | "list" | "watch" | "head" | "options")
    }
}

fn decode(part: &str) -> String {
    percent_encoding::percent_decode_str(part).decode_utf8_lossy().into_owned()
}

fn selected_name(query: &Query) -> String {
    let selector = query.get("fieldSelector").and_then(|text| FieldSelector::parse(text).ok()).unwrap_or_default();
    selector.exact("metadata.name").filter(|name| names::path_segment(name).is_empty()).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(method: Method, url: &str) -> String {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let info = RequestInfo::parse(&method, path, &Query::parse(query));
        let RequestInfo { verb, group, version, namespace, resource, subresource, name, rest, .. } = info;
        format!("{verb} {group}/{version} {namespace}/{resource}/{name}/{subresource}/{rest}")
    }

    #[test]
    fn urls_are_parsed_as_upstream_parses_them() {
        let cases = [
            (Method::GET, "/api/v1/pods", "list /v1 /pods///"),
            (Method::GET, "/api/v1/namespaces/a/pods?watch=true", "watch /v1 a/pods///"),
            (Method::GET, "/api/v1/namespaces/a/pods/b/log", "get /v1 a/pods/b/log/"),
            (Method::GET, "/api/v1/namespaces/a", "get /v1 a/namespaces/a//"),
            (Method::PUT, "/api/v1/namespaces/a/finalize", "update /v1 a/namespaces/a/finalize/"),
            (Method::DELETE, "/apis/apps/v1/namespaces/a/deployments", "deletecollection apps/v1 a/deployments///"),
            (Method::PATCH, "/apis/apps/v1/namespaces/a/deployments/d/scale", "patch apps/v1 a/deployments/d/scale/"),
            (Method::GET, "/api/v1/nodes/n/proxy", "get /v1 /nodes/n/proxy/"),
            (Method::GET, "/api/v1/nodes/n/proxy/", "get /v1 /nodes/n/proxy//"),
            (Method::GET, "/api/v1/namespaces/a/pods/b%3A80/proxy/c%2Fd//e/", "get /v1 a/pods/b:80/proxy//c%2Fd//e/"),
            (Method::GET, "/api/v1/watch/namespaces/a/pods", "watch /v1 a/pods///"),
            (Method::GET, "/api/v1/watch/namespaces/a/pods/b", "watch /v1 a/pods/b//"),
            (Method::GET, "/api/v1/namespaces/a/pods/b?watch=true", "get /v1 a/pods/b//"),
            (Method::GET, "/api/v1/namespaces?watch=0", "list /v1 /namespaces///"),
            (Method::GET, "/api/v1/namespaces?watch=FALSE", "list /v1 /namespaces///"),
            (Method::GET, "/api/v1/namespaces?watch", "watch /v1 /namespaces///"),
        ];
        for (method, url, expected) in cases {
            assert_eq!(parse(method, url), expected, "{url}");
        }
        assert!(!RequestInfo::parse(&Method::GET, "/api/v1", &Query::default()).is_resource);
        assert!(!RequestInfo::parse(&Method::GET, "/apis/apps/v1", &Query::default()).is_resource);
        assert!("WATCH".parse().is_ok_and(|watch| !RequestInfo::parse(&watch, "/healthz", &Query::default()).is_long_running()));
        assert!(!RequestInfo::parse(&Method::GET, "/healthz", &Query::default()).is_resource);
    }
}
