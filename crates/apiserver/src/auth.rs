//! Authentication and authorization.

pub(crate) mod authentication;
pub(crate) mod authorization;
pub(crate) mod bootstrap_token;
mod cache;
pub(crate) mod config_file;
mod expression;
mod jwt;
mod lookup;
pub(crate) mod metrics;
mod review_client;
pub(crate) mod revocation;
pub(crate) mod service_account;
#[cfg(test)]
mod testing;

pub(crate) use authentication::Authenticator;
pub use authentication::{Authentication, AuthenticationOptions, OidcOptions, TokenAuthenticator, UNJOINED_EXTRA};
pub(crate) use authorization::Authorization;
pub use authorization::{AuthorizationOptions, Authorizers};
pub use revocation::RevokedCertificates;

/// The key in a user's `extra` that marks the scheduler and the controllers in this process. No other client can get it.
pub(crate) const IN_PROCESS_EXTRA: &str = "tricorn.dev/in-process";
