//! Sockets and the gRPC wire format. Nothing here knows the services.

pub(crate) mod authority;
pub(crate) mod deadline;
pub(crate) mod framing;
pub(crate) mod gzip;
pub(crate) mod limits;
pub(crate) mod listener;
pub(crate) mod streaming;
