//! The texts of `Warning` headers: for deprecated APIs, and for objects that are accepted despite a problem.

use super::ResourceHandler;
use crate::context::RequestContext;
use crate::object_meta;
use serde_json::Value;
use std::collections::HashSet;
use tricorn_schema::kinds;

/// Deprecated built-in resources: group, version, plural and warning.
const DEPRECATED: [(&str, &str, &str, &str); 3] = [
    ("", "v1", "componentstatuses", "v1 ComponentStatus is deprecated in v1.19+"),
    ("", "v1", "endpoints", "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
    (
        "certificates.k8s.io",
        "v1beta1",
        "clustertrustbundles",
        "certificates.k8s.io/v1beta1 ClusterTrustBundle is deprecated in v1.37+, unavailable in v1.40+; use certificates.k8s.io/v1 ClusterTrustBundle",
    ),
];

impl ResourceHandler {
    /// The warning for this version of the resource, if it is deprecated.
    pub(crate) fn deprecation(&self) -> Option<String> {
        if let Some(kind) = self.custom_kind() {
            return kind.deprecation.clone();
        }
        let this = (self.group.as_str(), self.version.as_str(), self.plural.as_str());
        let found = DEPRECATED.iter().find(|(group, version, plural, _)| (*group, *version, *plural) == this);
        found.map(|(.., text)| (*text).to_owned())
    }

    /// The release that no longer serves this deprecated built-in version, such as `1.40`.
    pub(crate) fn removed_release(&self) -> Option<String> {
        let warning = self.deprecation().filter(|_| self.is_builtin())?;
        Some(warning.split_once("unavailable in v")?.1.split_once('+')?.0.to_owned())
    }

    /// Adds the warnings that depend on a new object as it was sent, before preparation changes it.
    pub(crate) fn warn_early(&self, context: &RequestContext, new: &Value) {
        if self.is_builtin() {
            kinds::warnings_before_prepare(&self.group, &self.kind, new).into_iter().for_each(|text| context.warn(text));
        }
    }

    /// Adds the warnings for a created or updated object. Updates through subresources get none.
    pub(crate) fn warn(&self, context: &RequestContext, subresource: &str, new: &Value, old: Option<&Value>) {
        if subresource.is_empty() {
            let warnings = if self.is_builtin() {
                kinds::warnings(&self.group, &self.kind, new, old)
            } else {
                kinds::custom_resource_warnings(new, old)
            };
            warnings.into_iter().for_each(|text| context.warn(text));
        }
    }
}

/// The wording for duplicates that admission may have added.
pub(crate) const AFTER_ADMISSION: &str = " after mutating admission happens";

/// Removes duplicate owner references and warns about them.
pub(crate) fn dedup_owner_references(context: &RequestContext, value: &mut Value, when: &str) {
    let duplicates = drop_repeated_owners(value);
    if !duplicates.is_empty() {
        context.warn(format!(
            ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may reject such requests as \
             early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
            duplicates.join(", ")
        ));
    }
}

/// Returns the UIDs of the removed references. References to one owner that differ in any field are both kept.
fn drop_repeated_owners(value: &mut Value) -> Vec<String> {
    const FIELDS: [&str; 6] = ["uid", "apiVersion", "kind", "name", "controller", "blockOwnerDeletion"];
    let owners = object_meta::metadata(value).and_then(|metadata| metadata.get_mut("ownerReferences")).and_then(Value::as_array_mut);
    let (mut seen, mut duplicates) = (HashSet::new(), Vec::new());
    if let Some(owners) = owners.filter(|owners| owners.len() > 1) {
        owners.retain(|owner| {
            let is_new = seen.insert(FIELDS.map(|field| owner[field].to_string()));
            duplicates.extend((!is_new).then(|| owner["uid"].as_str().unwrap_or_default().to_owned()));
            is_new
        });
    }
    duplicates
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::handlers::runtime_config::RuntimeConfig;
    use crate::handlers::table::HandlerTable;
    use serde_json::json;

    #[test]
    fn deprecated_versions_have_warnings() {
        let builtin = HandlerTable::builtin(&RuntimeConfig::default());
        let warnings = |plural: &str| builtin.get("", "v1", plural).unwrap().deprecation();
        assert_eq!(warnings("endpoints").unwrap(), "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice");
        assert_eq!(warnings("pods"), None);
    }

    #[test]
    fn duplicate_owner_references_are_removed() {
        let owner = |uid: &str, controls: bool| json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": controls});
        let mut object =
            json!({"metadata": {"ownerReferences": [owner("a", true), owner("b", true), owner("a", true), owner("a", false)]}});
        assert_eq!(drop_repeated_owners(&mut object), ["a"]);
        assert_eq!(object["metadata"]["ownerReferences"], json!([owner("a", true), owner("b", true), owner("a", false)]));
        assert!(drop_repeated_owners(&mut object).is_empty());
    }
}
