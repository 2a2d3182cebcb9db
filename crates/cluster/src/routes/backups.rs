//! Saving, listing and downloading backups, and their secret. All are for administrators: a backup holds the cluster's keys.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use futures::{FutureExt, StreamExt, stream};
use http::header;
use serde::Serialize;
use tokio_stream::wrappers::ReceiverStream;
use tricorn_meta::UserInfo;

use super::{ADMINS, JsonResult, RouteState, SharedState, authorize};
use crate::backup::Saver;
use crate::error::ApiError;

/// How often a slow response sends a space, so that the client and load balancers keep waiting.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn routes() -> Router<Arc<RouteState>> {
    Router::new().route("/backups", get(list).post(save)).route("/backups/download", get(download)).route("/backups/secret", get(secret))
}

fn saver(state: &RouteState, user: &UserInfo, action: &str) -> Result<Saver, ApiError> {
    authorize(user, &[ADMINS], action)?;
    Ok(Saver { config: state.backups.clone(), server: state.name.clone(), data_dir: state.data_dir.clone(), store: state.store.clone() })
}

async fn list(State(state): SharedState, Extension(user): Extension<UserInfo>) -> Result<Response, ApiError> {
    let saver = saver(&state, &user, "list backups")?;
    Ok(slow_json(async move { saver.list().await }))
}

async fn save(State(state): SharedState, Extension(user): Extension<UserInfo>) -> Result<Response, ApiError> {
    let saver = saver(&state, &user, "save backups")?;
    Ok(slow_json(async move { saver.save_now().await }))
}

async fn download(State(state): SharedState, Extension(user): Extension<UserInfo>) -> Result<Response, ApiError> {
    let chunks = saver(&state, &user, "download backups")?.download().await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(ReceiverStream::new(chunks))).into_response())
}

async fn secret(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<String> {
    Ok(Json(saver(&state, &user, "see the backup secret")?.secret()?.expose().to_owned()))
}

/// Responds at once and sends the result of `work` as the body, which the API's request timeout does not limit.
fn slow_json<T: Serialize>(work: impl Future<Output = T> + Send + 'static) -> Response {
    let chunks = stream::unfold(Some(work.map(|result| serde_json::to_vec(&result)).boxed()), |work| async move {
        let mut work = work?;
        Some(match tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut work).await {
            Ok(json) => (json, None),
            Err(_) => (Ok(b" ".to_vec()), Some(work)),
        })
    });
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(chunks.fuse())).into_response()
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::super::testing::test_state;
    use super::super::{MONITORING, NODES};
    use super::*;
    use crate::tokens::{AGENT_JOINERS, SERVER_JOINERS};

    #[tokio::test(flavor = "multi_thread")]
    async fn only_administrators_may_use_backups() {
        let state = test_state().await;
        for group in [NODES, MONITORING, AGENT_JOINERS, SERVER_JOINERS] {
            let (state, user) = (|| State(state.clone()), || Extension(UserInfo::new("alice", [group])));
            let errors = [
                list(state(), user()).await.err(),
                save(state(), user()).await.err(),
                download(state(), user()).await.err(),
                secret(state(), user()).await.err(),
            ];
            assert_eq!(errors.map(|error| error.map(|error| error.0)), [Some(StatusCode::FORBIDDEN); 4], "{group}");
        }
        state.store.shutdown().await.unwrap();
    }
}
