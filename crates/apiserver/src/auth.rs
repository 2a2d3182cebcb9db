//! Authentication and authorization.

pub(crate) mod authentication;
pub(crate) mod authorization;
pub(crate) mod service_account;

pub(crate) use authentication::Authenticator;
pub use authentication::TokenAuthenticator;
pub(crate) use authorization::Authorization;
