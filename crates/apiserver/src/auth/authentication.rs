//! Authentication by client certificate, service account token or another bearer token, and anonymous access.

mod configured;
mod options;
mod webhook;

pub use configured::Authentication;
pub use options::{AuthenticationOptions, OidcOptions};

use super::IN_PROCESS_EXTRA;
use super::revocation::REVOKED;
use super::service_account::{Remarks, ServiceAccountTokens};
use crate::http::websocket;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use std::sync::Arc;
use std::time::SystemTime;
use tricorn_meta::field::aggregate;
use tricorn_meta::{Status, UserInfo};
use tricorn_pki::{CertificateId, JoinToken};

const AUTHENTICATED: &str = "system:authenticated";
const BAD_TOKEN: &str = "invalid bearer token";
const NODES: &str = "system:nodes";
/// A key in the `extra` of a node whose credential is not from joining with a join token, but from a CertificateSigningRequest, a JWT
/// issuer or the token webhook.
pub const UNJOINED_EXTRA: &str = "tricorn.dev/unjoined-node";
/// A joining node fetches the cluster's CA certificate here before it trusts the server with its token, so this needs no credentials.
const JOIN_AUTHORITY_PATH: &str = "/tricorn/v1/authority";
/// The groups of join tokens, which can obtain the cluster's keys. Rules written for kube-apiserver guard only `system:`.
const RESERVED_GROUP_PREFIX: &str = "tricorn:joiners:";

/// Authenticates bearer tokens that are not service account tokens.
#[async_trait::async_trait]
pub trait TokenAuthenticator: Send + Sync {
    /// Returns the token's user, or `None` if the token is unknown or invalid. An error means that it cannot be checked right now.
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, Status>;
}

/// Splits a service account's user name into namespace and name. Returns `None` for other users.
pub(crate) fn split_service_account_name(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("system:serviceaccount:")?.split_once(':')
}

/// The identity in a connection's client certificate. The connection may outlive the certificate.
#[derive(Clone)]
pub(crate) struct ClientCertificate {
    pub user: Arc<UserInfo>,
    pub until: SystemTime,
    pub id: Arc<CertificateId>,
    /// Whether it was revoked before the connection was made. A later revocation closes the connection.
    pub is_revoked: bool,
}

impl ClientCertificate {
    /// Why it authenticates no request, if so. An expired certificate gets upstream's response, which has no reason.
    pub(crate) fn refusal(&self) -> Option<&'static str> {
        if self.is_revoked { Some(REVOKED) } else { (SystemTime::now() > self.until).then_some("") }
    }
}

/// The user that a client certificate names.
pub(crate) fn certificate_user(der: &[u8]) -> Result<ClientCertificate, Status> {
    let unreadable = |error: tricorn_pki::Error| Status::unauthorized(error.to_string());
    let (subject, until) = (tricorn_pki::subject(der).map_err(unreadable)?, tricorn_pki::not_after(der).map_err(unreadable)?);
    if subject.common_name.is_empty() {
        return Err(Status::unauthorized(""));
    }
    let mut groups = subject.organizations;
    groups.push(AUTHENTICATED.to_owned());
    let mut user = UserInfo::new(subject.common_name, groups);
    // Lets the audit log tell a user's certificates apart.
    let id = format!("X509SHA256={}", tricorn_pki::sha256_hex(der));
    user.extra.insert("authentication.kubernetes.io/credential-id".to_owned(), vec![id]);
    if user.in_group(NODES) && tricorn_pki::was_requested(der) {
        user.extra.insert(UNJOINED_EXTRA.to_owned(), vec!["true".to_owned()]);
    }
    let id = Arc::new(CertificateId::from_der(der).map_err(unreadable)?);
    Ok(ClientCertificate { user: Arc::new(user), until, id, is_revoked: false })
}

/// Authenticates requests and tokens.
pub(crate) struct Authenticator {
    pub service_accounts: ServiceAccountTokens,
    /// The issuer of service account tokens, and this API's audience.
    pub issuer: String,
    /// Tried in order for tokens that are not service account tokens.
    pub fallbacks: Vec<Arc<dyn TokenAuthenticator>>,
    /// Tried last.
    pub configured: Arc<Authentication>,
    /// Whether `AlwaysAllow` is among the authorizers.
    pub authorizes_all: bool,
}

impl Authenticator {
    /// Returns the user of a request that came over the network.
    pub(crate) async fn authenticate(
        &self,
        certificate: Option<ClientCertificate>,
        headers: &mut HeaderMap,
        path: &str,
        remarks: &mut Remarks,
    ) -> Result<Arc<UserInfo>, Status> {
        let found = self.user_with_credentials(certificate, headers, remarks).await;
        let allows_anonymous = || path == JOIN_AUTHORITY_PATH || self.configured.allows_anonymous(path, self.authorizes_all);
        let [success, failure, error] = &self.configured.metrics().attempts.by_result;
        let (counter, result) = match found {
            Ok(Some(user)) => (success, Ok(user)),
            Ok(None) if allows_anonymous() => (success, Ok(Arc::new(UserInfo::anonymous()))),
            Ok(None) => (failure, Err(Status::unauthorized(""))),
            Err(err) => (error, Err(err)),
        };
        counter.inc();
        result
    }

    /// Returns `None` if the request has no credentials.
    async fn user_with_credentials(
        &self,
        certificate: Option<ClientCertificate>,
        headers: &mut HeaderMap,
        remarks: &mut Remarks,
    ) -> Result<Option<Arc<UserInfo>>, Status> {
        let protocol_token = websocket::take_token(headers);
        if let Some(certified) = certificate {
            return certified.refusal().map_or(Ok(Some(certified.user)), |why| Err(Status::unauthorized(why)));
        }
        let protocol_token = protocol_token?;
        if let Some(token) = bearer(headers).or(protocol_token.as_deref()) {
            return match self.token_user(token, std::slice::from_ref(&self.issuer), remarks).await {
                Ok((user, _)) => Ok(Some(Arc::new(user))),
                // The reason would tell an unauthenticated client which objects exist.
                Err(err) if err.code() == 401 => {
                    tracing::debug!(cause = err.message(), "rejected a bearer token");
                    Err(Status::unauthorized(""))
                }
                Err(err) => Err(err),
            };
        }
        Ok(None)
    }

    /// Returns the token's user and those of `audiences` that it is valid for. An error gives the reason, as a TokenReview does.
    pub(crate) async fn authenticate_token(&self, token: &str, audiences: &[String]) -> Result<(UserInfo, Vec<String>), Status> {
        self.token_user(token, audiences, &mut Remarks::default()).await
    }

    async fn token_user(&self, token: &str, audiences: &[String], remarks: &mut Remarks) -> Result<(UserInfo, Vec<String>), Status> {
        if let Some(found) = self.service_accounts.authenticate(token, audiences, remarks).await.map_err(rejected)? {
            return Ok(found);
        }
        // Other tokens are valid only for this API's audience. A third party that reviews one must not accept it.
        let fallbacks = if audiences.contains(&self.issuer) { self.fallbacks.as_slice() } else { &[] };
        for fallback in fallbacks {
            let Some(mut user) = fallback.authenticate(token).await? else { continue };
            if !user.in_group(AUTHENTICATED) {
                user.groups.push(AUTHENTICATED.to_owned());
            }
            return Ok((user, vec![self.issuer.clone()]));
        }
        // A join token that is invalid here may be valid in another cluster, or for another audience.
        if token.parse::<JoinToken>().is_ok() {
            return Err(Status::unauthorized(BAD_TOKEN));
        }
        match Box::pin(self.configured.authenticate(token, audiences, &self.issuer)).await {
            Ok((user, audiences)) => Ok((external_user(user).map_err(|reason| rejection([reason]))?, audiences)),
            Err(reasons) => Err(rejection(reasons)),
        }
    }
}

/// Checks and completes a user that a JWT issuer or the token webhook has named.
fn external_user(mut user: UserInfo) -> Result<UserInfo, String> {
    let reserved_group = user.groups.iter().map(String::as_str).find(|group| group.starts_with(RESERVED_GROUP_PREFIX));
    if let Some(reserved) = reserved_group.or(user.extra.contains_key(IN_PROCESS_EXTRA).then_some(IN_PROCESS_EXTRA)) {
        return Err(format!("{reserved} is reserved for Tricorn's own use"));
    }
    if user.in_group(NODES) {
        user.extra.insert(UNJOINED_EXTRA.to_owned(), vec!["true".to_owned()]);
    }
    if user.name != "system:anonymous" && !user.in_group(AUTHENTICATED) && !user.in_group("system:unauthenticated") {
        user.groups.push(AUTHENTICATED.to_owned());
    }
    Ok(user)
}

/// The error for a token that the authenticators have rejected for these reasons.
fn rejection(reasons: impl IntoIterator<Item = String>) -> Status {
    Status::unauthorized(aggregate(&std::iter::once(BAD_TOKEN.to_owned()).chain(reasons).collect::<Vec<_>>()))
}

/// Puts an authenticator's reason for rejecting a token into upstream's list of errors.
fn rejected(err: Status) -> Status {
    if err.code() == 401 { rejection([err.message().to_owned()]) } else { err }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim()).filter(|token| !token.is_empty())
}

#[cfg(test)]
mod tests;
