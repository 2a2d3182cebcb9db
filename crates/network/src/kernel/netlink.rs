//! The netlink socket for links, addresses, routes and neighbours.

use std::io;
use std::time::Duration;

use rtnetlink::Handle;

use crate::error::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a route socket, and runs `requests` on it with a deadline.
pub async fn with_route_socket<T>(requests: impl AsyncFnOnce(&Handle) -> Result<T>) -> Result<T> {
    let failed = |source| Error::Io { operation: "send requests over a netlink route socket".into(), source };
    let (connection, handle, _) = rtnetlink::new_connection().map_err(failed)?;
    tokio::select! {
        result = requests(&handle) => result,
        _ = connection => Err(failed(io::ErrorKind::ConnectionAborted.into())),
        () = tokio::time::sleep(TIMEOUT) => Err(failed(io::ErrorKind::TimedOut.into())),
    }
}

/// The error of a failed request. If the kernel refused it, this is an [`Error::Io`] with the kernel's error number.
pub fn error(operation: impl Into<String>, error: rtnetlink::Error) -> Error {
    let source = match error {
        rtnetlink::Error::NetlinkError(error) => error.to_io(),
        error => io::Error::other(error),
    };
    Error::Io { operation: operation.into(), source }
}
