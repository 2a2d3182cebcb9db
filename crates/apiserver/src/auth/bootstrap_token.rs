//! Authentication by bootstrap token, which a Secret in `kube-system` defines.

use super::TokenAuthenticator;
use super::lookup::{check_object, secret_data};
use crate::object_meta;
use crate::storage::Storage;
use std::sync::Arc;
use tricorn_meta::{Status, UserInfo};
use tricorn_pki::BootstrapSecret;
use tricorn_registry::Object;

/// Authenticates bootstrap tokens.
pub(crate) struct BootstrapTokens(pub Arc<Storage>);

#[async_trait::async_trait]
impl TokenAuthenticator for BootstrapTokens {
    async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, Status> {
        let Some(name) = BootstrapSecret::name_for(token) else { return Ok(None) };
        match check_object(&self.0, ("secrets", BootstrapSecret::NAMESPACE, &name), |secret| Ok(user(secret, token)?)).await {
            Ok(user) => Ok(Some(user)),
            Err(err) => {
                tracing::debug!(secret = name, cause = err.message(), "rejected a bootstrap token");
                // Anyone can send such a token, so the cause is not for the client.
                if err.code() == 401 { Ok(None) } else { Err(Status::service_unavailable("failed to read the bootstrap tokens")) }
            }
        }
    }
}

fn user(secret: Option<&Object>, token: &str) -> Result<UserInfo, &'static str> {
    let secret = secret.ok_or("its Secret does not exist")?.parse_uncached();
    if secret["type"] != BootstrapSecret::TYPE || object_meta::is_terminating(&secret) {
        return Err("its Secret has another type or is being deleted");
    }
    let definition = BootstrapSecret::read(object_meta::text(&secret, "name"), |key| secret_data(&secret, key));
    definition.authenticate(token, object_meta::now().seconds()).map(|(name, groups)| UserInfo::new(name, groups))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestApi;
    use serde_json::json;

    #[tokio::test]
    async fn only_a_live_secret_of_the_right_type_in_kube_system_defines_a_token() {
        let api = TestApi::start().await;
        api.create("/api/v1/namespaces", &json!({"metadata": {"name": "kube-system"}})).await;
        let bootstrap = BootstrapSecret::TYPE;
        for (id, namespace, kind) in [
            ("valid1", "kube-system", bootstrap),
            ("ending", "kube-system", bootstrap),
            ("opaque", "kube-system", "Opaque"),
            ("remote", "default", bootstrap),
        ] {
            let data = json!({"token-id": id, "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
            let metadata = json!({"name": format!("bootstrap-token-{id}"), "finalizers": ["example.org/keep"]});
            api.create(
                &format!("/api/v1/namespaces/{namespace}/secrets"),
                &json!({"metadata": metadata, "type": kind, "stringData": data}),
            )
            .await;
        }
        api.delete("/api/v1/namespaces/kube-system/secrets/bootstrap-token-ending").await;
        // Brings the cache up to date.
        api.get("/api/v1/namespaces/kube-system/secrets", "").await;
        let user =
            async |token: &str, audience: &str| api.server.authenticator.authenticate_token(token, &[audience.to_owned()]).await.ok();

        let issuer = &api.server.config.issuer;
        let expected = UserInfo::new("system:bootstrap:valid1", ["system:bootstrappers", "system:authenticated"]);
        assert_eq!(user("valid1.0123456789abcdef", issuer).await, Some((expected, vec![issuer.clone()])));
        assert_eq!(user("valid1.0123456789abcdef", "shop").await, None);
        assert_eq!(user("valid1.0123456789abcdee", issuer).await, None);
        for id in ["ending", "opaque", "remote", "absent"] {
            assert_eq!(user(&format!("{id}.0123456789abcdef"), issuer).await, None, "{id}");
        }
        api.stop().await;
    }
}
