//! What a request is counted under. No label has a word that a client has made up: each would take memory for good.

use crate::http::{Query, RequestInfo, request_body};
use http::HeaderMap;
use prometheus_client::encoding::EncodeLabelSet;
use std::hash::Hash;

/// Paths that are no resource and are counted by themselves, as subresources of nothing.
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

/// The labels of a request that has no answer yet.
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

impl RequestLabels {
    /// Without the resource, which may be made up.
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

    /// With it, once it is known to be served.
    pub(crate) fn of(self, RequestInfo { group, version, resource, subresource, .. }: RequestInfo) -> Self {
        Self { resource_labels: ResourceLabels { group, resource, subresource, version, ..self.resource_labels }, ..self }
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self.resource_labels.verb, "GET" | "LIST")
    }
}
