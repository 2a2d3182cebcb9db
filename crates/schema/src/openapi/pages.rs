//! The paths that are no resource's: which groups and versions there are, which release this is, and the keys of service accounts.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::paths::{Dialect, JSON, camel_case, short_group};
use crate::Resource;

pub(super) const GROUP: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.APIGroup";
pub(super) const GROUPS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.APIGroupList";
pub(super) const VERSIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.APIVersions";
pub(super) const RELEASE: &str = "io.k8s.apimachinery.pkg.version.Info";

/// The media type of a set of public keys (RFC 7517, 8.5.1).
pub const KEY_SET: &str = "application/jwk-set+json";

/// A path that can only be read. In version 3 each has a document of its own.
pub(super) struct Page {
    /// Without slashes around it.
    pub path: String,
    tag: String,
    id: String,
    /// The type of the answer, unless that is told of as a text.
    answer: Option<&'static str>,
    media: &'static str,
}

/// All that there are where these resources are served. As upstream, groups of custom kinds have none.
pub(super) fn pages(resources: &[&Resource]) -> Vec<Page> {
    let page = |path: &str, tag: &str, id: &str, answer| Page { path: path.into(), tag: tag.into(), id: id.into(), answer, media: JSON };
    let mut all = vec![
        page(".well-known/openid-configuration", "WellKnown", "getServiceAccountIssuerOpenIDConfiguration", None),
        page("api", "core", "getCoreAPIVersions", Some(VERSIONS)),
        page("apis", "apis", "getAPIVersions", Some(GROUPS)),
        Page { media: KEY_SET, ..page("openid/v1/jwks", "openid", "getServiceAccountIssuerOpenIDKeyset", None) },
        page("version", "version", "getCodeVersion", Some(RELEASE)),
    ];
    let groups: BTreeSet<_> =
        resources.iter().filter(|one| !one.group.is_empty() && one.schema().is_some()).map(|one| &one.group).collect();
    for group in groups {
        let name = short_group(group);
        all.push(page(&format!("apis/{group}"), &camel_case(&[name]), &camel_case(&["get", name, "APIGroup"]), Some(GROUP)));
    }
    all
}

impl Page {
    pub fn add(&self, paths: &mut Map<String, Value>, dialect: Dialect) {
        let answer = self.answer.map_or_else(|| json!({"type": "string"}), |name| dialect.named(name));
        let mut get = json!({"tags": [self.tag], "operationId": self.id, "responses": dialect.responses(&["200"], self.media, &answer)});
        if dialect == Dialect::V2 {
            get["produces"] = json!([self.media]);
        }
        paths.insert(format!("/{}/", self.path), json!({"get": get}));
    }
}

/// The type that is called [`RELEASE`].
pub(super) fn release() -> Value {
    let required = ["major", "minor", "gitVersion", "gitCommit", "gitTreeState", "buildDate", "goVersion", "compiler", "platform"];
    let fields = required.into_iter().chain(["emulationMajor", "emulationMinor", "minCompatibilityMajor", "minCompatibilityMinor"]);
    let properties: Value = fields.map(|field| (field, json!({"type": "string"}))).collect();
    json!({"description": "Which release a server is, and how it was built.", "type": "object", "required": required, "properties": properties})
}
