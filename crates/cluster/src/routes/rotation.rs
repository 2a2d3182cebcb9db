//! SKELETON

use std::sync::Arc;

use axum::Router;

use super::RouteState;

pub(super) fn routes() -> Router<Arc<RouteState>> {
    Router::new()
}
