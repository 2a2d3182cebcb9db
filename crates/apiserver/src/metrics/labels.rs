//! The labels of request metrics. No label value comes from the client unchecked, since each new value would take memory forever.

use crate::http::{Query, RequestInfo, request_body};
use http::HeaderMap;
use prometheus_client::encoding::EncodeLabelSet;
use std::hash::Hash;

/// The non-resource paths that get their own series, in the `subresource` label.
const PATHS: [&str; 3] = ["/healthz", "/livez", "/readyz"];

#[derive(Clone, Debug, Default, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(super) struct ResourceLabels {
    component: &'static str,
    group: String,
    resource: String,
    scope: &'static str,
    subresource: String,
    verb: &'static str,
    version: String,
}

/// The labels of a request, without the status code.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    pub(super) dry_run: &'static str,
    #[prometheus(flatten)]
    pub(super) resource_labels: ResourceLabels,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(super) struct ResponseLabels {
    pub code: u16,
    #[prometheus(flatten)]
    pub labels: RequestLabels,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(super) struct TerminationLabels {
    pub code: u16,
    #[prometheus(flatten)]
    pub resource_labels: ResourceLabels,
}

impl RequestLabels {
    /// Leaves out the resource, which may not exist.
    pub(crate) fn new(info: &RequestInfo, query: &Query, headers: &HeaderMap) -> Self {
        let is_one = !info.name.is_empty() || !info.selected_name.is_empty() || info.verb == "create";
        let verb = match info.verb.as_str() {
            "watch" => "WATCH",
            _ if info.is_long_running() => "CONNECT",
            "list" if !is_one => "LIST",
            "get" | "head" | "list" => "GET",
            "create" | "post" => "POST",
            "update" | "put" => "PUT",
            "patch" if request_body::content_type(headers).starts_with("application/apply-patch") => "APPLY",
            "patch" => "PATCH",
            "delete" | "deletecollection" => "DELETE",
            _ => "other",
        };
        let resource_labels = if info.is_resource {
            let many = if info.namespace.is_empty() { "cluster" } else { "namespace" };
            ResourceLabels { verb, component: "apiserver", scope: if is_one { "resource" } else { many }, ..ResourceLabels::default() }
        } else {
            ResourceLabels {
                verb,
                subresource: PATHS.into_iter().find(|path| *path == info.path).unwrap_or_default().into(),
                ..ResourceLabels::default()
            }
        };
        Self { dry_run: query.get("dryRun").map_or("", |word| if word == "All" { "All" } else { "invalid" }), resource_labels }
    }

    /// Adds the resource, once it is known to exist.
    pub(crate) fn of(self, RequestInfo { group, version, resource, subresource, .. }: RequestInfo) -> Self {
        Self { resource_labels: ResourceLabels { group, resource, subresource, version, ..self.resource_labels }, ..self }
    }

    /// Whether `code` means overload or a timeout. An eviction gets 429 from a disruption budget, and a proxy passes on any code.
    pub(super) fn is_termination(&self, code: u16) -> bool {
        matches!(code, 429 | 504) && !matches!(self.resource_labels.subresource.as_str(), "eviction" | "proxy")
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self.resource_labels.verb, "GET" | "LIST")
    }
}
