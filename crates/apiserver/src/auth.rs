//! Authentication and authorization.

pub(crate) mod authentication;
pub(crate) mod authorization;
pub(crate) mod bootstrap_token;
mod lookup;
pub(crate) mod service_account;

pub(crate) use authentication::Authenticator;
pub use authentication::{CSR_NODE_EXTRA, TokenAuthenticator};
pub(crate) use authorization::Authorization;
