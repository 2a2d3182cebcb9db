//! The OpenAPI paths that belong to no resource: group discovery, the server version, and service account issuer discovery.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::paths::{JSON, OpenApiVersion, camel_case, short_group};
use crate::Resource;

pub(super) const GROUP: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.APIGroup";
pub(super) const GROUPS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.APIGroupList";
pub(super) const VERSIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.APIVersions";
pub(super) const VERSION_INFO: &str = "io.k8s.apimachinery.pkg.version.Info";

/// The media type of a set of public keys (RFC 7517, 8.5.1).
pub const JWKS_MEDIA_TYPE: &str = "application/jwk-set+json";

/// A read-only path. In v3, each has its own document.
pub(super) struct NonResourcePath {
    /// Without leading or trailing slash.
    pub path: String,
    tag: String,
    id: String,
    /// The name of the response schema; `None` for a string.
    response_type: Option<&'static str>,
    media: &'static str,
}

/// The non-resource paths of a server with these resources. Like upstream, groups of custom resources get none.
pub(super) fn non_resource_paths(resources: &[&Resource]) -> Vec<NonResourcePath> {
    let page = |path: &str, tag: &str, id: &str, response_type| NonResourcePath {
        path: path.into(),
        tag: tag.into(),
        id: id.into(),
        response_type,
        media: JSON,
    };
    let mut all = vec![
        page(".well-known/openid-configuration", "WellKnown", "getServiceAccountIssuerOpenIDConfiguration", None),
        page("api", "core", "getCoreAPIVersions", Some(VERSIONS)),
        page("apis", "apis", "getAPIVersions", Some(GROUPS)),
        NonResourcePath { media: JWKS_MEDIA_TYPE, ..page("openid/v1/jwks", "openid", "getServiceAccountIssuerOpenIDKeyset", None) },
        page("version", "version", "getCodeVersion", Some(VERSION_INFO)),
    ];
    let groups: BTreeSet<_> =
        resources.iter().filter(|one| !one.group.is_empty() && one.schema().is_some()).map(|one| &one.group).collect();
    for group in groups {
        let name = short_group(group);
        all.push(page(&format!("apis/{group}"), &camel_case(&[name]), &camel_case(&["get", name, "APIGroup"]), Some(GROUP)));
    }
    all
}

impl NonResourcePath {
    pub fn add(&self, paths: &mut Map<String, Value>, openapi: OpenApiVersion) {
        let response_type = self.response_type.map_or_else(|| json!({"type": "string"}), |name| openapi.named(name));
        let mut get =
            json!({"tags": [self.tag], "operationId": self.id, "responses": openapi.responses(&["200"], self.media, &response_type)});
        if openapi == OpenApiVersion::V2 {
            get["produces"] = json!([self.media]);
        }
        paths.insert(format!("/{}/", self.path), json!({"get": get}));
    }
}

/// The schema of [`VERSION_INFO`].
pub(super) fn version_info() -> Value {
    let required = ["major", "minor", "gitVersion", "gitCommit", "gitTreeState", "buildDate", "goVersion", "compiler", "platform"];
    let fields = required.into_iter().chain(["emulationMajor", "emulationMinor", "minCompatibilityMajor", "minCompatibilityMinor"]);
    let properties: Value = fields.map(|field| (field, json!({"type": "string"}))).collect();
    json!({"description": "The version and build information of the server.", "type": "object", "required": required, "properties": properties})
}
