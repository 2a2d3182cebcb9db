//! Authentication by service account token.

use crate::object_meta;
use crate::storage::Storage;
use std::fmt::Display;
use std::sync::Arc;
use tricorn_meta::{Status, Timestamp, UserInfo};
use tricorn_pki::{Claims, TokenError, Verifier};
use tricorn_registry::{Freshness, Object};

/// A token stays valid this long after the deletion timestamp of an object that it is bound to, if a finalizer keeps that object.
const DELETION_GRACE_SECONDS: i64 = 60;

/// Authenticates the tokens that this cluster has signed.
pub(crate) struct ServiceAccountTokens {
    /// For checking that the objects which a token is bound to still exist.
    pub storage: Arc<Storage>,
    pub verifier: Verifier,
}

impl ServiceAccountTokens {
    /// Returns the token's user and those of `audiences` that it is valid for, or `None` for a token of another issuer. The error for an
    /// invalid token is a 401 with the reason alone.
    pub(crate) async fn authenticate(&self, token: &str, audiences: &[String]) -> Result<Option<(UserInfo, Vec<String>)>, Status> {
        match self.verifier.verify(token, object_meta::now().seconds(), audiences) {
            Ok(claims) => {
                let user = service_account(&self.storage, &claims).await?;
                Ok(Some((user, claims.aud.into_iter().filter(|audience| audiences.contains(audience)).collect())))
            }
            Err(TokenError::NotOurs) => Ok(None),
            Err(error) => Err(invalid_token(error)),
        }
    }
}

/// The error for an invalid service account token.
fn invalid_token(why: impl Display) -> Status {
    Status::unauthorized(why.to_string())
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
