//! The request as expressions see it.

use serde_json::{Value, json};
use tricorn_meta::{GroupVersionKind, GroupVersionResource};

use crate::AdmissionAttributes;

/// A request in the version that a webhook or policy matched.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// The request as the client sent it.
    pub attributes: &'a AdmissionAttributes<'a>,
    /// The kind of the objects.
    pub kind: &'a GroupVersionKind,
    /// The resource that was matched.
    pub resource: &'a GroupVersionResource,
    /// The variable `object`.
    pub object: Option<&'a Value>,
    /// The variable `oldObject`.
    pub old_object: Option<&'a Value>,
}

impl Input<'_> {
    /// The variable `request`: an AdmissionRequest without its UID and objects.
    pub(super) fn request(&self) -> Value {
        let attributes = self.attributes;
        let mut request = json!({
            "kind": self.kind,
            "resource": self.resource,
            "requestKind": attributes.kind,
            "requestResource": attributes.resource,
            "operation": attributes.operation.as_str(),
            "userInfo": attributes.user,
            "dryRun": attributes.dry_run,
        });
        request["options"] = attributes.options_json();
        let optional = [
            ("subResource", attributes.subresource),
            ("requestSubResource", attributes.subresource),
            ("name", attributes.name),
            ("namespace", attributes.namespace),
        ];
        for (field, value) in optional.into_iter().filter(|(_, value)| !value.is_empty()) {
            request[field] = value.into();
        }
        request
    }
}
