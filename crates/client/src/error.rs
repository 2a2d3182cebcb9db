//! The error of an API request: the operation, the object and the cause.

use kube::core::Status;
use kube::core::response::StatusCause;

/// A request to the API server that failed.
#[derive(Debug, thiserror::Error)]
#[error("{operation} {object}: {}", message(.source))]
pub struct RequestError {
    /// The operation, such as "create" or "update status".
    pub operation: &'static str,
    /// The object, such as "Pod default/web-1".
    pub object: String,
    /// The error from the client or the server.
    #[source]
    pub source: kube::Error,
}

/// The message of the server's `Status`, or else that of the client's error.
fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

impl RequestError {
    /// The cause without the operation and the object, for events and conditions.
    pub fn message(&self) -> String {
        message(&self.source)
    }

    fn status(&self) -> Option<&Status> {
        match &self.source {
            kube::Error::Api(status) => Some(status),
            _ => None,
        }
    }

    /// The object or its resource does not exist. This checks the code, because the 404 for an unknown resource has no reason.
    pub fn is_not_found(&self) -> bool {
        self.status().is_some_and(|status| status.code == 404)
    }

    /// An object of that name exists already.
    pub fn is_already_exists(&self) -> bool {
        self.status().is_some_and(Status::is_already_exists)
    }

    /// The object was modified concurrently: read it again and retry.
    pub fn is_conflict(&self) -> bool {
        self.status().is_some_and(Status::is_conflict)
    }

    /// The server responded with a 5xx code.
    pub fn is_server_error(&self) -> bool {
        self.status().is_some_and(|status| status.code >= 500)
    }

    /// The object was deleted, and may have been replaced by another of the same name. See [`is_gone`].
    pub fn is_gone(&self) -> bool {
        self.status().is_some_and(is_gone)
    }

    /// The object failed validation, so a retry without a change is useless.
    pub fn is_invalid(&self) -> bool {
        self.status().is_some_and(Status::is_invalid)
    }

    /// Authorization, admission or a quota denied the request.
    pub fn is_forbidden(&self) -> bool {
        self.status().is_some_and(Status::is_forbidden)
    }

    /// The object's namespace is being deleted.
    pub fn is_namespace_terminating(&self) -> bool {
        self.status()
            .and_then(|status| status.details.as_ref())
            .is_some_and(|details| details.causes.iter().any(|cause| cause.reason == "NamespaceTerminating"))
    }
}

/// Whether `status` rejects a patch with a `metadata.uid` because that object was deleted or replaced.
pub fn is_gone(status: &Status) -> bool {
    let is_uid = |cause: &StatusCause| cause.field == "metadata.uid";
    status.code == 404 || status.is_invalid() && status.details.as_ref().is_some_and(|details| details.causes.iter().any(is_uid))
}

/// Whether the request got no response, or 503 or 504. Callers retry without a warning, since the [`remote`](crate::remote()) client logs an
/// outage once for all of them.
pub fn is_unavailable(error: &kube::Error) -> bool {
    match error {
        kube::Error::Api(status) => matches!(status.code, 503 | 504),
        kube::Error::Service(_) | kube::Error::HyperError(_) | kube::Error::ReadEvents(_) => true,
        _ => false,
    }
}

/// Adds the operation and the object to a client error.
pub trait Context<T> {
    /// Wraps the error in a [`RequestError`].
    fn context(self, operation: &'static str, object: impl FnOnce() -> String) -> Result<T, RequestError>;
}

impl<T> Context<T> for Result<T, kube::Error> {
    fn context(self, operation: &'static str, object: impl FnOnce() -> String) -> Result<T, RequestError> {
        self.map_err(|source| RequestError { operation, object: object(), source })
    }
}
