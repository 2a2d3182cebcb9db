//! Creates, lists and deletes join tokens.

use axum::extract::{Path, State};
use axum::{Extension, Json};
use http::StatusCode;
use tricorn_meta::UserInfo;
use tricorn_pki::Role;

use super::{ADMINS, JsonResult, SharedState, authorize};
use crate::error::ApiError;
use crate::protocol::{CreateTokenRequest, CreateTokenResponse, TokenInfo};
use crate::tokens::JoinTokens;

pub(super) async fn list_tokens(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<Vec<TokenInfo>> {
    authorize(&user, &[ADMINS], "see join tokens")?;
    Ok(Json(state.tokens.list().await?))
}

pub(super) async fn create_token(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Json(request): Json<CreateTokenRequest>,
) -> JsonResult<CreateTokenResponse> {
    authorize(&user, &[ADMINS], "create join tokens")?;
    let role = match request.role.as_str() {
        "server" => Role::Server,
        "agent" => Role::Agent,
        other => return Err(ApiError(StatusCode::BAD_REQUEST, format!("invalid role {other:?}: expected server or agent"))),
    };
    if request.ttl_seconds.is_some_and(|ttl| ttl <= 0) {
        return Err(ApiError(StatusCode::BAD_REQUEST, "invalid ttl: must be greater than 0".into()));
    }
    // A rotation may have replaced the CA since `state.tokens` was made.
    let tokens = JoinTokens::new(state.store.clone(), state.certificates.keys().join_authority().hash());
    let (token, info) = tokens.create(role, &request.description, request.ttl_seconds).await?;
    Ok(Json(CreateTokenResponse { token: token.to_string(), info }))
}

pub(super) async fn delete_token(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    authorize(&user, &[ADMINS], "delete join tokens")?;
    if state.tokens.delete(&id).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    Err(ApiError(StatusCode::NOT_FOUND, format!("join token {id} not found: `tricorn token list` shows the tokens")))
}

#[cfg(test)]
mod tests {
    use super::super::testing::test_state;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn old_tokens_are_deleted_and_a_store_failure_is_not_an_invalid_token() {
        use tricorn_apiserver::TokenAuthenticator;
        let state = test_state().await;
        let make = async |ttl| state.tokens.create(Role::Agent, "", Some(ttl)).await.unwrap().0.to_string();
        let (_long_ended, ended, good) = (make(-30 * 24 * 3600).await, make(-1).await, make(600).await);
        assert_eq!(state.tokens.list().await.unwrap().len(), 2);
        let is_good =
            async |token: &str| state.tokens.authenticate(token).await.map(|user| user.is_some()).map_err(|refusal| refusal.code());
        assert_eq!([is_good(&ended).await, is_good(&good).await], [Ok(false), Ok(true)]);
        state.store.shutdown().await.unwrap();
        assert_eq!(is_good(&good).await, Err(503));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_first_tokens_expire_and_only_a_restore_replaces_them() {
        let (state, dir) = (test_state().await, tempfile::tempdir().unwrap());
        let start = async || {
            state.tokens.write_initial(dir.path()).await.unwrap();
            state.tokens.list().await.unwrap()
        };
        let lifetimes = |tokens: &[TokenInfo]| tokens.iter().map(|token| token.expires.map(|end| end - token.created)).collect::<Vec<_>>();

        // An earlier release wrote permanent tokens.
        std::fs::create_dir(dir.path().join("token")).unwrap();
        for role in [Role::Server, Role::Agent] {
            let (token, _) = state.tokens.create(role, "", None).await.unwrap();
            std::fs::write(dir.path().join("token").join(role.as_str()), token.to_string()).unwrap();
        }
        let delete_all = async |tokens: Vec<TokenInfo>| {
            for token in tokens {
                state.tokens.delete(&token.id).await.unwrap();
            }
        };
        assert_eq!(lifetimes(&start().await), [None, None]);
        delete_all(start().await).await;
        assert!(start().await.is_empty());

        std::fs::remove_dir_all(dir.path().join("token")).unwrap();
        assert_eq!(lifetimes(&start().await), [Some(86_400); 2]);
        delete_all(start().await).await;
        std::fs::remove_file(dir.path().join("token/agent")).unwrap();
        assert!(start().await.is_empty());

        let (key, value) = ("/tricorn/initial-tokens".into(), "the id before a restore".into());
        state.store.put(tricorn_proto::etcdserverpb::PutRequest { key, value, ..Default::default() }, None).await.unwrap();
        assert_eq!(lifetimes(&start().await), [Some(86_400); 2]);
        state.store.shutdown().await.unwrap();
    }
}
