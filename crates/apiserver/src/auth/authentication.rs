//! Authentication by client certificate, service account token or another bearer token, and anonymous access.

use crate::http::websocket;
use crate::object_meta;
use crate::storage::Storage;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use std::fmt::Display;
use std::sync::Arc;
use std::time::SystemTime;
use tricorn_meta::{Status, Timestamp, UserInfo};
use tricorn_pki::{Claims, TokenError, Verifier};
use tricorn_registry::{Freshness, Object};

const AUTHENTICATED: &str = "system:authenticated";
const BAD_TOKEN: &str = "invalid bearer token";
/// A token stays valid this long after the deletion timestamp of an object that it is bound to, if a finalizer keeps that object.
const DELETION_GRACE_SECONDS: i64 = 60;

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
}

impl ClientCertificate {
    pub(crate) fn has_expired(&self) -> bool {
        SystemTime::now() > self.until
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
    Ok(ClientCertificate { user: Arc::new(user), until })
}

/// Authenticates requests and tokens.
pub(crate) struct Authenticator {
    /// For checking that the objects which a token is bound to still exist.
    pub storage: Arc<Storage>,
    pub verifier: Verifier,
    /// The issuer of service account tokens, and this API's audience.
    pub issuer: String,
    /// Tried for tokens that are not service account tokens.
    pub fallback: Option<Arc<dyn TokenAuthenticator>>,
    pub allows_anonymous: bool,
}

impl Authenticator {
    /// Returns the user of a request that came over the network.
    pub(crate) async fn authenticate(
        &self,
        certificate: Option<ClientCertificate>,
        headers: &mut HeaderMap,
    ) -> Result<Arc<UserInfo>, Status> {
        let protocol_token = websocket::take_token(headers);
        if let Some(certified) = certificate {
            return if certified.has_expired() { Err(Status::unauthorized("")) } else { Ok(certified.user) };
        }
        let protocol_token = protocol_token?;
        if let Some(token) = bearer(headers).or(protocol_token.as_deref()) {
            return match self.authenticate_token(token, std::slice::from_ref(&self.issuer)).await {
                Ok((user, _)) => Ok(Arc::new(user)),
                // The reason would tell an unauthenticated client which objects exist.
                Err(err) if err.code() == 401 => {
                    tracing::debug!(cause = err.message(), "rejected a bearer token");
                    Err(Status::unauthorized(""))
                }
                Err(err) => Err(err),
            };
        }
        if self.allows_anonymous {
            return Ok(Arc::new(UserInfo::anonymous()));
        }
        Err(Status::unauthorized(""))
    }

    /// Returns the token's user and those of `audiences` that it is valid for. An error gives the reason, as a TokenReview does.
    pub(crate) async fn authenticate_token(&self, token: &str, audiences: &[String]) -> Result<(UserInfo, Vec<String>), Status> {
        match self.verifier.verify(token, object_meta::now().seconds(), audiences) {
            Ok(claims) => {
                let user = service_account(&self.storage, &claims).await?;
                let good = claims.aud.into_iter().filter(|audience| audiences.contains(audience)).collect();
                return Ok((user, good));
            }
            Err(TokenError::NotOurs) => {}
            Err(error) => return Err(invalid_token(error)),
        }
        // Other tokens are valid only for this API's audience. A third party that reviews one must not accept it.
        if audiences.contains(&self.issuer)
            && let Some(fallback) = &self.fallback
            && let Some(mut user) = fallback.authenticate(token).await?
        {
            if !user.in_group(AUTHENTICATED) {
                user.groups.push(AUTHENTICATED.to_owned());
            }
            return Ok((user, vec![self.issuer.clone()]));
        }
        Err(Status::unauthorized(BAD_TOKEN))
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim()).filter(|token| !token.is_empty())
}

/// The error for an invalid service account token.
fn invalid_token(why: impl Display) -> Status {
    Status::unauthorized(format!("[{BAD_TOKEN}, {why}]"))
}

/// Returns the user for verified claims, provided that the objects which the token is bound to still exist.
async fn service_account(storage: &Storage, claims: &Claims) -> Result<UserInfo, Status> {
    let bound = &claims.kubernetes;
    check_bound_object(storage, "serviceaccounts", &bound.namespace, &bound.serviceaccount.name, &bound.serviceaccount.uid).await?;
    let mut user = UserInfo::service_account(&bound.namespace, &bound.serviceaccount.name);
    user.uid.clone_from(&bound.serviceaccount.uid);
    let mut extra = |name: &str, value: &str| {
        if !value.is_empty() {
            user.extra.insert(format!("authentication.kubernetes.io/{name}"), vec![value.to_owned()]);
        }
    };
    if !claims.jti.is_empty() {
        extra("credential-id", &format!("JTI={}", claims.jti));
    }
    if let Some(pod) = &bound.pod {
        check_bound_object(storage, "pods", &bound.namespace, &pod.name, &pod.uid).await?;
        extra("pod-name", &pod.name);
        extra("pod-uid", &pod.uid);
    }
    if let Some(secret) = &bound.secret {
        check_bound_object(storage, "secrets", &bound.namespace, &secret.name, &secret.uid).await?;
    }
    if let Some(node) = &bound.node {
        // In a pod's token the node is only informational.
        if bound.pod.is_none() {
            check_bound_object(storage, "nodes", "", &node.name, &node.uid).await?;
        }
        extra("node-name", &node.name);
        extra("node-uid", &node.uid);
    }
    Ok(user)
}

/// Checks that an object exists with this UID. A miss in the cache is confirmed with a consistent read.
async fn check_bound_object(storage: &Storage, resource: &str, namespace: &str, name: &str, uid: &str) -> Result<(), Status> {
    let handler = storage.core(resource)?;
    let is_account = resource == "serviceaccounts";
    for version in [Freshness::Any, Freshness::Latest] {
        match storage.registry.get(&handler.stored, namespace, name, version).await {
            Ok(object) if object.uid() == uid && !is_overdue(&object) => return Ok(()),
            Ok(_) => {}
            Err(err) if err.is_not_found() && is_account && matches!(version, Freshness::Latest) => {
                return Err(invalid_token(err.message()));
            }
            Err(err) if err.is_not_found() => {}
            Err(err) => return Err(err),
        }
    }
    Err(invalid_token("service account token has been invalidated"))
}

/// Whether the object's deletion timestamp is more than [`DELETION_GRACE_SECONDS`] in the past.
fn is_overdue(object: &Object) -> bool {
    // This runs for every request and few objects are terminating, so avoid parsing the others.
    if !String::from_utf8_lossy(object.body()).contains("deletionTimestamp") {
        return false;
    }
    let end = Timestamp::parse(object_meta::text(&object.excerpt(object_meta::DELETION_FIELDS), "deletionTimestamp"));
    end.is_some_and(|end| object_meta::now().seconds_since(end) > DELETION_GRACE_SECONDS)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{TestApi, within};
    use serde_json::json;

    struct JoinTokens;

    #[async_trait::async_trait]
    impl TokenAuthenticator for JoinTokens {
        async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, Status> {
            Ok((token == "join").then(|| UserInfo::new("joiner", ["joiners"])))
        }
    }

    #[tokio::test]
    async fn fallback_tokens_are_valid_only_for_this_audience() {
        let api = TestApi::with(|config| config.token_authenticator = Some(Arc::new(JoinTokens))).await;
        let issuer = api.server.config.issuer.as_str();
        for (requested, valid) in [(vec![issuer], Some(issuer)), (vec!["shop", issuer], Some(issuer)), (vec!["shop"], None)] {
            let requested: Vec<String> = requested.into_iter().map(str::to_owned).collect();
            let found = api.server.authenticator.authenticate_token("join", &requested).await.ok().map(|(_, audiences)| audiences);
            assert_eq!(found, valid.map(|valid| vec![valid.to_owned()]), "{requested:?}");
        }
        api.stop().await;
    }

    #[tokio::test]
    async fn a_token_is_invalidated_when_its_node_is_deleted() {
        let api = TestApi::start().await;
        api.create("/api/v1/nodes", &json!({"metadata": {"name": "n"}})).await;
        let accounts = "/api/v1/namespaces/default/serviceaccounts";
        api.create(accounts, &json!({"metadata": {"name": "robot"}})).await;
        let request = json!({"spec": {"boundObjectRef": {"kind": "Node", "apiVersion": "v1", "name": "n"}}});
        let response = api.create(&format!("{accounts}/robot/token"), &request).await;
        let (token, audiences) = (response["status"]["token"].as_str().unwrap(), [api.server.config.issuer.clone()]);
        assert!(api.server.authenticator.authenticate_token(token, &audiences).await.is_ok());
        assert_eq!(api.delete("/api/v1/nodes/n").await.0, 200);
        // The cache may lag for a moment.
        within(async {
            while api.server.authenticator.authenticate_token(token, &audiences).await.is_ok() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        api.stop().await;
    }

    #[test]
    fn objects_are_overdue_a_minute_after_their_deletion_timestamp() {
        let ended = |seconds: i64| json!({"deletionTimestamp": object_meta::now().plus_seconds(-seconds).rfc3339()});
        for (metadata, expected) in [(json!({"name": "a"}), false), (ended(-30), false), (ended(30), false), (ended(90), true)] {
            let object = Object::unstored(json!({"metadata": metadata})).unwrap();
            assert_eq!(is_overdue(&object), expected, "{metadata}");
        }
    }
}
