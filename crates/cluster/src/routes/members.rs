//! Lists and changes the members of the store's Raft cluster.

use axum::extract::{Path, State};
use axum::{Extension, Json};
use http::StatusCode;
use tricorn_meta::UserInfo;

use super::{ADMINS, JsonResult, RouteState, SharedState, authorize};
use crate::error::ApiError;
use crate::protocol::{MemberInfo, find_member};
use crate::status;

pub(super) async fn list_members(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<Vec<MemberInfo>> {
    authorize(&user, &[ADMINS], "see the members")?;
    Ok(Json(state.members().await?))
}

pub(super) async fn update_member(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
    Json(peer_urls): Json<Vec<String>>,
) -> Result<StatusCode, ApiError> {
    authorize(&user, &[ADMINS], "update members")?;
    let id = state.member(&member).await?;
    state.store.member_update(id, peer_urls).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn remove_member(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
) -> Result<StatusCode, ApiError> {
    authorize(&user, &[ADMINS], "remove members")?;
    let id = state.member(&member).await?;
    state.store.member_remove(id).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn promote_member(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
) -> Result<StatusCode, ApiError> {
    authorize(&user, &[ADMINS], "promote members")?;
    let id = state.member(&member).await?;
    state.store.member_promote(id).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn move_leader(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
) -> Result<StatusCode, ApiError> {
    authorize(&user, &[ADMINS], "move leadership")?;
    let id = state.member(&member).await?;
    state.store.move_leader(id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The host of a member's first peer URL.
pub(super) fn peer_host(entry: &tricorn_store::MemberInfo) -> Option<String> {
    status::peer_host(&entry.member.peer_urls)
}

impl RouteState {
    /// The URLs of all API servers, derived from the store's member list.
    pub(super) async fn servers(&self) -> Result<Vec<String>, ApiError> {
        // Linearizable: agents forget servers that are not listed, so a partitioned server must not send a stale list.
        let members = self.store.members(true).await?;
        Ok(members.iter().filter_map(peer_host).map(|host| format!("https://{host}:{}", self.api_port)).collect())
    }

    async fn members(&self) -> Result<Vec<MemberInfo>, ApiError> {
        Ok(status::members(&self.store, true).await?)
    }

    /// Resolves a member name or id.
    pub(super) async fn member(&self, text: &str) -> Result<u64, ApiError> {
        find_member(&self.members().await?, text).map_err(|why| ApiError(StatusCode::NOT_FOUND, why))
    }
}
