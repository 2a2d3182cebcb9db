//! Who is asking: client certificates, service account tokens, further tokens, or nobody.

use crate::server::Server;
use crate::socket;
use crate::stamp;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use std::fmt::Display;
use std::sync::Arc;
use std::time::SystemTime;
use tricorn_meta::{Status, Timestamp, UserInfo};
use tricorn_pki::{Claims, TokenError};
use tricorn_registry::{Object, Version};

const AUTHENTICATED: &str = "system:authenticated";
const BAD_TOKEN: &str = "invalid bearer token";
/// Something that should have been gone for so long has no say any more, even if a finalizer holds it.
const FAREWELL_SECONDS: i64 = 60;

/// A further way to accept bearer tokens.
#[async_trait::async_trait]
pub trait TokenAuthenticator: Send + Sync {
    /// Who holds this token; `None`: not one of these tokens, or not a good one. An error says why that cannot be told just now.
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, Status>;
}

/// The namespace and name of the service account that a user's name stands for, if it does.
pub(crate) fn account_named(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("system:serviceaccount:")?.split_once(':')
}

/// What the certificate of a connection says. The connection may last longer than that is good.
#[derive(Clone)]
pub(crate) struct Certified {
    pub user: Arc<UserInfo>,
    pub until: SystemTime,
}

impl Certified {
    pub(crate) fn has_expired(&self) -> bool {
        SystemTime::now() > self.until
    }
}

/// The user that a client certificate names.
pub(crate) fn certificate_user(der: &[u8]) -> Result<Certified, Status> {
    let unreadable = |error: tricorn_pki::Error| Status::unauthorized(error.to_string());
    let (subject, until) = (tricorn_pki::subject(der).map_err(unreadable)?, tricorn_pki::not_after(der).map_err(unreadable)?);
    if subject.common_name.is_empty() {
        return Err(Status::unauthorized(""));
    }
    let mut groups = subject.organizations;
    groups.push(AUTHENTICATED.to_owned());
    let mut user = UserInfo::new(subject.common_name, groups);
    // By this an audit log tells which of a user's certificates was shown.
    let id = format!("X509SHA256={}", tricorn_pki::sha256_hex(der));
    user.extra.insert("authentication.kubernetes.io/credential-id".to_owned(), vec![id]);
    Ok(Certified { user: Arc::new(user), until })
}

/// The user of a request over the network.
pub(crate) async fn authenticate(
    server: &Server,
    certificate: Option<Certified>,
    headers: &mut HeaderMap,
) -> Result<Arc<UserInfo>, Status> {
    let among_protocols = socket::take_token(headers);
    if let Some(certified) = certificate {
        return if certified.has_expired() { Err(Status::unauthorized("")) } else { Ok(certified.user) };
    }
    let among_protocols = among_protocols?;
    if let Some(token) = bearer(headers).or(among_protocols.as_deref()) {
        return match token_user(server, token, std::slice::from_ref(&server.config.issuer)).await {
            Ok((user, _)) => Ok(Arc::new(user)),
            // Who has not logged in is not told what there is.
            Err(refusal) if refusal.code() == 401 => {
                tracing::debug!(why = refusal.message(), "a token was refused");
                Err(Status::unauthorized(""))
            }
            Err(refusal) => Err(refusal),
        };
    }
    if server.config.anonymous {
        return Ok(Arc::new(UserInfo::anonymous()));
    }
    Err(Status::unauthorized(""))
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim()).filter(|token| !token.is_empty())
}

/// The user whose token this is, and the audiences among `audiences` that it is good for. A refusal says why, as a TokenReview does.
pub(crate) async fn token_user(server: &Server, token: &str, audiences: &[String]) -> Result<(UserInfo, Vec<String>), Status> {
    let now = stamp::now().seconds();
    match server.config.service_account_verifier.verify(token, now, audiences) {
        Ok(claims) => {
            let user = service_account(server, &claims).await?;
            let good = claims.aud.into_iter().filter(|audience| audiences.contains(audience)).collect();
            return Ok((user, good));
        }
        Err(TokenError::NotOurs) => {}
        Err(error) => return Err(refused(error)),
    }
    // Those are for this API alone: whoever else is shown one must not take it for a login.
    let here = &server.config.issuer;
    if audiences.contains(here)
        && let Some(further) = &server.config.token_authenticator
        && let Some(mut user) = further.authenticate(token).await?
    {
        if !user.in_group(AUTHENTICATED) {
            user.groups.push(AUTHENTICATED.to_owned());
        }
        return Ok((user, vec![here.clone()]));
    }
    Err(Status::unauthorized(BAD_TOKEN))
}

/// The refusal of a service account's token.
fn refused(why: impl Display) -> Status {
    Status::unauthorized(format!("[{BAD_TOKEN}, {why}]"))
}

/// The user that the claims speak of, if what they are bound to is still there.
async fn service_account(server: &Server, claims: &Claims) -> Result<UserInfo, Status> {
    let bound = &claims.kubernetes;
    still_there(server, "serviceaccounts", &bound.namespace, &bound.serviceaccount.name, &bound.serviceaccount.uid).await?;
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
        still_there(server, "pods", &bound.namespace, &pod.name, &pod.uid).await?;
        extra("pod-name", &pod.name);
        extra("pod-uid", &pod.uid);
    }
    if let Some(secret) = &bound.secret {
        still_there(server, "secrets", &bound.namespace, &secret.name, &secret.uid).await?;
    }
    if let Some(node) = &bound.node {
        // A pod's token only tells where the pod runs.
        if bound.pod.is_none() {
            still_there(server, "nodes", "", &node.name, &node.uid).await?;
        }
        extra("node-name", &node.name);
        extra("node-uid", &node.uid);
    }
    Ok(user)
}

/// Looks in the cache first and, before it says no, in the store.
async fn still_there(server: &Server, resource: &str, namespace: &str, name: &str, uid: &str) -> Result<(), Status> {
    let endpoint = server.any_version("", resource).ok_or_else(|| Status::internal(format_args!("{resource} are not served")))?;
    let is_account = resource == "serviceaccounts";
    for version in [Version::Any, Version::Latest] {
        match server.registry.get(&endpoint.stored, namespace, name, version).await {
            Ok(object) if object.uid() == uid && !is_overdue(&object) => return Ok(()),
            Ok(_) => {}
            Err(refusal) if refusal.is_not_found() && is_account && matches!(version, Version::Latest) => {
                return Err(refused(refusal.message()));
            }
            Err(refusal) if refusal.is_not_found() => {}
            Err(refusal) => return Err(refusal),
        }
    }
    Err(refused("service account token has been invalidated"))
}

/// Whether an object should have been gone for a while.
fn is_overdue(object: &Object) -> bool {
    // Nearly none is on its way out, and every request asks: no tree is made for the others.
    if !String::from_utf8_lossy(object.body()).contains("deletionTimestamp") {
        return false;
    }
    let end = Timestamp::parse(stamp::text(&object.excerpt(stamp::ENDING), "deletionTimestamp"));
    end.is_some_and(|end| stamp::now().seconds_since(end) > FAREWELL_SECONDS)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{World, within};
    use serde_json::json;

    struct Joiners;

    #[async_trait::async_trait]
    impl TokenAuthenticator for Joiners {
        async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, Status> {
            Ok((token == "join").then(|| UserInfo::new("joiner", ["joiners"])))
        }
    }

    #[tokio::test]
    async fn further_tokens_are_for_this_api_alone() {
        let world = World::start().await;
        let mut other = world.another_server();
        Arc::get_mut(&mut other.server).unwrap().config.token_authenticator = Some(Arc::new(Joiners));
        let here = other.server.config.issuer.as_str();
        for (asked, good) in [(vec![here], Some(here)), (vec!["shop", here], Some(here)), (vec!["shop"], None)] {
            let asked: Vec<String> = asked.into_iter().map(str::to_owned).collect();
            let found = token_user(&other.server, "join", &asked).await.ok().map(|(_, audiences)| audiences);
            assert_eq!(found, good.map(|good| vec![good.to_owned()]), "{asked:?}");
        }
        other.server.registry.shutdown().await;
        world.stop().await;
    }

    #[tokio::test]
    async fn a_token_ends_with_the_node_that_it_is_bound_to() {
        let world = World::start().await;
        world.create("/api/v1/nodes", &json!({"metadata": {"name": "n"}})).await;
        let accounts = "/api/v1/namespaces/default/serviceaccounts";
        world.create(accounts, &json!({"metadata": {"name": "robot"}})).await;
        let request = json!({"spec": {"boundObjectRef": {"kind": "Node", "apiVersion": "v1", "name": "n"}}});
        let answer = world.create(&format!("{accounts}/robot/token"), &request).await;
        let (token, audiences) = (answer["status"]["token"].as_str().unwrap(), [world.server.config.issuer.clone()]);
        assert!(token_user(&world.server, token, &audiences).await.is_ok());
        assert_eq!(world.delete("/api/v1/nodes/n").await.0, 200);
        // What was read before may still be known for a moment.
        within(async {
            while token_user(&world.server, token, &audiences).await.is_ok() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        world.stop().await;
    }

    #[test]
    fn what_should_have_been_gone_has_no_say() {
        let ended = |seconds: i64| json!({"deletionTimestamp": stamp::now().plus_seconds(-seconds).rfc3339()});
        for (metadata, expected) in [(json!({"name": "a"}), false), (ended(-30), false), (ended(30), false), (ended(90), true)] {
            let object = Object::unstored(json!({"metadata": metadata})).unwrap();
            assert_eq!(is_overdue(&object), expected, "{metadata}");
        }
    }
}
