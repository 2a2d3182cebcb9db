//! The errors of this crate.

use std::path::PathBuf;

/// A failed operation on a key, certificate or token.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A certificate, key or TLS configuration could not be created.
    #[error("cannot create {what}: {reason}")]
    Create {
        /// What was being created.
        what: String,
        /// The cause.
        reason: String,
    },
    /// A PEM block or DER document could not be read.
    #[error("cannot read {what}: {reason}")]
    Read {
        /// What was being read.
        what: String,
        /// The cause.
        reason: String,
    },
    /// A join token has the wrong syntax.
    #[error("malformed join token: {0}")]
    JoinToken(&'static str),
    /// The server's CA is not the one in the join token.
    #[error(
        "the server's certificate authority has hash {found}, the join token expects {expected}: the server belongs to another cluster, or \
         the connection is intercepted"
    )]
    WrongAuthority {
        /// Hash in the token.
        expected: String,
        /// Hash of the server's CA certificate.
        found: String,
    },
    /// A key file could not be written or read.
    #[error("cannot {operation} {}: {source}", path.display())]
    File {
        /// The operation, such as "read" or "write".
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
}

impl Error {
    pub(crate) fn create(what: impl Into<String>, reason: impl ToString) -> Self {
        Self::Create { what: what.into(), reason: reason.to_string() }
    }

    pub(crate) fn read(what: impl Into<String>, reason: impl ToString) -> Self {
        Self::Read { what: what.into(), reason: reason.to_string() }
    }
}
