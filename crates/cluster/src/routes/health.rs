//! This server's report for `tricorn status`. It needs no quorum.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Extension, Json, Router};
use tricorn_meta::UserInfo;

use super::{JsonResult, MONITORING, RouteState, SharedState, authorize};
use crate::status::ServerReport;

pub(super) fn routes() -> Router<Arc<RouteState>> {
    Router::new().route("/health", get(health))
}

async fn health(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<ServerReport> {
    authorize(&user, &[MONITORING], "see the health of servers")?;
    Ok(Json(ServerReport {
        name: state.name.clone(),
        api_port: state.api_port,
        backup_interval_seconds: Some(state.backups.interval.as_secs()).filter(|seconds| *seconds > 0),
        settings: state.shared_settings.clone(),
        ..Box::pin(ServerReport::read(&state.store, &state.data_dir, state.vip)).await
    }))
}

#[cfg(test)]
mod tests {
    use super::super::NODES;
    use super::super::testing::test_state;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn monitoring_gets_a_report_even_if_the_certificates_are_missing_and_nodes_get_none() {
        let state = test_state().await;
        let ask = |group| health(State(state.clone()), Extension(UserInfo::new("alice", [group])));
        assert!(ask(NODES).await.is_err());
        let Ok(Json(report)) = ask(MONITORING).await else { panic!("monitoring was refused") };
        assert!(report.has_quorum && report.members[0].reachable == Some(true), "{report:?}");
        assert!(report.errors[0].starts_with("failed to read the certificates"), "{report:?}");
        state.store.shutdown().await.unwrap();
    }
}
