//! The error type of this crate and of the proxy.

/// The result of an operation on the node's network.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation on the node's network.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A program could not be started, or failed.
    #[error("{operation}: {program}: {cause}")]
    Program {
        /// What the program was run for.
        operation: &'static str,
        /// The program's name.
        program: String,
        /// Its exit status and standard error, or why it did not run.
        cause: String,
    },
    /// A socket or netlink operation failed.
    #[error("{operation}: {source}")]
    Io {
        /// The operation and its object.
        operation: String,
        /// The operating system's error.
        source: std::io::Error,
    },
}
