//! The input and output of authorization: request attributes and the decision.

use std::borrow::Cow;

use tricorn_meta::UserInfo;

/// The attributes of a request. An empty string means that the attribute is absent.
#[derive(Clone, Copy, Debug)]
pub struct Attributes<'a> {
    /// The authenticated user.
    pub user: &'a UserInfo,
    /// The API verb (`get`, `list`, `create`, ...), or the lower-case HTTP method for a non-resource request.
    pub verb: &'a str,
    /// Namespace; empty for cluster scope and for requests over all namespaces.
    pub namespace: &'a str,
    /// API group; empty for the core group.
    pub api_group: &'a str,
    /// API version. No decision depends on it, but access reviews record it.
    pub api_version: &'a str,
    /// The plural resource name.
    pub resource: &'a str,
    /// Subresource such as `status`.
    pub subresource: &'a str,
    /// Name of the object; empty for list, create and deletecollection.
    pub name: &'a str,
    /// The URL path of a non-resource request.
    pub path: &'a str,
    /// Whether the request is about a resource.
    pub resource_request: bool,
    /// The request's field selector as sent (`spec.nodeName=n1`); nodes may list pods and nodes only with it.
    pub field_selector: &'a str,
    /// The request's label selector as sent. Only webhooks look at it.
    pub label_selector: &'a str,
}

impl<'a> Attributes<'a> {
    /// A resource request. Set the remaining attributes with struct update syntax.
    pub fn resource(user: &'a UserInfo, verb: &'a str, api_group: &'a str, resource: &'a str) -> Self {
        Self {
            user,
            verb,
            namespace: "",
            api_group,
            api_version: "*",
            resource,
            subresource: "",
            name: "",
            path: "",
            resource_request: true,
            field_selector: "",
            label_selector: "",
        }
    }

    /// A non-resource request.
    pub fn path(user: &'a UserInfo, verb: &'a str, path: &'a str) -> Self {
        Self { path, resource_request: false, ..Self::resource(user, verb, "", "") }
    }

    /// `User "x" cannot get resource "pods" in API group "" in the namespace "default"`, followed by `reason` if it is not empty.
    pub fn forbidden_message(&self, reason: &str) -> String {
        let mut text = format!("User {:?} cannot {}", self.user.name, self.verb);
        if self.resource_request {
            let slash = if self.subresource.is_empty() { "" } else { "/" };
            text.push_str(&format!(" resource \"{}{slash}{}\" in API group {:?}", self.resource, self.subresource, self.api_group));
            if self.namespace.is_empty() {
                text.push_str(" at the cluster scope");
            } else {
                text.push_str(&format!(" in the namespace {:?}", self.namespace));
            }
        } else {
            text.push_str(&format!(" path {:?}", self.path));
        }
        if !reason.is_empty() {
            text.push_str(": ");
            text.push_str(reason);
        }
        text
    }

    /// The 403 response for this request.
    pub fn forbidden(&self, reason: &str) -> tricorn_meta::Status {
        tricorn_meta::Status::forbidden(self.api_group, self.resource, self.name, self.forbidden_message(reason))
    }
}

/// An authorization decision, with a reason for the user and the audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Allowed.
    Allow(Cow<'static, str>),
    /// Denied. No further authorizer is consulted.
    Deny(Cow<'static, str>),
    /// Not allowed by this authorizer, but a later one may allow it.
    NoOpinion(Cow<'static, str>),
}

impl Decision {
    /// Whether the request is allowed.
    pub fn allowed(&self) -> bool {
        matches!(self, Decision::Allow(_))
    }

    /// The reason for the decision.
    pub fn reason(&self) -> &str {
        match self {
            Decision::Allow(reason) | Decision::Deny(reason) | Decision::NoOpinion(reason) => reason,
        }
    }

    pub(crate) fn no_opinion() -> Self {
        Decision::NoOpinion(Cow::Borrowed(""))
    }
}

/// The result of asking a chain of authorizers, some of which can fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The decision, which holds even if there is an error.
    pub decision: Decision,
    /// Why an authorizer could not evaluate the request.
    pub error: Option<String>,
}

impl Outcome {
    /// Whether the request is allowed.
    pub fn allowed(&self) -> bool {
        self.decision.allowed()
    }

    /// The reason for the decision.
    pub fn reason(&self) -> &str {
        self.decision.reason()
    }
}

impl From<Decision> for Outcome {
    fn from(decision: Decision) -> Self {
        Self { decision, error: None }
    }
}
