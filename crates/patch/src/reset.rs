//! Reset fields: those that a write cannot change and therefore never owns, such as the status in a write to the main resource.

use crate::fieldpath::FieldSet;

/// The fields that a write of `subresource` of a built-in `resource` resets. `has_status` says whether the resource has a status subresource.
pub fn reset_fields(resource: &str, subresource: &str, has_status: bool) -> FieldSet {
    set_of(match (resource, subresource) {
        // The spec of a CertificateSigningRequest is immutable.
        ("certificatesigningrequests", "") => &[&["spec"], &["status"]],
        ("certificatesigningrequests", "status") => &[&["spec"], &["status", "conditions"]],
        ("certificatesigningrequests", "approval") => &[&["spec"], &["status", "certificate"]],
        (_, "") if has_status => &[&["status"]],
        ("pods", "status") => &[&["spec"], &["metadata", "deletionTimestamp"], &["metadata", "ownerReferences"]],
        ("deployments", "status") => &[&["spec"], &["metadata", "labels"]],
        // In these newer kinds, a status write cannot change metadata.
        (
            "apiservices"
            | "devicetaintrules"
            | "flowschemas"
            | "podcertificaterequests"
            | "prioritylevelconfigurations"
            | "resourceclaims"
            | "servicecidrs"
            | "storageversionmigrations"
            | "validatingadmissionpolicies"
            | "volumeattachments",
            "status",
        ) => &[&["spec"], &["metadata"]],
        ("namespaces", "finalize") => &[&["status"]],
        (_, "status") => &[&["spec"]],
        _ => &[],
    })
}

/// Like [`reset_fields`], for custom resources.
pub fn reset_custom_fields(subresource: &str, has_status: bool) -> FieldSet {
    set_of(match subresource {
        "" if has_status => &[&["status"]],
        "status" => &[&["spec"], &["metadata"]],
        _ => &[],
    })
}

fn set_of(paths: &[&[&str]]) -> FieldSet {
    let mut set = FieldSet::default();
    paths.iter().for_each(|path| set.insert_fields(path));
    set
}

/// The only paths that a write to `subresource` can own, with `*` for any element. Empty means unrestricted.
pub(crate) fn writable_paths(subresource: &str) -> &'static [&'static [&'static str]] {
    match subresource {
        "ephemeralcontainers" => &[&["spec", "ephemeralContainers"]],
        "resize" => &[
            &["spec", "containers", "*", "resources"],
            &["spec", "containers", "*", "resizePolicy"],
            &["spec", "initContainers", "*", "resources"],
            &["spec", "initContainers", "*", "resizePolicy"],
        ],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_leaves_out_what_it_cannot_change() {
        let cases: [(&str, &str, &[&str]); 11] = [
            ("deployments", "", &[".status"]),
            ("deployments", "status", &[".spec", ".metadata.labels"]),
            ("replicasets", "status", &[".spec"]),
            ("volumeattachments", "status", &[".metadata", ".spec"]),
            ("customresourcedefinitions", "status", &[".spec"]),
            ("pods", "status", &[".spec", ".metadata.deletionTimestamp", ".metadata.ownerReferences"]),
            ("pods", "resize", &[]),
            ("namespaces", "finalize", &[".status"]),
            ("certificatesigningrequests", "", &[".spec", ".status"]),
            ("certificatesigningrequests", "status", &[".spec", ".status.conditions"]),
            ("certificatesigningrequests", "approval", &[".spec", ".status.certificate"]),
        ];
        for (resource, subresource, want) in cases {
            assert_eq!(reset_fields(resource, subresource, true).paths(), want, "{resource}/{subresource}");
        }
        assert!(reset_fields("configmaps", "", false).is_empty());
        // A custom resource can have the same name as a built-in one.
        assert_eq!(reset_custom_fields("status", true).paths(), [".metadata", ".spec"]);
        assert_eq!((reset_custom_fields("", true).paths(), reset_custom_fields("", false).paths()), (vec![".status".to_owned()], vec![]));
    }
}
