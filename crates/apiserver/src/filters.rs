//! The smaller stages of the filter chain. `server::chain` puts them in order with authentication, audit and authorization.

pub(crate) mod cors;
pub(crate) mod impersonation;
pub(crate) mod limits;
pub(crate) mod timeout;
pub(crate) mod warning_headers;
