//! The store's quota, snapshots and object history.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use http::{StatusCode, header};
use tokio_stream::wrappers::ReceiverStream;
use tricorn_meta::UserInfo;

use super::{ADMINS, JsonResult, MONITORING, SharedState, authorize};
use crate::error::ApiError;
use crate::history;
use crate::protocol::{HistoryRequest, ObjectHistory, QuotaInfo};

pub(super) async fn quota(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<QuotaInfo> {
    authorize(&user, &[MONITORING], "see the quota of the store")?;
    // Linearizable: see a quota that was set through another server.
    state.store.read_index().await?;
    let status = state.store.status();
    Ok(Json(QuotaInfo::new(status.quota, status.db_size, &state.store.alarms())))
}

pub(super) async fn set_quota(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Path(bytes): Path<u64>,
) -> Result<StatusCode, ApiError> {
    authorize(&user, &[ADMINS], "change the quota of the store")?;
    state.store.set_quota(bytes).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Streams a snapshot for `tricorn snapshot restore`.
pub(super) async fn snapshot(State(state): SharedState, Extension(user): Extension<UserInfo>) -> Result<Response, ApiError> {
    authorize(&user, &[ADMINS], "save snapshots")?;
    let snapshot = state.store.snapshot().await?;
    let body = Body::from_stream(ReceiverStream::new(snapshot.chunks));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

pub(super) async fn object_history(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Json(request): Json<HistoryRequest>,
) -> JsonResult<ObjectHistory> {
    // Administrators only, because the history includes Secrets.
    authorize(&user, &[ADMINS], "see the history of objects")?;
    history::read(&state.store, &state.encryption, &request).await.map(Json)
}

#[cfg(test)]
mod tests {
    use tricorn_proto::etcdserverpb::PutRequest;

    use super::super::NODES;
    use super::super::testing::test_state;
    use super::*;
    use crate::tokens::SERVER_JOINERS;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_administrators_may_read_history() {
        let state = test_state().await;
        let secret = PutRequest { key: "/registry/secrets/default/a".into(), value: "{}".into(), ..PutRequest::default() };
        state.store.put(secret, None).await.unwrap();
        let ask = async |group: &str, kind: &str| {
            let request = HistoryRequest { kind: kind.into(), namespace: "default".into(), name: "a".into(), limit: 9 };
            match object_history(State(state.clone()), Extension(UserInfo::new("alice", [group])), Json(request)).await {
                Ok(Json(past)) => (200, past.versions.len()),
                Err(ApiError(code, _)) => (code.as_u16(), 0),
            }
        };
        for (group, kind, answer) in [
            (ADMINS, "secret", (200, 1)),
            (ADMINS, "configmap", (404, 0)),
            (ADMINS, "crown", (404, 0)),
            (NODES, "secret", (403, 0)),
            ("system:monitoring", "configmap", (403, 0)),
            (SERVER_JOINERS, "crown", (403, 0)),
        ] {
            assert_eq!(ask(group, kind).await, answer, "{group}: {kind}");
        }
        state.store.shutdown().await.unwrap();
    }
}
