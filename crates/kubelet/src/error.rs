//! The kubelet's error type. Every error names the operation and its object.

use std::path::{Path, PathBuf};
use std::time::Duration;

/// A failed operation of the kubelet.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file, directory, mount or process operation failed.
    #[error("{operation} {}: {source}", path.display())]
    Io {
        /// The operation, such as "write".
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The container runtime refused or failed a call.
    #[error("{operation} {object}: {}", status.message())]
    Runtime {
        /// The CRI or containerd call.
        operation: &'static str,
        /// The image, sandbox or container.
        object: String,
        /// The runtime's error.
        status: Box<tonic::Status>,
    },
    /// The API server refused or failed a request.
    #[error("{operation} {object}: {source}")]
    Api {
        /// The verb.
        operation: &'static str,
        /// Kind, namespace and name.
        object: String,
        /// The client's error.
        source: Box<kube::Error>,
    },
    /// A call timed out.
    #[error("{operation} {object}: timed out after {} s", timeout.as_secs_f64())]
    Timeout {
        /// The CRI or containerd call.
        operation: &'static str,
        /// The image, sandbox or container.
        object: String,
        /// The timeout that expired.
        timeout: Duration,
    },
    /// Input that cannot be used.
    #[error("{0}")]
    Invalid(String),
}

/// The result of a kubelet operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Turns the runtime's `NotFound` into a success, for a call that has nothing to do if its object is gone.
pub(crate) fn ignore_not_found<T>(done: Result<T>) -> Result<()> {
    done.map(drop).or_else(|error| if error.is_runtime_not_found() { Ok(()) } else { Err(error) })
}

impl Error {
    /// Wraps an operating-system error with its operation and path.
    pub fn io(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Error + use<> {
        let path = path.to_path_buf();
        move |source| Error::Io { operation, path, source }
    }

    /// Wraps a runtime error with the call and the object.
    pub fn runtime(operation: &'static str, object: &str) -> impl FnOnce(tonic::Status) -> Error {
        let object = object.to_owned();
        move |status| Error::Runtime { operation, object, status: Box::new(status) }
    }

    /// Wraps an API error with the verb and the object.
    pub fn api(operation: &'static str, object: String) -> impl FnOnce(kube::Error) -> Error {
        move |source| Error::Api { operation, object, source: Box::new(source) }
    }

    /// Whether the API is unavailable. The client logs an outage once, so callers need not.
    pub fn is_api_unavailable(&self) -> bool {
        matches!(self, Error::Api { source, .. } if tricorn_client::is_unavailable(source))
    }

    /// Whether the runtime says that the object does not exist.
    pub fn is_runtime_not_found(&self) -> bool {
        matches!(self, Error::Runtime { status, .. } if status.code() == tonic::Code::NotFound)
    }
}
