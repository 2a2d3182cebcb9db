//! Admission attributes: what plugins know about a request.

use std::sync::Arc;

use serde_json::Value;
use tricorn_meta::{GroupVersionKind, GroupVersionResource, Status, UserInfo};

/// The operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// A new object, or a create on a subresource (`pods/binding`, `pods/eviction`, `serviceaccounts/token`).
    Create,
    /// An update of an object or subresource.
    Update,
    /// A deletion. `object` is `None`, and `old_object` is the stored object if it is known.
    Delete,
    /// exec, attach, port-forward or proxy; `object` holds the options.
    Connect,
}

impl Operation {
    /// The name in an AdmissionReview.
    pub fn as_str(self) -> &'static str {
        match self {
            Operation::Create => "CREATE",
            Operation::Update => "UPDATE",
            Operation::Delete => "DELETE",
            Operation::Connect => "CONNECT",
        }
    }
}

/// The options of a request. They are encoded only if a webhook or policy sees the request.
pub trait RequestOptions: std::fmt::Debug + Sync {
    /// CreateOptions, UpdateOptions or DeleteOptions, according to `operation`.
    fn to_json(&self, operation: Operation) -> Value;
}

/// The attributes of a request under admission, and the warnings and audit annotations that plugins add.
#[derive(Clone, Debug)]
pub struct AdmissionAttributes<'a> {
    /// The operation.
    pub operation: Operation,
    /// The kind that the client sent. `object` and `old_object` may be in another version of it.
    pub kind: GroupVersionKind,
    /// The resource in the request's path.
    pub resource: GroupVersionResource,
    /// Subresource; empty for the object itself.
    pub subresource: &'a str,
    /// Namespace; empty for cluster-scoped resources. For namespaces themselves, the namespace's name.
    pub namespace: &'a str,
    /// The object's name; empty if it is yet to be generated.
    pub name: &'a str,
    /// The object as it will be stored; mutating plugins change it.
    pub object: Option<Value>,
    /// The object as it is stored, for updates and deletions.
    pub old_object: Option<Arc<Value>>,
    /// The request's options. A CONNECT has none.
    pub options: Option<&'a dyn RequestOptions>,
    /// The authenticated user.
    pub user: &'a UserInfo,
    /// Whether this is a dry run, in which plugins must have no side effects.
    pub dry_run: bool,
    /// Texts for the client's `Warning` headers, collected by plugins.
    pub warnings: Vec<String>,
    /// Audit annotations that plugins add, as key and value.
    pub annotations: Vec<(&'static str, String)>,
}

impl<'a> AdmissionAttributes<'a> {
    /// Creates attributes without objects. The caller sets the remaining fields.
    pub fn new(
        operation: Operation,
        kind: GroupVersionKind,
        resource: GroupVersionResource,
        namespace: &'a str,
        name: &'a str,
        user: &'a UserInfo,
    ) -> Self {
        Self {
            operation,
            kind,
            resource,
            subresource: "",
            namespace,
            name,
            object: None,
            old_object: None,
            options: None,
            user,
            dry_run: false,
            warnings: Vec::new(),
            annotations: Vec::new(),
        }
    }

    /// Whether the request is for this resource and subresource.
    pub fn is(&self, group: &str, resource: &str, subresource: &str) -> bool {
        self.resource.resource == resource && self.resource.group == group && self.subresource == subresource
    }

    /// Whether the request creates an object of this resource.
    pub fn creates(&self, group: &str, resource: &str) -> bool {
        self.operation == Operation::Create && self.is(group, resource, "")
    }

    /// Whether the request creates or updates an object of this resource, not through a subresource.
    pub fn writes(&self, group: &str, resource: &str) -> bool {
        matches!(self.operation, Operation::Create | Operation::Update) && self.is(group, resource, "")
    }

    /// Whether the request is for a Namespace or a subresource of one.
    pub fn is_for_namespace(&self) -> bool {
        self.resource.group.is_empty() && self.resource.resource == "namespaces"
    }

    /// The `options` of an AdmissionRequest, or null.
    pub fn options_json(&self) -> Value {
        self.options.map_or(Value::Null, |options| options.to_json(self.operation))
    }

    /// The new object, or null.
    pub fn new_object(&self) -> &Value {
        self.object.as_ref().unwrap_or(&Value::Null)
    }

    /// The stored object, or null.
    pub fn old_object(&self) -> &Value {
        self.old_object.as_deref().unwrap_or(&Value::Null)
    }

    /// Builds the 403 with which a plugin rejects the request, in kube-apiserver's format.
    pub fn forbidden(&self, why: impl std::fmt::Display) -> Status {
        let metadata = |key: &str| self.new_object().pointer(&format!("/metadata/{key}")).and_then(Value::as_str).filter(|n| !n.is_empty());
        let name = Some(self.name).filter(|n| !n.is_empty()).or_else(|| metadata("name")).or_else(|| metadata("generateName"));
        Status::forbidden(&self.resource.group, &self.resource.resource, name.unwrap_or("Unknown"), why)
    }
}
